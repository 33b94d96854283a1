"""Retry a call with exponential backoff, up to a deadline.

`retry` blocks and `retry_async` awaits. A loop that does other work between attempts uses `Backoff` directly.
"""

from __future__ import annotations

import math
import os
import random  # noqa: TID251 - for `JITTER`
import time
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

T = TypeVar("T")
E = TypeVar("E", bound=Exception)

JITTER: Final = random.Random()  # noqa: S311 - not for security
"""lakeshore's own generator. Drawing from the global one would change the numbers of a seeded program."""
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=JITTER.seed)


class Backoff:
    """The delays between the attempts of one call. Each delay is twice as long as the previous one.

    Parameters
    ----------
    first, longest : float
        The first delay and the maximum delay, in seconds.
    seconds : float
        The time from now, in seconds, after which no further attempt starts.
    jitter : float
        The fraction of each delay that is random, so that clients do not all retry at the same moment.

    Attributes
    ----------
    failures : int
        The number of delays since the start or the last `reset`.
    """

    def __init__(
        self, first: float, longest: float, *, seconds: float = math.inf, jitter: float = 0.0
    ) -> None:
        self._first, self._longest, self._jitter = first, longest, jitter
        self._deadline = time.monotonic() + seconds
        self.failures = 0

    @property
    def seconds_left(self) -> float:
        """The seconds until the deadline. The value is negative once the deadline has passed."""
        return self._deadline - time.monotonic()

    def reset(self) -> None:
        """Return to the first delay, after a successful call."""
        self.failures = 0

    def next_pause(self, at_least: float = 0.0) -> float:
        """Return the seconds to wait before the next attempt: the next delay plus `at_least`."""
        pause = min(self._longest, self._first * 2.0 ** min(self.failures, 30))
        self.failures += 1
        return at_least + pause * JITTER.uniform(1.0 - self._jitter, 1.0)


def retry(
    call: Callable[[], T],
    *,
    errors: type[E] | tuple[type[E], ...],
    backoff: Backoff,
    on_error: Callable[[E], float | None] | None = None,
    sleep: Callable[[float], object] = time.sleep,
) -> T:
    """Return the result of `call`, retrying it whenever it raises one of `errors`.

    Parameters
    ----------
    errors : type or tuple of types
        The transient errors. The last one is raised if the next attempt would start after the deadline.
    on_error : callable, optional
        Called with each error before the delay. It may raise to give up, or return a minimum wait in seconds.
    """
    while True:
        try:
            return call()
        except errors as error:
            pause = _pause_after(error, backoff, on_error)
        sleep(pause)


async def retry_async(
    call: Callable[[], Awaitable[T]],
    *,
    errors: type[E] | tuple[type[E], ...],
    backoff: Backoff,
    on_error: Callable[[E], float | None] | None = None,
    sleep: Callable[[float], Awaitable[object]],
) -> T:
    """Retry like `retry`, but await the call and the delays."""
    while True:
        try:
            return await call()
        except errors as error:
            pause = _pause_after(error, backoff, on_error)
        await sleep(pause)


def _pause_after(error: E, backoff: Backoff, on_error: Callable[[E], float | None] | None) -> float:
    at_least = on_error(error) if on_error is not None else None
    pause = backoff.next_pause(at_least or 0.0)
    if pause > backoff.seconds_left:
        raise error
    return pause


def poll_until(condition: Callable[[], bool], deadline: float, pause: float) -> bool:
    """Test a condition every `pause` seconds until a `time.monotonic` time, and return whether it holds."""
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(pause)
    return True
