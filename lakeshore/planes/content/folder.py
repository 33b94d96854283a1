"""Content stored as files, both for a SQLite plane and for a worker's download cache.

A file gets its final name only after its bytes have been verified against the hash in that name. Until then,
its name ends in ``.part``. Only one process at a time appends to it, so an interrupted transfer can resume.
Where there are no locks, as on Windows, a writer moves that file to a name of its own while it writes.

A file with the wrong size or bytes is never deleted for that reason, because it may still be being copied
here. It only counts as absent, so the next writer of its content replaces it.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import functools
import math
import mmap
import os
import sys
import tempfile
import time
import weakref
import zlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

from lakeshore.base import posix
from lakeshore.base.caching import remember
from lakeshore.base.processes.identity import boot_id
from lakeshore.base.text import size
from lakeshore.errors import ContentError
from lakeshore.planes.blobs import (
    FULL,
    SCRATCH,
    FolderStore,
    file_bytes,
    free_bytes,
    read_parts,
    sync,
    try_lock,
)
from lakeshore.wire.content import NAME, name_of, new_hash, size_of
from lakeshore.wire.large import Source

PIECE_BYTES: Final = 4 * 1024 * 1024
"""The size of a piece: the amount of content that is held in memory, in one request or in one row."""
PART: Final = ".part"
_DRAFTS: Final = "drafts"
"""The subdirectory for the files that are being written, on a file system without locks."""
_ABANDONED_SECONDS: Final = 86_400.0
"""The age at which a draft counts as that of a process that was killed."""
_SHARED: Final = ".shared"
"""The suffix of an empty file that says that another database may need the content, too."""
_DAMAGED_NS: Final = 333_333_332 * 10**9
"""The modification time (in 1980) that marks a file as damaged. It needs no space, and a write undoes it."""
_DATABASE_BYTES: Final = 1024 * 1024
"""The space that content leaves free, so that the database can record the job that it belongs to."""
_WINDOW_BYTES: Final = 8 * 1024 * 1024
"""How much of a new file is hashed at a time, while it is still in memory and on its way to the disk."""
_WRITE_BYTES: Final = 512 * 1024
"""The most that one system call writes.

Linux caches a write in blocks of memory of up to its size. A virtual machine may have returned its free
blocks of 2 MiB to its host (https://docs.kernel.org/mm/free_page_reporting.html), and then takes five times
as long to fill them as smaller blocks that it has kept. Still smaller blocks would be slower to map.
"""
_LOCK_PAUSE: Final = 0.01
_CHECK_SECONDS: Final = 600.0
"""The seconds after which an unchanged file is verified again."""
_SETTLED_NS: Final = 20_000_000
"""Two writes within this many nanoseconds may share a timestamp, so checks of newer files are not cached."""
_MOST_CHECKED: Final = 10_000
Piece = bytes | memoryview
Pieces = Callable[[int], Iterable[Piece]]
"""Returns the bytes of a content from a given offset."""
Progress = Callable[[int], object]
"""Called with the number of bytes transferred so far. An exception that it raises aborts the transfer."""
_checked: dict[tuple[Path, int, int], float] = {}
_CTRL_Z: Final = b"\x1a"
_MILLISECOND_NS: Final = 10**6
_SEALING_NS: Final = 3 * _MILLISECOND_NS
"""A later change of status is not the sealing, but may be a program that has restored the time."""
_boot_id = functools.cache(boot_id)
_SPARED_BYTES: Final = 1024**3
"""The free space that a cache leaves to other programs, if its disk has at least twice as much."""
_STEPS: Final = 20


class Mismatch(ContentError):
    """The bytes do not match the hash or size in the content's name."""


def mismatch(name: str) -> Mismatch:
    """Return the error for bytes that do not match the name under which they were sent."""
    return Mismatch(
        f"{shown(name)} was not stored, because it changed while it was being stored. Make sure that no "
        "other thread or process modifies it, and try again."
    )


def shown(name: str) -> str:
    """Return the description of a content that error messages use."""
    return f"content {name[:12]} ({size(size_of(name))})"


def no_progress(done: int) -> None:
    """Ignore the progress of a transfer."""


class ContentFolder:
    """The content of one namespace in a directory. Methods raise `OSError`, for example if the disk is full.

    Parameters
    ----------
    cache_bytes : int, optional
        If given, the directory is part of a cache, and this is the size limit for its parent directory.
    flushes_drive : bool
        False if the caller flushes the drive once for many contents. See `lakeshore.planes.blobs.sync`.
    """

    def __init__(self, path: Path, cache_bytes: int | None = None, *, flushes_drive: bool = True) -> None:
        self.path, self.cache_bytes = path, cache_bytes
        self._flushes_drive = flushes_drive

    @property
    def _blobs(self) -> FolderStore:
        """The underlying blob store. Accessing it creates the directory if necessary."""
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        return FolderStore(self.path)

    def has(self, name: str) -> bool:
        """Return whether a content is present and not known to be damaged, without reading it."""
        try:
            found = (self.path / name).stat()
        except (FileNotFoundError, NotADirectoryError):
            return False
        return found.st_size == size_of(name) and found.st_mtime_ns != _DAMAGED_NS

    def received(self, name: str) -> int:
        """Return how many bytes of an incomplete content have been received."""
        return file_bytes(self.path / f"{name}{PART}")

    def names(self, older_than: float = -math.inf) -> dict[str, int]:
        """Return the size of all content, complete or not, that was last written `older_than` seconds ago."""
        files = self._blobs.old("", older_than) if self.path.is_dir() else {}
        sizes = {file.removesuffix(PART): n_bytes for file, n_bytes in files.items()}
        return {name: n_bytes for name, n_bytes in sizes.items() if NAME.fullmatch(name)}

    def source(self, name: str) -> Source:
        """Return the bytes of a content, without verifying them."""
        return Source(size_of(name), lambda: self._blobs.parts(name))

    def read(self, name: str, start: int) -> bytes:
        """Return one piece of a content, without verifying it."""
        if start + PIECE_BYTES >= size_of(name):
            restore_last_byte(self.path / name)
        with (self.path / name).open("rb") as file:
            file.seek(start)
            return file.read(PIECE_BYTES)

    def fill(self, name: str, pieces: Pieces, progress: Progress = no_progress) -> None:
        """Write a content unless it is already present.

        Raises
        ------
        Mismatch
            If the bytes do not match the name.
        """
        try:
            self._fill(name, pieces, progress)
        except OSError as error:
            # The free space that a disk reports ignores quotas, and other programs may have used it since.
            if self.cache_bytes is None or error.errno not in FULL:
                raise
            make_room(self.path.parent, 0, size_of(name), _evict)
            self._fill(name, pieces, progress)

    def _fill(self, name: str, pieces: Pieces, progress: Progress) -> None:
        with self._incomplete(name, progress) as file:
            if file is None:
                return
            self._make_room(name)
            is_resumed = file.seek(0, os.SEEK_END) > 0
            try:
                self._complete(name, file, pieces, progress)
            except Mismatch:
                if not is_resumed:
                    raise
                self._complete(name, file, pieces, progress)  # a power failure may have damaged the start

    def append(self, name: str, start: int, data: Piece) -> int | None:
        """Append a piece if it is the next one. Return the bytes received so far, or None once complete."""
        with self._incomplete(name, no_progress) as file:
            if file is None:
                return None
            if file.seek(0, os.SEEK_END) == start:
                self._make_room(name)
                self._write(file, data)
            if file.tell() < size_of(name):
                return file.tell()
            self._complete(name, file, lambda _: (), no_progress)
            return None

    def _write(self, file: BinaryIO, piece: Piece) -> int:
        n_bytes = sum(map(file.write, Source.of(piece).pieces(0, _WRITE_BYTES)))
        file.flush()  # must happen before the file is hashed or unlocked
        if self.cache_bytes is None and sys.platform == "linux":
            _begin_writing(file.fileno())
        return n_bytes

    def _complete(self, name: str, file: BinaryIO, pieces: Pieces, progress: Progress) -> None:
        """Append the missing pieces, verify the file, and give it its final name.

        The file is hashed, not the pieces, because they may be views of memory that changes meanwhile.
        """
        digest = new_hash(size_of(name))
        # The bytes are counted, because `mmap.mmap` rewinds the file on Windows (Modules/mmapmodule.c).
        hashed, written = 0, file.seek(0, os.SEEK_END)
        for piece in pieces(written):
            written += self._write(file, piece)
            hashed = _hash_windows(digest, file, hashed, written - written % _WINDOW_BYTES)
            progress(written)
        _hash_windows(digest, file, hashed, written)
        if f"{digest.hexdigest()}-{written}" != name:
            file.truncate(0)
            raise mismatch(name)
        if sys.platform == "win32":  # Windows cannot rename an open file
            file.close()
        try:
            if self.cache_bytes is None:
                for folder in self.path.parents[0], self.path.parents[1]:  # their entries may be new, too
                    sync(folder, flushes_drive=False)
                self._blobs.put(name, Path(file.name), flushes_drive=self._flushes_drive)
            else:  # a cached file needs no fsync, because it is verified when it is used
                Path(file.name).replace(self.path / name)
            seal(self.path / name)
        except PermissionError:  # Windows cannot replace the file of a faster writer while it is in use
            if sys.platform != "win32" or not self.has(name):
                raise

    @contextlib.contextmanager
    def _incomplete(self, name: str, progress: Progress) -> Iterator[BinaryIO | None]:
        """Yield the incomplete file of a content to one writer, or None if the content is complete."""
        part = self.path / f"{name}{PART}"
        while not self.has(name):
            self._blobs  # noqa: B018 - creates the directory
            with (
                self._draft(part) as path,
                open(path, "a+b", opener=functools.partial(os.open, mode=0o600)) as file,
            ):
                while not try_lock(file.fileno(), if_unsupported=True):
                    progress(self.received(name))
                    time.sleep(_LOCK_PAUSE)
                if not _is_at(file, path):  # it was completed or removed meanwhile
                    continue
                if self.has(name):
                    part.unlink(missing_ok=True)
                    break
                try:
                    yield file
                except OSError as error:
                    if error.errno in FULL:  # the plane needs the space to record the failure
                        os.truncate(file.fileno(), 0)  # Windows cannot delete a draft while it is open
                        part.unlink(missing_ok=True)
                    raise
                finally:
                    _unlock(file)
                return
        yield None

    @contextlib.contextmanager
    def _draft(self, part: Path) -> Iterator[Path]:
        """Yield the path to write: the ``.part`` file if it can be locked, and otherwise a private one."""
        if _has_locks(self.path):
            yield part
            return
        draft = self.path / _DRAFTS / os.urandom(8).hex()
        draft.parent.mkdir(mode=0o700, exist_ok=True)
        with contextlib.suppress(OSError):  # there is nothing to resume, or another writer has taken it
            self._blobs.tidy(_DRAFTS, _ABANDONED_SECONDS)
            os.utime(part)  # so that the draft does not count as abandoned
            part.replace(draft)
        try:
            yield draft
        finally:
            with contextlib.suppress(OSError):
                if not self.has(part.stem) and file_bytes(draft) > file_bytes(part):
                    draft.replace(part)
                draft.unlink(missing_ok=True)

    def open(self, name: str) -> memoryview:
        """Memory-map a content copy-on-write, so changes to the view affect neither the file nor other views.

        Raises
        ------
        Mismatch
            If the file is damaged.
        """
        path = self.path / name
        with path.open("rb") as file:
            found, now = os.fstat(file.fileno()), time.time_ns()
            if found.st_size != size_of(name):
                raise mismatch(name)
            view = _map(file.fileno(), found.st_size)
        if is_sealed(path, found, _CHECK_SECONDS):
            return view
        if self.cache_bytes is not None:
            with contextlib.suppress(OSError):  # it was evicted meanwhile
                os.utime(path, ns=(now, found.st_mtime_ns))
        key = path, found.st_ino, found.st_mtime_ns
        if _checked.get(key, 0.0) < time.monotonic():
            if name_of(Source.of(view)) != name:
                raise mismatch(name)
            if now - found.st_mtime_ns > _SETTLED_NS:
                remember(_checked, key, time.monotonic() + _CHECK_SECONDS, most=_MOST_CHECKED)
        return view

    def is_sound(self, name: str) -> bool:
        """Read a content, and return whether it is present and undamaged. `has` remembers the answer."""
        path = self.path / name
        restore_last_byte(path)
        try:
            found = path.stat()
            if found.st_size != size_of(name):
                return False
            is_sound = name_of(self.source(name)) == name
        except (FileNotFoundError, NotADirectoryError):
            return False
        with contextlib.suppress(OSError):  # the disk is read-only, or the file was pruned meanwhile
            if not is_sound and path.stat().st_mtime_ns == found.st_mtime_ns:
                os.utime(path, ns=(found.st_atime_ns, _DAMAGED_NS))
            elif is_sound and found.st_mtime_ns == _DAMAGED_NS:
                os.utime(path)
        return is_sound

    def set_shared(self, name: str, is_shared: bool) -> None:
        """Record whether another database may need a content, in which case `set_aside` leaves it."""
        mark = self.path / f"{name}{_SHARED}"
        if is_shared:
            mark.touch(0o600)
        else:
            mark.unlink(missing_ok=True)

    def set_aside(self, name: str) -> None:
        """Move a content to the trash, which is fast. `empty_trash` frees the space, which takes longer."""
        if (self.path / f"{name}{_SHARED}").exists():
            return
        for file in self.path / name, self.path / f"{name}{PART}":
            if not file.exists():
                continue
            try:
                (self.path / SCRATCH).mkdir(mode=0o700, exist_ok=True)
                file.replace(self.path / SCRATCH / file.name)
            except OSError:  # it is gone, or the disk has no room for a directory entry
                file.unlink(missing_ok=True)

    def empty_trash(self) -> None:
        """Delete the content that `set_aside` moved to the trash."""
        if (self.path / SCRATCH).is_dir():
            self._blobs.tidy(SCRATCH, -1.0)

    def _make_room(self, name: str) -> None:
        """Make room for the rest of a content. A store can only fail before it fills the disk in vain."""
        rest = size_of(name) - self.received(name)
        if self.cache_bytes is not None:
            make_room(self.path.parent, self.cache_bytes, rest, _evict)
        elif rest + _DATABASE_BYTES > free_bytes(self.path):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _hash_windows(digest: Any, file: BinaryIO, start: int, end: int) -> int:
    """Add a range of a file to a hash, and return its end. `start` is a multiple of `_WINDOW_BYTES`."""
    for offset in range(start, end, _WINDOW_BYTES):
        length = min(_WINDOW_BYTES, end - offset)
        with mmap.mmap(file.fileno(), length, access=mmap.ACCESS_COPY, offset=offset) as window:
            digest.update(window)
    return end


def _evict(path: Path) -> bool:
    """Delete a cached file unless it is being downloaded. Jobs that have mapped it keep their view."""
    with contextlib.suppress(OSError), path.open("rb") as file:
        if try_lock(file.fileno(), if_unsupported=True):
            path.unlink()
            return True
    return False


@functools.lru_cache
def _has_locks(folder: Path) -> bool:
    with tempfile.TemporaryFile(dir=folder) as file:
        return try_lock(file.fileno(), if_unsupported=False)


def _is_at(file: BinaryIO, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False


def _unlock(file: BinaryIO) -> None:
    """Unlock a file. Closing it is not enough if another thread has forked in the meantime."""
    if sys.platform != "win32":
        import fcntl

        posix.try_flock(file, fcntl.LOCK_UN)


@functools.cache
def _libc() -> Any:
    libc = ctypes.CDLL(None, use_errno=True)
    libc.mmap.restype = ctypes.c_void_p
    libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long)
    libc.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
    return libc


def _begin_writing(descriptor: int) -> None:
    """Start writeback while the next piece is written: sync_file_range(2) with SYNC_FILE_RANGE_WRITE."""
    _libc().sync_file_range(descriptor, ctypes.c_int64(0), ctypes.c_int64(0), 2)


def _map(descriptor: int, length: int) -> memoryview:
    """Map a file copy-on-write.

    This calls libc directly. Before Python 3.13, `mmap.mmap` keeps a file descriptor open for each mapping,
    and a model may have more tensors than a process may have descriptors.
    """
    if sys.platform == "win32":
        return memoryview(mmap.mmap(descriptor, length, access=mmap.ACCESS_COPY))
    libc = _libc()
    address = libc.mmap(None, length, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE, descriptor, 0)
    if address == ctypes.c_void_p(-1).value:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    memory = (ctypes.c_ubyte * length).from_address(address)
    weakref.finalize(memory, libc.munmap, address, length).atexit = False
    return memoryview(memory).cast("B")


# Repair the content files that lakeshore 0.4.0 stored without their last byte on Windows. That version
# flushed each file in text mode, which removes a final Ctrl-Z. See `lakeshore.base.posix.opened`.


def restore_last_byte(path: Path) -> None:
    """Add a Ctrl-Z to a content file, if the hash in its name proves that nothing else is wrong."""
    size = size_of(path.name)
    if file_bytes(path) != size - 1:
        return
    with contextlib.suppress(OSError), path.open("r+b") as file:  # the caller reports a file that stays short
        digest = new_hash(size)
        for part in read_parts(file, size - 1):
            digest.update(part)
        digest.update(_CTRL_Z)
        if f"{digest.hexdigest()}-{size}" == path.name:
            file.write(_CTRL_Z)  # at a fixed offset, since another process may be repairing the file too


# Let the processes of a machine share one verification of a content file. The process that writes a file
# verifies it, and then sets its modification time to the present, with a checksum in the digits below a
# millisecond. That needs no space, and any later change to the file breaks it. A copy of the file, another
# machine, a reboot and a file system with coarser times all see no valid seal.


def seal(path: Path) -> None:
    """Record that a file has just been verified."""
    with contextlib.suppress(OSError):  # its readers then verify it again
        checksum = _checksum(path, path.stat())
        now = time.time_ns()
        os.utime(path, ns=(now, now - (now - checksum) % _MILLISECOND_NS))


def is_sealed(path: Path, found: os.stat_result, within: float) -> bool:
    """Return whether this machine has verified a file within some seconds, and it has not changed since."""
    if not 0 <= time.time_ns() - found.st_mtime_ns < within * 1e9:
        return False
    if found.st_ctime_ns - found.st_mtime_ns > _SEALING_NS:
        return False
    return found.st_mtime_ns % _MILLISECOND_NS == _checksum(path, found)


def _checksum(path: Path, found: os.stat_result) -> int:
    """Return a number of nanoseconds below a millisecond. It is never 0, which coarse clocks always give."""
    return 1 + zlib.crc32(f"{_boot_id()} {found.st_ino} {path.name}".encode()) % (_MILLISECOND_NS - 1)


# Keep a download cache within its size limit and within the free space of its disk. Listing a large cache
# takes longer than a download. Each process therefore adds its own downloads to the size that it last found,
# and lists the cache again only if it may have to evict files, or has added a twentieth of what the cache may
# hold. That bounds the error that the downloads of other processes cause.


class CachedFile(NamedTuple):
    """A complete or incomplete download. The least recently used file sorts first."""

    used_at: float
    size_bytes: int
    path: str


@dataclass(slots=True)
class _Estimate:
    listed_bytes: int
    added_bytes: int = 0


_estimates: dict[Path, _Estimate] = {}


def cached_files(root: Path) -> list[CachedFile]:
    """List the files of all namespaces in a cache."""
    files = []
    for folder in root.glob("*/"):
        with contextlib.suppress(OSError), os.scandir(folder) as entries:
            for entry in entries:
                if NAME.fullmatch(entry.name.removesuffix(".part")):
                    with contextlib.suppress(FileNotFoundError):  # it was evicted meanwhile
                        found = entry.stat()
                        used_at = max(found.st_atime, found.st_mtime)
                        files.append(CachedFile(used_at, found.st_size, entry.path))
    return files


def cache_capacity(root: Path, limit_bytes: int, used_bytes: int) -> int:
    """Return the size that a cache may reach, given its limit and the free space of its disk."""
    available = free_bytes(root) + used_bytes
    return min(limit_bytes, max(available - _SPARED_BYTES, available // 2))


def make_room(root: Path, limit_bytes: int, n_bytes: int, evict: Callable[[Path], bool]) -> None:
    """Evict the least recently used files until `n_bytes` more fit. `evict` returns whether it did so."""
    estimate = _estimates.get(root)
    if estimate is not None:
        used = estimate.listed_bytes + estimate.added_bytes
        most = cache_capacity(root, limit_bytes, used)
        estimate.added_bytes += n_bytes
        if used + n_bytes <= most and estimate.added_bytes <= most // _STEPS:
            return
    files = cached_files(root)
    used = sum(file.size_bytes for file in files)
    most = cache_capacity(root, limit_bytes, used)
    if used + n_bytes > most:
        target = most - most // _STEPS  # so that the next downloads need no listing
        for file in sorted(files):
            if used + n_bytes <= target:
                break
            if evict(Path(file.path)):
                used -= file.size_bytes
    _estimates[root] = _Estimate(used + n_bytes)
