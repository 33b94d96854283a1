"""`Store`: the saves of a kernel in a directory.

The bytes of a parcel are cut into pieces, which are named by their hash, so that saves share what has not
changed. An index lists the pieces, and a head names the index. A save exists once its head does.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import functools
import os
import sys
import sysconfig
import threading
import time
import zlib
from bisect import bisect_left, bisect_right
from collections import ChainMap, deque
from collections.abc import Callable, Collection, Container, Iterable, Iterator
from concurrent import futures
from concurrent.futures import ThreadPoolExecutor
from itertools import accumulate, chain, groupby
from pathlib import Path
from typing import Any, Final

from blake3 import blake3

from lakeshore.base.locks import Lock
from lakeshore.cells.parcel import Parcel
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.changes import fast_hash
from lakeshore.cells.pickling.deferred import Deferred, chunks_of, size_of_part, token_of
from lakeshore.kernel.options import KernelFolder
from lakeshore.kernel.saving.head import CHECKPOINT, SUFFIX, Head, Save, encode, heads, write_head
from lakeshore.kernel.saving.history import RECOVERY_SAVES, History, forget, state_of
from lakeshore.kernel.saving.index import (
    Damaged,
    Index,
    Moment,
    content_of,
    index_of,
    read_piece,
    write_piece,
)
from lakeshore.kernel.saving.pythons import check_python
from lakeshore.planes.blobs import FULL, free_bytes
from lakeshore.planes.content.folder import ContentFolder
from lakeshore.tracking import accesses
from lakeshore.wire.content import name_of, size_of
from lakeshore.wire.large import Source
from lakeshore.wire.pieces import pieces_of, source_of

_SPARE_BYTES: Final = 16 << 20
"""The space that saves leave for the kernel's records and for the user's own files."""
_MOST_WAITING: Final = 3
_POLL_SECONDS: Final = 0.005
_WATCH_SECONDS: Final = 0.25
_PIECE_BYTES: Final = 8 << 20
_RUN_BYTES: Final = 1 << 20
"""The average size of a piece that consists of small parts."""
_SMALL_BYTES: Final = 32 << 10
"""Smaller values share pieces of about this size. Any other value has its own."""
_new_bytearray: Final = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_char_p, ctypes.c_ssize_t)(
    ("PyByteArray_FromStringAndSize", ctypes.pythonapi)
)
"""`bytearray` without filling the memory with zeros, which would double the time to load a save."""


class Store:
    """Reads and writes saves. A thread waits for the disk, and gets only copies of the kernel's memory."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.history = History(folder)
        self._content = content_of(folder)
        self._thread = futures.ThreadPoolExecutor(1, "lakeshore-saves")
        self._waiting: deque[futures.Future[None]] = deque()
        self._uncommitted_bytes = 0
        self._pinned: set[str] = set()  # the content of the save in progress, which no head names yet
        self._pinning = Lock()
        self._was_short_of_space = False
        # The names of pieces by `_key_of`: those since the last complete save, and then those of that save.
        self._names: ChainMap[object, str] = ChainMap()

    def put(self, parcel: Parcel, moment: Moment | None = None) -> str:
        """Write the content of a parcel, and return the name of its index."""
        while self._waiting:  # the rest of an abandoned save
            with contextlib.suppress(OSError):
                self.wait()
        self._pinned = set()
        if self._uncommitted_bytes > parcel.size:  # below that, this save may continue the abandoned ones
            self._submit(self._prune)
            self.wait()
        index = index_for(parcel, self._put)._replace(moment=moment)
        index_name = self._put(Source.of(encode(index)))
        self._names = ChainMap({}, self._names.maps[0])
        self.wait()
        return index_name

    def _put(self, piece: Source | Deferred) -> str:
        passes.step()
        key = _key_of(piece)
        name = self._names.get(key)
        if name is None or not self._content.has(self._pin(name)):
            self.wait(_MOST_WAITING - 1)
            if isinstance(piece, Deferred):
                data = b"".join(piece.make())
            else:
                data = b"".join(piece)
                key = _key_of(Source.of(data))  # a thread may have changed the memory
            passes.step(len(data))
            name = self._pin(name_of(Source.of(data)))
            # For the reason to verify the piece, see `content_of`.
            if not (self._content.is_sound(name) if sys.platform == "darwin" else self._content.has(name)):
                self._uncommitted_bytes += len(data)
                self._submit(self._write, name, data)
        self._names[key] = name
        return name

    def _pin(self, name: str) -> str:
        with self._pinning:
            self._pinned.add(name)
        return name

    def commit(self, save: Save, index_name: str, suffix: str = SUFFIX) -> None:
        """Make the result of `put` the newest save, and wait until it is durable."""
        self._submit(self._commit, save, index_name, suffix)
        self.wait()

    def wait(self, n_left: int = 0) -> None:
        """Wait for the writes, and raise the first error."""
        while len(self._waiting) > n_left:
            if futures.wait([self._waiting[0]], _POLL_SECONDS).done:
                self._waiting.popleft().result()
            else:
                passes.step()

    def _submit(self, function: Callable[..., None], *arguments: Any) -> None:
        self._waiting.append(self._thread.submit(self._with_room, function, *arguments))

    @accesses.unobserved()
    def _with_room(self, function: Callable[..., None], *arguments: Any) -> None:
        """Call a function that writes. If the disk or the quota is full, give up the history first."""
        try:
            function(*arguments)
        except OSError as error:
            if error.errno not in FULL:
                raise
            self._prune(budget=0)
            self._prune_stopped_kernels()
            function(*arguments)

    def _write(self, name: str, data: bytes) -> None:
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if len(data) + _SPARE_BYTES > free_bytes(self.folder):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        write_piece(self._content, name, data)

    def _commit(self, save: Save, index_name: str, suffix: str) -> None:
        path = write_head(self.folder, save, index_name, suffix)
        self._prune(checkpoints=[path])

    def make_room(self, error: BaseException) -> None:
        """If an error says that the disk is full, delete all but the newest save."""
        if isinstance(error, OSError) and error.errno in FULL:
            self._pinned = set()
            self._submit(self._prune, 1, 0)

    def watch_disk(self) -> None:
        """Call `give_way` regularly, for the rest of the process."""

        def watch() -> None:
            while True:
                time.sleep(_WATCH_SECONDS)
                with contextlib.suppress(OSError, RuntimeError):  # the latter means that Python is exiting
                    self.give_way()

        threading.Thread(target=watch, name="lakeshore-history", daemon=True).start()

    @accesses.unobserved()
    def give_way(self) -> None:
        """Shorten the history if other files have made the disk too small for it."""
        is_short = self.history.is_short_of_space()
        if self.history.size_bytes > self.history.room() or (is_short and not self._was_short_of_space):
            self._prune_stopped_kernels()
        self._was_short_of_space = is_short
        if self.history.is_in_the_way():
            self._thread.submit(self._with_room, self._prune).result()

    def make_way_for_cell(self) -> None:
        """If space is short, also delete what abandoned saves have written. No save may be in progress."""
        if (self._uncommitted_bytes or self._waiting) and self.history.is_short_of_space():
            self._pinned = set()
            self._thread.submit(self._prune).result()
        self.give_way()

    def give_up_history(self) -> None:
        """Delete the older saves, because a write of the user's has failed."""
        self.history.note_failed_write()
        self.make_way_for_cell()

    def _prune_stopped_kernels(self) -> None:
        """Delete the histories that no process writes to, including that from before a restart."""
        for saves in KernelFolder(self.folder.parent).saves_on_machine():
            is_stopped = saves.parent == self.folder.parent or not KernelFolder(saves.parent).address.exists()
            if saves != self.folder and is_stopped:
                forget(saves)

    def _prune(
        self, n_saves: int = RECOVERY_SAVES, budget: float | None = None, checkpoints: Collection[Path] = ()
    ) -> None:
        """Delete all but the newest saves and the history, and all but these checkpoints."""
        self._uncommitted_bytes = 0
        with contextlib.suppress(OSError, Damaged):  # the next save tries again
            kept = self.history.choose(self.history.budget() if budget is None else budget, n_saves)
            stored = heads(self.folder, CHECKPOINT)
            kept += [state_of(each) for each in stored if not checkpoints or each.path in checkpoints]
            for path in set(self.folder.glob("[0-9]*.*")) - {state.head.path for state in kept}:
                path.unlink()
            for name in set(self._content.names()).difference(*(state.content for state in kept)):
                with self._pinning:
                    if name not in self._pinned:
                        self._content.set_aside(name)
            self._content.empty_trash()

    def read(self, head: Head, only: Container[str] | None = None) -> tuple[Parcel, list[str]]:
        """Return the parcel of a save, and the names of its damaged values, which fail to load.

        The bytes are copied. A mapping would break if a network file system deleted an outdated piece.
        With `only`, all other values get no bytes. A save of another Python raises `Damaged`.
        """
        index = index_of(head)
        check_python(head, index)
        parcel = Parcel(index.records)
        parcel.renumbered = {place: dict(enumerate(each)) for place, each in enumerate(index.references)}
        reader = Reader(self._content, index.pieces)
        damaged = []
        start = 0
        for record in index.records:
            parts: list[Any] = [b""] * len(record.sizes)
            try:
                if only is None or record.name in only:
                    parts = list(map(reader.read, accumulate(record.sizes, initial=start), record.sizes))
            except Damaged:
                damaged.append(record.name)
            parcel.parts += parts
            start += record.size_bytes
        return parcel, damaged


def _key_of(piece: Source | Deferred) -> object:
    """Return what identifies the bytes of a piece within this process. Its name takes five times as long."""
    if isinstance(piece, Deferred):
        return piece.token
    hasher = fast_hash()
    for view in piece:
        hasher.update(view)
    return hasher.digest()


def index_for(parcel: Parcel, put: Callable[[Source | Deferred], str]) -> Index:
    """Pass each piece of a parcel to `put`, which returns its name."""
    pieces: list[str] = []
    records = []
    digests = []
    small: list[bytes] = []

    def put_small() -> None:
        if small:
            pieces.append(put(Source.of(b"".join(small))))
            small.clear()

    for record, parts in parcel.by_record():
        if record.size_bytes < _SMALL_BYTES and not any(type(part.obj) is Deferred for part in parts):
            identity = b"".join(parts)
            small.append(identity)
            records.append(record)
            if zlib.crc32(identity) % _SMALL_BYTES < record.size_bytes:
                put_small()
        else:
            put_small()
            names = list(_put_parts(parts, put))
            pieces += names
            identity = "".join(names).encode()
            records.append(record._replace(sizes=list(map(size_of_part, parts))))
        digests.append(blake3(identity).digest(16))
    put_small()
    references = [list(parcel.renumbered.get(place, {}).values()) for place in range(len(digests))]
    return Index(records, pieces, digests, references, sysconfig.get_python_version())


def _put_parts(parts: list[Any], put: Callable[[Source | Deferred], str]) -> Iterator[str]:
    for has_tokens, group in groupby(parts, lambda part: token_of(part) is not None):
        if not has_tokens:
            yield from map(put, pieces_of(_segments_of(group), _RUN_BYTES, _checksum, _PIECE_BYTES))
            continue
        for part in group:
            name = put(part.obj)
            part.obj.size_bytes = size_of(name)
            yield name


def _checksum(segment: Source) -> int:
    """With any other checksum, a new save would share fewer pieces with the stored ones."""
    return zlib.crc32(next(iter(segment))[:4096], segment.size)


def _segments_of(parts: Iterable[Any]) -> Iterator[Source]:
    """Yield the segments of some parts. Arrays are cut too, so that no step of a save takes long."""
    for part in chain.from_iterable(map(chunks_of, parts)):
        passes.step()
        for view in source_of(part) if part.nbytes else ():
            for start in range(0, len(view), _PIECE_BYTES):
                yield Source.of(view[start : start + _PIECE_BYTES])


class Reader:
    """Reads consecutive pieces as if they were one file."""

    def __init__(self, content: ContentFolder, names: list[str]) -> None:
        self._content = content
        self._names = names
        self._starts = list(accumulate(map(size_of, names), initial=0))
        self._read_piece = functools.lru_cache(1)(functools.partial(read_piece, content))

    def read(self, start: int, size: int) -> bytearray:
        """Return a range of bytes, or raise `Damaged`."""
        data: bytearray = _new_bytearray(None, size)
        copy = functools.partial(self._copy, memoryview(data), start)
        places = range(bisect_right(self._starts, start) - 1, bisect_left(self._starts, start + size))
        with ThreadPoolExecutor() as threads:
            list(threads.map(copy, places) if size > _PIECE_BYTES else map(copy, places))
        return data

    @accesses.unobserved()
    def _copy(self, target: memoryview, start: int, place: int) -> None:
        """Fill the part of a range that one piece has."""
        offset = self._starts[place] - start
        part = target[max(0, offset) : self._starts[place + 1] - start]
        if len(part) == size_of(self._names[place]):
            read_piece(self._content, self._names[place], into=part)
        else:
            part[:] = memoryview(self._read_piece(self._names[place]))[max(0, -offset) :][: len(part)]
