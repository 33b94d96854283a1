"""The content (large data) of a running job.

Content that the job reads is memory-mapped from files. Content that it produces is stored before the frame or
result that refers to it. A child process has no plane, so it reads and writes the files itself and asks its
worker for everything else. If the disk is full, the job keeps its value in memory and waits for space.
"""

from __future__ import annotations

import contextlib
import shutil
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from lakeshore import settings
from lakeshore.base.text import size
from lakeshore.errors import ClaimLost, ContentError, DispatchError
from lakeshore.planes.base import capabilities, stores_content
from lakeshore.planes.blobs import FULL
from lakeshore.planes.content.folder import PIECE_BYTES, ContentFolder
from lakeshore.planes.content.store import (
    MOST_EVICTIONS,
    ContentStore,
    Kind,
    StorageError,
    Use,
    file_errors,
    mapped,
    unusable,
)
from lakeshore.planes.contract import Plane
from lakeshore.wire.content import THREADS, Split, size_of
from lakeshore.wire.envelope import content_in
from lakeshore.wire.large import Source
from lakeshore.worker.full_disk import NoSpace, SpaceWait, retry_unless_full
from lakeshore.worker.heartbeat import RETRY_FOR, RunningJob, retry_while_unavailable

T = TypeVar("T")

_ERRORS: Final = {kind.__name__: kind for kind in (ClaimLost, ContentError, NoSpace, StorageError)}
"""The errors whose class is preserved when the worker passes them to a child."""


class _Disk(NamedTuple):
    """The space on a file system, in bytes."""

    total: int
    free: int


@contextlib.contextmanager
def _writing(folder: ContentFolder) -> Iterator[None]:
    """Convert the errors of a directory like `file_errors`, but raise `NoSpace` if its disk is full."""
    try:
        with file_errors(folder):
            yield
    except StorageError as error:
        if getattr(error.__cause__, "errno", None) in FULL:
            raise NoSpace(str(error)) from error
        raise


class _Content(ABC):
    """The writing of a job's content, which is the same in a worker and in its child."""

    def is_possible(self) -> bool:
        """Return whether the plane can store content."""
        return bool(self._call("is_possible"))

    def put(self, kind: Kind, split: Split, *, waits: bool = False) -> None:
        """Store the large parts of a value, before the frame or result that refers to them is written.

        Raises
        ------
        NoSpace
            If the disk is full or, with `waits`, if it stays full for LAKESHORE_SPACE_WAIT.
        """
        sources = {name: part.source for name, part in split.take().items()}
        self._with_space(partial(self._send, kind, sources), partial(self._call, "wait_for_content", waits))

    def upload(self, call: Callable[[], object], size_bytes: int) -> None:
        """Repeat a call that uploads files of this total size, for as long as it raises `NoSpace`."""
        self._with_space(call, partial(self._call, "wait_for_files", size_bytes))

    def _with_space(self, attempt: Callable[[], object], wait: Callable[[str], bool]) -> None:
        has_waited = False
        while True:
            try:
                attempt()
                break
            except NoSpace as error:
                if not wait(str(error)):
                    raise
                has_waited = True
        if has_waited:
            self._call("end_wait")

    @abstractmethod
    def _send(self, kind: Kind, sources: Mapping[str, Source]) -> None:
        """Try once to store content."""

    @abstractmethod
    def _call(self, verb: str, *args: Any) -> Any:
        """Call one of the verbs of the worker's `JobContent`."""


class JobContent(_Content):
    """Access to the content of one job, from the process that has the plane.

    Parameters
    ----------
    shield : callable
        Returns a context in which the job function cannot be interrupted.
    report_wait : callable
        See `SpaceWait`.
    """

    def __init__(
        self,
        plane: Plane,
        job: RunningJob,
        give_up_reason: Callable[[], str | None],
        shield: Callable[[], AbstractContextManager[object]],
        report_wait: Callable[[str | None], object],
    ) -> None:
        self._plane, self._job, self._give_up_reason, self._shield = plane, job, give_up_reason, shield
        self._what = f"transferring the data of job {job.claimed.id}"
        self._report_wait = report_wait
        self._wait: SpaceWait | None = None
        # All content that this attempt knows the job to use.
        self._held = set(content_in(job.claimed.envelope))
        self._new: set[str] = set()  # the part of it that only the latest `put` uses
        self._needed_bytes = 0  # the size of what that `put` has yet to store

    @cached_property
    def _store(self) -> ContentStore:
        store = capabilities(self._plane).content_store
        if store is None:
            raise ContentError(
                "cannot load the job's data. The data was saved in separate storage for large values, but "
                "this worker's store or control plane does not support that storage."
            )
        return store

    def folder(self) -> ContentFolder:
        """Return the directory that has the content on this machine."""
        return self._store.folder

    def open(self, name: str) -> memoryview:
        """Return the named content, memory-mapped copy-on-write."""
        with self._shield():
            return mapped(name, self._store.folder, partial(self._fetch, name))

    def keep(self, kind: Kind, names: Collection[str]) -> None:
        """Release all content of this `kind` except `names`. If that fails, pruning releases it later."""
        with self._shield(), contextlib.suppress(DispatchError):
            self._store.release(self._use(kind), names)

    def answer(self, verb: str, *args: Any, busy: Callable[[], object]) -> list[Any]:
        """Handle a child's request, and return ``[None, value]`` or ``[error class name, message]``.

        `busy` is called repeatedly during an upload.
        """
        try:
            return [None, self._verbs(busy)[verb](*args)]
        except DispatchError as error:
            return [next((name for name, kind in _ERRORS.items() if isinstance(error, kind)), ""), str(error)]

    def _verbs(self, busy: Callable[[], object]) -> dict[str, Callable[..., Any]]:
        return {
            "is_possible": partial(self._retrying, partial(stores_content, self._plane)),
            "folder": lambda: [str(self._store.folder.path), self._store.folder.cache_bytes],
            "fetch": self._fetch,
            "begin_put": self._begin_put,
            "put_file": lambda kind, name: self._put(kind, {name: self._store.folder.source(name)}, busy),
            "put_piece": partial(self._put_piece, busy),
            "keep": self.keep,
            "wait_for_content": self._wait_for_content,
            "wait_for_files": partial(self._pause, RETRY_FOR),
            "end_wait": self._end_wait,
        }

    def _call(self, verb: str, *args: Any) -> Any:
        with self._shield():
            return self._verbs(bool)[verb](*args)

    def _send(self, kind: Kind, sources: Mapping[str, Source]) -> None:
        with self._shield():
            missing = self._begin_put(kind, list(sources))
            if missing:
                self._put(kind, {name: sources[name] for name in missing})

    def _use(self, kind: Kind) -> Use:
        return Use(kind, self._job.claimed.id, self._job.worker_id, self._job.claimed.fence)

    def _retrying(self, call: Callable[[], Any]) -> Any:
        return retry_while_unavailable(call, self._what, self._give_up_reason)

    def _fetch(self, name: str, suspect: bool) -> None:
        def check(done: int) -> None:
            if self._job.reason is not None:
                raise ContentError(f"{self._what} was interrupted, because the job was stopped")

        self._retrying(partial(self._store.fetch, name, suspect=suspect, progress=check))

    def _unless_full(self, write: Callable[[], T]) -> T:
        with _writing(self._store.folder):
            return retry_unless_full(
                self._plane, self._job.claimed.id, write, self._what, self._give_up_reason
            )

    def _begin_put(self, kind: Kind, names: list[str]) -> list[str]:
        """Hold content, and return the names that the store lacks. Raise `NoSpace` if they will not fit."""
        if self._wait is None:
            self._new = set(names) - self._held if kind == "job" else set()
            self._held |= self._new
        self._needed_bytes = sum(map(size_of, names))
        missing = self._unless_full(partial(self._store.hold, self._use(kind), names))
        self._needed_bytes = sum(size_of(name) - received for name, received in missing.items())
        free_bytes = self._disk().free
        if self._needed_bytes > free_bytes:  # trying would fill the disk, and stop all other writes
            raise NoSpace(
                f"the disk of {str(self._store.folder.path.parent)!r} has only {size(free_bytes)} free. "
                "Delete some files or jobs (see `lakeshore status`), or run `lakeshore prune --superseded`."
            )
        return list(missing)

    def _disk(self) -> _Disk:
        """Return the space on the store's disk, which is known only for a directory on this machine."""
        folder = self._store.folder
        if folder.cache_bytes is None:
            with contextlib.suppress(OSError):
                usage = shutil.disk_usage(next(filter(Path.exists, folder.path.parents)))
                if usage.total:  # some FUSE file systems report only zeros
                    return _Disk(usage.total, usage.free)
        return _Disk(sys.maxsize, sys.maxsize)

    def _put(self, kind: Kind, sources: Mapping[str, Source], busy: Callable[[], object] = bool) -> None:
        def put() -> None:
            for name, start in self._store.hold(self._use(kind), sources).items():
                self._store.send(name, sources[name], start, lambda _: busy())

        self._unless_full(put)

    def _put_piece(self, busy: Callable[[], object], name: str, start: int, data: bytes) -> int | None:
        busy()
        return self._unless_full(partial(self._store.write, name, start, bytes(data)))

    def _wait_for_content(self, waits: bool, problem: str) -> bool:
        """Return whether to try the latest `put` again. Otherwise, free the space that it has taken."""
        may_fit = self._needed_bytes <= self._disk().total
        if waits and may_fit and self._pause(settings.read().space_wait, self._needed_bytes, problem):
            return True
        self._end_wait()
        if self._new and self._job.claimed.fence == 1:  # a later attempt also uses the content of others
            self._held -= self._new
            with contextlib.suppress(DispatchError):  # it is then deleted with the job
                self._store.release(self._use("job"), self._held)
        return False

    def _pause(self, seconds: float, needed_bytes: int, problem: str) -> bool:
        self._wait = self._wait or SpaceWait(self._job, seconds, self._report_wait)
        is_worth_trying = self._wait.pause(needed_bytes, problem)
        if not is_worth_trying:
            self._end_wait()
        return is_worth_trying

    def _end_wait(self) -> None:
        if self._wait is not None:
            self._wait.end()
            self._wait = None


class ChildContent(_Content):
    """Access to one job's content from a child process. `ask` calls the worker's `JobContent.answer`."""

    def __init__(self, ask: Callable[..., list[Any]]) -> None:
        self._ask_worker = ask
        self._skips_cache = False

    def _call(self, verb: str, *args: Any) -> Any:
        error, value = self._ask_worker(verb, *args)
        if error is not None:
            raise _ERRORS.get(error, DispatchError)(value)
        return value

    @cached_property
    def _folder(self) -> ContentFolder:
        path, cache_bytes = self._call("folder")
        return ContentFolder(Path(path), cache_bytes)

    def folder(self) -> ContentFolder:
        """Return the directory that has the content on this machine."""
        return self._folder

    def open(self, name: str) -> memoryview:
        """Return the named content, memory-mapped copy-on-write."""
        return mapped(name, self._folder, partial(self._call, "fetch", name))

    def _send(self, kind: Kind, sources: Mapping[str, Source]) -> None:
        missing = self._call("begin_put", kind, list(sources))
        if not self._skips_cache:
            try:
                self._send_files(kind, {name: sources[name] for name in missing})
                return
            except NoSpace:
                if self._folder.cache_bytes is None:
                    raise
            # Either the cache is full, or it may take the space that the store needs, as on a connected host.
            self._skips_cache = True
            with contextlib.suppress(OSError):
                for name in missing:
                    self._folder.set_aside(name)
                self._folder.empty_trash()
        for name in missing:
            self._send_pieces(name, sources[name])

    def _send_pieces(self, name: str, source: Source) -> None:
        """Pass content to the worker through the socket, which is slower than through a file."""
        received = self._call("put_piece", name, 0, b"")
        while received is not None:
            start = received
            for piece in source.pieces(start, PIECE_BYTES):
                received = self._call("put_piece", name, start, bytes(piece))
                start += len(piece)
                if received != start:  # it is complete, or another job is sending it too
                    break
            else:
                raise unusable(name)

    def _send_files(self, kind: Kind, missing: Mapping[str, Source]) -> None:
        if len(missing) < THREADS or self._folder.cache_bytes is not None:  # a cache may be too small for all
            for name in missing:
                self._put_file(kind, name, missing[name])
            return

        def write(name: str) -> str:
            with contextlib.suppress(OSError, ContentError):  # `_put_file` tries again, and reports the error
                self._folder.fill(name, partial(missing[name].pieces, most=PIECE_BYTES))
            return name

        pool = ThreadPoolExecutor(THREADS)  # hashing, writing and waiting for the disk then overlap
        try:
            for name in pool.map(write, missing):
                self._put_file(kind, name, missing[name])
        finally:
            pool.shutdown(cancel_futures=True)

    def _put_file(self, kind: Kind, name: str, source: Source) -> None:
        """Pass content to the worker as a file. Retry if the cached file was evicted or corrupted."""
        folder = self._folder
        for tries_left in reversed(range(MOST_EVICTIONS)):
            with _writing(folder):
                folder.fill(name, partial(source.pieces, most=PIECE_BYTES))
            try:
                self._call("put_file", kind, name)
            except (ContentError, StorageError):
                with file_errors(folder):
                    if not tries_left or folder.cache_bytes is None or folder.is_sound(name):
                        raise
            else:
                return

    def keep(self, kind: Kind, names: Collection[str]) -> None:
        """Release all content of this `kind` except `names`."""
        self._call("keep", kind, list(names))
