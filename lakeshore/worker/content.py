"""The content (large data) of a running job.

Content that the job reads is memory-mapped from files. Content that it produces is stored before the frame or
result that refers to it. A child process has no plane, so it reads and writes the files itself and asks its
worker for everything else.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

from lakeshore.errors import ClaimLost, ContentError, DispatchError
from lakeshore.planes.base import capabilities, stores_content
from lakeshore.planes.content.folder import PIECE_BYTES, ContentFolder
from lakeshore.planes.content.store import (
    MOST_EVICTIONS,
    ContentStore,
    Kind,
    StorageError,
    Use,
    file_errors,
    mapped,
)
from lakeshore.planes.contract import Plane
from lakeshore.wire.content import THREADS, Split
from lakeshore.wire.large import Source
from lakeshore.worker.heartbeat import RunningJob, retry_unless_full, retry_while_unavailable

_ERRORS: Final = {kind.__name__: kind for kind in (ClaimLost, ContentError, StorageError)}
"""The errors whose class is preserved when the worker passes them to a child."""


class JobContent:
    """Access to the content of one job, from the process that has the plane.

    Parameters
    ----------
    shield : callable
        Returns a context in which the job function cannot be interrupted.
    """

    def __init__(
        self,
        plane: Plane,
        job: RunningJob,
        give_up_reason: Callable[[], str | None],
        shield: Callable[[], AbstractContextManager[object]],
    ) -> None:
        self._plane, self._job, self._give_up_reason, self._shield = plane, job, give_up_reason, shield
        self._what = f"transferring the data of job {job.claimed.id}"

    @cached_property
    def _store(self) -> ContentStore:
        store = capabilities(self._plane).content_store
        if store is None:
            raise ContentError(
                "cannot load the job's data. The data was saved in separate storage for large values, but "
                "this worker's store or control plane does not support that storage."
            )
        return store

    def is_possible(self) -> bool:
        """Return whether the plane can store content."""
        with self._shield():
            return bool(self._retrying(partial(stores_content, self._plane)))

    def open(self, name: str) -> memoryview:
        """Return the named content, memory-mapped copy-on-write."""
        with self._shield():
            return mapped(name, self._store.folder, partial(self._fetch, name))

    def put(self, kind: Kind, split: Split) -> None:
        """Store the large parts of a value, before the frame or result that refers to them is written."""
        with self._shield():
            self._put(kind, {name: part.source for name, part in split.take().items()})

    def hold_stored(self, names: Collection[str]) -> list[str]:
        """Keep content that is already stored while the job exists. Return the names that the store lacks."""
        with self._shield():
            return self._hold("job", list(names))

    def keep(self, kind: Kind, names: Collection[str]) -> None:
        """Release all content of this `kind` except `names`. If that fails, pruning releases it later."""
        with self._shield(), contextlib.suppress(DispatchError):
            self._store.release(self._use(kind), names)

    def answer(self, verb: str, *args: Any, busy: Callable[[], object]) -> list[Any]:
        """Handle a child's request, and return ``[None, value]`` or ``[error class name, message]``.

        `busy` is called repeatedly during an upload.
        """
        verbs: dict[str, Callable[..., object]] = {
            "is_possible": self.is_possible,
            "folder": lambda: [str(self._store.folder.path), self._store.folder.cache_bytes],
            "fetch": self._fetch,
            "hold": self._hold,
            "put_file": lambda kind, name: self._put(kind, {name: self._store.folder.source(name)}, busy),
            "keep": self.keep,
        }
        try:
            return [None, verbs[verb](*args)]
        except DispatchError as error:
            return [next((name for name, kind in _ERRORS.items() if isinstance(error, kind)), ""), str(error)]

    def _use(self, kind: Kind) -> Use:
        return Use(kind, self._job.claimed.id, self._job.worker_id, self._job.claimed.fence)

    def _retrying(self, call: Callable[[], Any]) -> Any:
        return retry_while_unavailable(call, self._what, self._give_up_reason)

    def _fetch(self, name: str, suspect: bool) -> None:
        def check(done: int) -> None:
            if self._job.reason is not None:
                raise ContentError(f"{self._what} was interrupted, because the job was stopped")

        self._retrying(partial(self._store.fetch, name, suspect=suspect, progress=check))

    def _hold(self, kind: Kind, names: list[str]) -> list[str]:
        return list(self._retrying(partial(self._store.hold, self._use(kind), names)))

    def _put(self, kind: Kind, sources: Mapping[str, Source], busy: Callable[[], object] = bool) -> None:
        def put() -> None:
            with file_errors(self._store.folder):
                for name, start in self._store.hold(self._use(kind), sources).items():
                    self._store.send(name, sources[name], start, lambda _: busy())

        retry_unless_full(self._plane, self._job.claimed.id, put, self._what, self._give_up_reason)


class ChildContent:
    """Access to one job's content from a child process. `ask` calls the worker's `JobContent.answer`."""

    def __init__(self, ask: Callable[..., list[Any]]) -> None:
        self._ask_worker = ask

    def _ask(self, verb: str, *args: Any) -> Any:
        error, value = self._ask_worker(verb, *args)
        if error is not None:
            raise _ERRORS.get(error, DispatchError)(value)
        return value

    @cached_property
    def _folder(self) -> ContentFolder:
        path, cache_bytes = self._ask("folder")
        return ContentFolder(Path(path), cache_bytes)

    def is_possible(self) -> bool:
        """Return whether the plane can store content."""
        return bool(self._ask("is_possible"))

    def open(self, name: str) -> memoryview:
        """Return the named content, memory-mapped copy-on-write."""
        return mapped(name, self._folder, partial(self._ask, "fetch", name))

    def put(self, kind: Kind, split: Split) -> None:
        """Store the large parts of a value, before the frame or result that refers to them is written."""
        parts = split.take()
        missing = self._ask("hold", kind, list(parts))
        if len(missing) < THREADS or self._folder.cache_bytes is not None:  # a cache may be too small for all
            for name in missing:
                self._put_file(kind, name, parts[name].source)
            return

        def write(name: str) -> str:
            with contextlib.suppress(OSError, ContentError):  # `_put_file` tries again, and reports the error
                self._folder.fill(name, partial(parts[name].source.pieces, most=PIECE_BYTES))
            return name

        pool = ThreadPoolExecutor(THREADS)  # hashing, writing and waiting for the disk then overlap
        try:
            for name in pool.map(write, missing):
                self._put_file(kind, name, parts[name].source)
        finally:
            pool.shutdown(cancel_futures=True)

    def hold_stored(self, names: Collection[str]) -> list[str]:
        """Keep content that is already stored while the job exists. Return the names that the store lacks."""
        return list(self._ask("hold", "job", list(names)))

    def _put_file(self, kind: Kind, name: str, source: Source) -> None:
        """Pass content to the worker as a file. Retry if the cached file was evicted or corrupted."""
        folder = self._folder
        for tries_left in reversed(range(MOST_EVICTIONS)):
            with file_errors(folder):
                folder.fill(name, partial(source.pieces, most=PIECE_BYTES))
            try:
                self._ask("put_file", kind, name)
            except (ContentError, StorageError):
                with file_errors(folder):
                    if not tries_left or folder.cache_bytes is None or folder.is_sound(name):
                        raise
                    folder.set_aside(name)
                    folder.empty_trash()
            else:
                return

    def keep(self, kind: Kind, names: Collection[str]) -> None:
        """Release all content of this `kind` except `names`."""
        self._ask("keep", kind, list(names))
