"""`QueryCache`, which shares the result of an expensive query between callers.

As long as the query is cheap, each caller gets a fresh result. The query runs in its own thread, so that a
caller can stop waiting for it.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

from lakeshore.base.locks import Lock
from lakeshore.errors import PlaneUnavailable
from lakeshore.planes.deadline import in_thread

T = TypeVar("T")
_WAIT_SECONDS: Final = 0.05
"""How long a caller waits for a fresh result if a stale one is available."""
_OLD_SECONDS: Final = 60.0
"""The maximum age of a stale result."""
_HANGING_SECONDS: Final = 1.0
"""If a query has been running for longer than this, callers wait for it instead of starting another."""


@dataclass(frozen=True, slots=True)
class CachedValue(Generic[T]):
    """A query result, with the query's start time (`began`, monotonic) and duration (`took`, seconds).

    The result is reused for `keep` seconds. If `keep` is 0, each caller gets a fresh result.
    """

    value: T
    began: float
    took: float
    keep: float

    @property
    def age(self) -> float:
        """Seconds since the query began."""
        return time.monotonic() - self.began


class QueryCache(Generic[T]):
    """A query and its last result.

    `keep` receives a result and the query's duration in seconds, and returns how many seconds to cache the
    result.
    """

    def __init__(self, query: Callable[[], T], keep: Callable[[T, float], float]) -> None:
        self._query, self._keep = query, keep
        self._lock = Lock()
        self._last: CachedValue[T] | None = None
        self._running: tuple[float, Future[CachedValue[T]]] | None = None

    def get(self, patience: float = 30.0) -> CachedValue[T]:
        """Return a fresh result, or a recent cached one.

        Parameters
        ----------
        patience : float
            Seconds to wait if there is no cached result to fall back on.

        Raises
        ------
        PlaneUnavailable
            If there is no result within `patience`. Errors of the query itself are propagated.
        """
        with self._lock:
            last, now, running = self._last, time.monotonic(), self._running
            if last is not None and now - last.began - last.took < last.keep:
                return last
            is_kept = last is not None and last.keep > 0
            if running is None or not (is_kept or now - running[0] > _HANGING_SECONDS):
                running = self._start(now)
        future = running[1]
        fallback = last if is_kept and last is not None and now - last.began < _OLD_SECONDS else None
        try:
            return future.result(patience if fallback is None else _WAIT_SECONDS)
        except TimeoutError:
            if future.done():
                raise
            if fallback is not None:
                return fallback
            raise PlaneUnavailable(
                f"the store did not respond within {patience:g} s. Run lakeshore doctor to check it."
            ) from None

    def start(self) -> None:
        """Start the first query in the background, to shorten the first caller's wait."""
        with self._lock:
            if self._last is None and self._running is None:
                self._start(time.monotonic())

    def _start(self, now: float) -> tuple[float, Future[CachedValue[T]]]:
        self._running = now, in_thread(lambda: self._run(now), "lakeshore-query")
        return self._running

    def _run(self, began: float) -> CachedValue[T]:
        result: CachedValue[T] | None = None
        try:
            value = self._query()
            took = time.monotonic() - began
            result = CachedValue(value, began, took, self._keep(value, took))
            return result
        finally:
            self._finish(began, result)

    def _finish(self, began: float, result: CachedValue[T] | None) -> None:
        with self._lock:
            if self._last is None or self._last.began <= began:
                self._last = result
            if self._running is not None and self._running[0] == began:
                self._running = None
