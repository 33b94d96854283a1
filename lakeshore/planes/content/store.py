"""The content store of a plane, which stores large data once per namespace, under its hash.

Content is kept as long as something uses it. A writer first records its use with `hold`, then sends the
missing data, and only then commits the job, frame or result that refers to it. A prune therefore cannot
remove the content in between, and no row refers to content that is not on disk. Every reader verifies the
bytes against the hash in their name.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import tempfile
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Final, Literal, NamedTuple

from lakeshore import settings
from lakeshore.errors import ContentError, DispatchError
from lakeshore.planes.blobs import FULL
from lakeshore.planes.content.folder import (
    PIECE_BYTES,
    ContentFolder,
    Mismatch,
    Piece,
    Progress,
    cache_capacity,
    no_progress,
    shown,
)
from lakeshore.planes.content.progress import Bar
from lakeshore.wire.content import name_of, size_of
from lakeshore.wire.large import Source

Kind = Literal["upload", "job", "checkpoint", "schedule"]
UPLOAD_SECONDS: Final = 86400.0
"""The seconds for which an unreleased upload keeps its content, unless its process is known to be gone."""
KEPT_PREFIX: Final = "kept:"
KEPT_SECONDS: Final = 7 * 86400.0
"""The same for the uses of `KeptContent`, whose owner has this prefix. It outlasts a sleeping laptop."""
MOST_EVICTIONS: Final = 10
"""The maximum number of times that a job downloads content that other jobs keep evicting from the cache."""
_LEAST_PIECE: Final = 64 * 1024
_QUICK_SECONDS: Final = 0.25
"""After a faster write the next piece is larger. A slow link keeps pieces that are cheap to repeat."""
_TRIES: Final = 3


class Use(NamedTuple):
    """A reference that keeps content from being pruned.

    Attributes
    ----------
    kind : {"upload", "job", "checkpoint", "schedule"}
        A submit in progress, a job's arguments and outputs, a job's newest checkpoint, or a schedule.
    owner : str
        The id of the submitting process or of the job, or the name of the schedule.
    worker_id, fence
        The claim under which a worker stores content for a job.
    """

    kind: Kind
    owner: str
    worker_id: str | None = None
    fence: int | None = None


class ContentStore(ABC):
    """The content of one namespace. `lakeshore.wire.content` defines the format of content names."""

    def is_available(self) -> bool:
        """Return whether the plane stores content. A legacy control plane does not."""
        return True

    @abstractmethod
    def hold(self, use: Use, names: Collection[str]) -> dict[str, int]:
        """Keep content from being pruned. Return the missing names, each with the bytes received so far.

        Raises
        ------
        ClaimLost
            If the use belongs to a job whose claim is not current.
        """

    @abstractmethod
    def release(self, use: Use, keep: Collection[str] = ()) -> None:
        """Release all content of a use except `keep`, and delete the content that nothing else uses."""

    @abstractmethod
    def write(self, name: str, start: int, data: Piece) -> int | None:
        """Append a piece to held content. Return the bytes received so far, or None once it is complete.

        The piece is ignored unless `start` equals the number of bytes received so far.

        Raises
        ------
        ContentError
            If no use holds the content, or its bytes do not match its name.
        """

    @abstractmethod
    def read(self, name: str, start: int) -> bytes:
        """Return a piece of a content without verifying it. Raise `ContentError` if it is missing."""

    @abstractmethod
    def check(self, name: str) -> bool:
        """Return whether a content is intact. If it is not, `hold` reports it as missing from now on.

        Nothing is deleted, because the store may still be being copied or restored.
        """

    def unusable(self, name: str) -> ContentError:
        """Return the error for content that is missing from this store or damaged."""
        return unusable(name)

    @property
    @abstractmethod
    def folder(self) -> ContentFolder:
        """The directory that holds the content on this machine: the store's own directory, or a cache."""

    def largest_write(self) -> int:
        """Return the size in bytes of the largest piece that `write` should be given."""
        return PIECE_BYTES

    def put(self, use: Use, sources: Mapping[str, Source], label: Callable[[str], str] | None = None) -> None:
        """Hold content, and send what is missing. With `label`, a long transfer shows a progress bar."""
        missing = self.hold(use, sources)
        with Bar("storing", sum(map(size_of, missing))) as bar:
            for name, start in missing.items():
                if label is not None:
                    bar.begin(lambda name=name: label(name), size_of(name))  # type: ignore[misc]
                self.send(name, sources[name], start, no_progress if label is None else bar.advance)

    def caching(self, sources: Mapping[str, Source]) -> contextlib.AbstractContextManager[None]:
        """Return a context that copies content into `folder` meanwhile, if that is a cache with room."""
        with contextlib.suppress(StorageError):  # this machine has no cache
            if sources and (folder := self.folder).cache_bytes is not None:
                return copying(folder, sources)
        return contextlib.nullcontext()

    def send(self, name: str, source: Source, start: int, progress: Progress) -> None:
        """Send held content, beginning at the offset `start`."""
        most = PIECE_BYTES
        largest = self.largest_write()
        received = start
        is_resumed = start > 0
        pieces = source.pieces(start, most)
        while True:
            piece = next(pieces, b"")
            began = time.monotonic()
            try:
                answer = self.write(name, received, piece)
            except ContentError:
                if not is_resumed:
                    raise
                is_resumed, received = False, 0  # the earlier part was damaged, and the store has dropped it
                pieces = source.pieces(0, most)
                continue
            except DispatchError as error:
                if not error.too_large or len(piece) <= _LEAST_PIECE:
                    raise
                most = largest = max(_LEAST_PIECE, len(piece) // 4)  # for a proxy with a lower limit
                answer = received
            if answer is None:
                return
            if answer != received + len(piece):  # another process is sending it too, or the store lost a part
                pieces = source.pieces(answer, most)
            elif not piece:
                raise unusable(name)
            elif most < largest and time.monotonic() - began < _QUICK_SECONDS:
                most = min(4 * most, largest)
                pieces = source.pieces(answer, most)
            received = answer
            progress(received)

    def pieces(self, name: str, start: int = 0) -> Iterator[bytes]:
        """Yield the bytes of a content from the offset `start`, without verifying them."""
        while start < size_of(name):
            try:
                piece = self.read(name, start)[: size_of(name) - start]
            except ContentError:
                piece = b""
            if not piece:
                self.check(name)  # so that the next submit sends it again
                raise self.unusable(name)
            start += len(piece)
            yield piece

    def fetch(self, name: str, *, suspect: bool = False, progress: Progress = no_progress) -> None:
        """Download a content into `folder`. With `suspect`, an existing file is verified first."""
        folder = self.folder
        with file_errors(folder):
            if suspect and folder.is_sound(name):
                return
            try:
                folder.fill(name, lambda start: self.pieces(name, start), progress)
            except Mismatch:
                self.check(name)
                raise self.unusable(name) from None

    def load(self, name: str, label: str | None = None) -> memoryview:
        """Read a content into a new buffer. With `label`, a long transfer shows a progress bar."""
        with contextlib.suppress(OSError, DispatchError):  # this machine may have a verified file
            return memoryview(bytearray(self.folder.open(name)))
        data = bytearray()  # not preallocated, because the size in the name is untrusted
        self.load_into(name, data, label)
        return memoryview(data)

    def load_into(self, name: str, target: bytearray | memoryview, label: str | None = None) -> None:
        """Read a content into an empty `bytearray`, or into a view of its size, and verify it."""
        end = 0
        with Bar("reading", size_of(name)) as bar, _memory_errors(name):
            if label is not None:
                bar.begin(lambda: label, size_of(name))
            for piece in self.pieces(name):
                target[end : end + len(piece)] = piece
                end += len(piece)
                if label is not None:
                    bar.advance(end)
        if name_of(Source.of(target)) != name:
            self.check(name)
            raise self.unusable(name)


def mapped(name: str, folder: ContentFolder, fetch: Callable[[bool], object]) -> memoryview:
    """Memory-map a content copy-on-write. `fetch(suspect)` is called if the file is missing or damaged."""
    n_damaged = 0
    for _ in range(MOST_EVICTIONS):
        if n_damaged or not folder.has(name):
            fetch(n_damaged > 0)
        with file_errors(folder), _memory_errors(name):
            try:
                return folder.open(name)
            except FileNotFoundError:  # it was evicted meanwhile
                continue
            except Mismatch:
                n_damaged += 1
        if n_damaged == _TRIES:
            raise unusable(name)
    raise StorageError(
        f"cannot read {shown(name)}, because other jobs keep removing it from this machine's cache to make "
        "room for their own data. Increase LAKESHORE_CACHE_SIZE."
    )


def unusable(name: str) -> ContentError:
    """Return the error for content that is missing from a store or damaged."""
    return ContentError(
        f"{shown(name)} is missing from the store or damaged. If the store is being copied or restored, try "
        "again when that has finished. Otherwise, submit the same data again, run the job that produced it "
        "again, or restore a backup. Run `lakeshore doctor` to check the rest of the stored data."
    )


@contextlib.contextmanager
def file_errors(folder: ContentFolder) -> Iterator[None]:
    """Convert an `OSError` in a content directory to `StorageError`."""
    try:
        yield
    except OSError as error:
        if error.errno not in FULL:
            advice = "Check the directory's permissions and its disk"
        elif folder.cache_bytes is None:
            advice = "Free up space (lakeshore prune)"
        else:
            advice = "Removing the other cached data did not make enough room. Free up space on that disk"
        variable = "LAKESHORE_HOME" if folder.cache_bytes is None else "LAKESHORE_CACHE"
        raise StorageError(
            f"cannot store large data in {str(folder.path.parent)!r}: {error.strerror or error}. {advice}, "
            f"or set {variable} to another directory."
        ) from error


@contextlib.contextmanager
def _memory_errors(name: str) -> Iterator[None]:
    """Convert a failure to allocate or map the memory for a content to `OutOfMemory`."""
    try:
        yield
    except (MemoryError, OSError) as error:
        if isinstance(error, OSError) and error.errno != errno.ENOMEM:
            raise
        raise OutOfMemory(
            f"cannot load {shown(name)}, because this process is out of memory. Raise its memory limit (see "
            "`ulimit -v`), or use a machine with more memory. The stored data is not affected."
        ) from error


class OutOfMemory(DispatchError, MemoryError):
    """A content does not fit into the memory or the address space of this process."""


class StorageError(DispatchError):
    """The content directory is full or unusable. Unlike with `PlaneUnavailable`, retrying does not help."""


def folder_name(*scope: str) -> str:
    """Return a safe directory name for a namespace, whose own name may be any string."""
    return hashlib.sha256("\0".join(scope).encode("utf-8", "surrogatepass")).hexdigest()[:24]


def cache_of(address: str, ns: str) -> ContentFolder:
    """Return this machine's cache for a namespace.

    Namespaces never share files, because knowing a content's name must not grant access to it.
    """
    config = settings.read()
    root = config.cache or config.home / "cache"
    if config.cache is None and not os.access(next(filter(Path.exists, (root, *root.parents))), os.W_OK):
        root = _temporary_cache()
    return ContentFolder(root / folder_name(address, ns), config.cache_bytes)


def _temporary_cache() -> Path:
    """Return a private cache directory for a worker whose home is read-only, as in many containers."""
    user = getattr(os, "getuid", int)()
    root = Path(tempfile.gettempdir(), f"lakeshore-cache-{user}")
    with contextlib.suppress(OSError):
        root.mkdir(mode=0o700, exist_ok=True)
        if root.lstat().st_uid == user:
            return root
    raise StorageError(
        f"cannot create a cache directory in LAKESHORE_HOME or at {root}. Set LAKESHORE_CACHE to a writable "
        "directory."
    )


# Copy content into this machine's cache while it is uploaded. Workers on this machine then need no download,
# and a later version of an array can be compared with it.


class _Abandoned(Exception):
    """The upload has failed or was interrupted."""


@contextlib.contextmanager
def copying(folder: ContentFolder, sources: Mapping[str, Source]) -> Iterator[None]:
    """Copy content into a cache during the block. Content that cannot be copied is left out."""
    is_abandoned = threading.Event()

    def check(done: int) -> None:
        if is_abandoned.is_set():
            raise _Abandoned

    def copy() -> None:
        with contextlib.suppress(OSError, MemoryError, DispatchError, _Abandoned):
            for name, source in sources.items():
                if not folder.has(name) and _fits(folder, source.size):
                    folder.fill(name, partial(source.pieces, most=PIECE_BYTES), check)

    thread = threading.Thread(target=copy, name="lakeshore-cache", daemon=True)
    with contextlib.suppress(RuntimeError):  # the process is exiting, or may start no more threads
        thread.start()
    try:
        yield
        if thread.is_alive():
            thread.join()  # the caller may change the data next
    finally:
        is_abandoned.set()


def _fits(folder: ContentFolder, n_bytes: int) -> bool:
    """Return whether a content is worth its space, which nothing on this machine may ever need."""
    folder.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    return n_bytes <= cache_capacity(folder.path.parent, folder.cache_bytes or 0, 0)
