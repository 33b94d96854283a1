"""`Store`: the saves of a kernel in a directory.

The bytes of a parcel are cut into pieces, which are named by their hash, so that saves share what has not
changed. An index lists the pieces, and a head names the index. A save exists once its head does.
"""

from __future__ import annotations

import contextlib
import errno
import os
import zlib
from collections import deque
from collections.abc import Callable, Collection, Iterator
from concurrent import futures
from pathlib import Path
from typing import Any, Final

from lakeshore.cells.parcel import Parcel
from lakeshore.cells.pickling import passes
from lakeshore.kernel.saving.head import SUFFIX, Head, Save, decode, encode, heads
from lakeshore.planes.blobs import FULL, free_bytes, sync
from lakeshore.planes.content.folder import ContentFolder
from lakeshore.tracking import accesses
from lakeshore.wire.content import name_of, size_of
from lakeshore.wire.large import Source
from lakeshore.wire.parcel_records import records_from_stored, records_to_stored
from lakeshore.wire.pieces import joined, source_of

CHECKPOINT: Final = ".checkpoint"
"""The suffix of a head that has the state of a training call, but no variables."""
_PIECE_BYTES: Final = 8 << 20
_RUN_BYTES: Final = 1 << 20
"""The average size of a piece that consists of small parts."""
_SPARE_BYTES: Final = 16 << 20
"""The space that saves leave for the kernel's records and for the user's own files."""
_MOST_WAITING: Final = 3
_POLL_SECONDS: Final = 0.005


class Damaged(Exception):
    """A file of a save is missing, or has other bytes than it was given."""


class Store:
    """Reads and writes saves. A thread waits for the disk, and gets only copies of the kernel's memory."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._content = ContentFolder(folder / "content")
        self._thread = futures.ThreadPoolExecutor(1, "lakeshore-saves")
        self._waiting: deque[futures.Future[None]] = deque()
        self._uncommitted_bytes = 0

    def put(self, parcel: Parcel) -> str:
        """Write the content of a parcel, and return the name of its index."""
        while self._waiting:  # the rest of an abandoned save
            with contextlib.suppress(OSError):
                self.wait()
        if self._uncommitted_bytes > parcel.size:  # below that, this save may continue the abandoned ones
            self._submit(self._prune)
            self.wait()
        names = [self._put(piece) for piece in _pieces_of(parcel)]
        index_name = self._put(Source.of(encode([records_to_stored(parcel.records), names])))
        self.wait()
        return index_name

    def _put(self, piece: Source) -> str:
        passes.step()
        name = name_of(piece)
        if self._content.has(name):
            return name
        self.wait(_MOST_WAITING - 1)
        passes.step(piece.size)
        data = b"".join(piece)
        name = name_of(Source.of(data))  # a thread may have changed the memory
        self._uncommitted_bytes += piece.size
        self._submit(self._write, name, data)
        return name

    def commit(self, save: Save, index_name: str, suffix: str = SUFFIX) -> None:
        """Start to make the result of `put` the newest save. It is durable when `wait` has returned."""
        self._submit(self._write_head, encode([save, index_name]), suffix)

    def wait(self, n_left: int = 0) -> None:
        """Wait for the writes, and raise the first error."""
        while len(self._waiting) > n_left:
            if futures.wait([self._waiting[0]], _POLL_SECONDS).done:
                self._waiting.popleft().result()
            else:
                passes.step()

    def _submit(self, function: Callable[..., None], *arguments: Any) -> None:
        self._waiting.append(self._thread.submit(accesses.unobserved()(function), *arguments))

    def _write(self, name: str, data: bytes) -> None:
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if len(data) + _SPARE_BYTES > free_bytes(self.folder):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._content.fill(name, lambda start: [memoryview(data)[start:]])

    def _write_head(self, data: bytes, suffix: str) -> None:
        serial = 1 + max((int(path.stem) for path in self.folder.glob("[0-9]*.*")), default=0)
        path = self.folder / f"{serial:012}{suffix}"
        draft = self.folder / "draft"
        with draft.open("wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file)
        draft.replace(path)
        sync(self.folder)
        self._prune(checkpoints=[path])

    def make_room(self, error: BaseException) -> None:
        """If an error says that the disk is full, delete all but the newest save."""
        if isinstance(error, OSError) and error.errno in FULL:
            self._submit(self._prune, 1)

    def _prune(self, n_saves: int = 2, checkpoints: Collection[Path] | None = None) -> None:
        """Delete all but the newest saves, and all but these checkpoints."""
        self._uncommitted_bytes = 0
        kept = list(heads(self.folder))[:n_saves]
        kept += [
            each for each in heads(self.folder, CHECKPOINT) if not checkpoints or each.path in checkpoints
        ]
        with contextlib.suppress(OSError):  # the next save tries again
            needed = {head.index_name for head in kept}
            for head in kept:
                with contextlib.suppress(Damaged):
                    _, names = decode(self._read(head.index_name))
                    needed.update(names)
            for path in set(self.folder.glob("[0-9]*.*")) - {head.path for head in kept}:
                path.unlink()
            for name in self._content.names().keys() - needed:
                self._content.set_aside(name)
            self._content.empty_trash()

    def _read(self, name: str) -> bytes:
        with contextlib.suppress(FileNotFoundError):
            data = b"".join(self._content.source(name))
            if name_of(Source.of(data)) == name:
                return data
        self._content.is_sound(name)  # it marks the file, so that the next save replaces it
        raise Damaged("a file of the save is damaged")

    def read(self, head: Head) -> tuple[Parcel, list[str]]:
        """Return the parcel of a save, and the names of its damaged values, which fail to load.

        The bytes are copied. A mapping would break if a network file system deleted an outdated piece.
        """
        records, names = decode(self._read(head.index_name))
        parcel = Parcel(records_from_stored(records))
        pieces = iter(names)
        rest = memoryview(b"")
        is_sound = True
        damaged = {}
        for record in parcel.records:
            first = len(parcel.parts)
            for size in record.sizes:
                parcel.parts.append(bytearray(size))
                empty = memoryview(parcel.parts[-1])
                while empty:
                    if not rest:
                        rest, is_sound = self._read_or_zeros(next(pieces))
                    if not is_sound:
                        damaged[record.name] = first
                    n_bytes = min(len(rest), len(empty))
                    empty[:n_bytes] = rest[:n_bytes]
                    empty = empty[n_bytes:]
                    rest = rest[n_bytes:]
        for first in damaged.values():
            parcel.parts[first] = b""
        return parcel, list(damaged)

    def _read_or_zeros(self, name: str) -> tuple[memoryview, bool]:
        try:
            return memoryview(self._read(name)), True
        except Damaged:
            return memoryview(bytes(size_of(name))), False


def _pieces_of(parcel: Parcel) -> Iterator[Source]:
    """Cut as `lakeshore.wire.pieces.cut` does, but also within arrays, so that no step takes long."""
    run: list[Source] = []
    run_bytes = 0
    for view in _segments_of(parcel):
        is_last = zlib.crc32(view[:4096], len(view)) % _RUN_BYTES < len(view)
        if run and (len(view) >= _RUN_BYTES or run_bytes >= _PIECE_BYTES):
            yield joined(run)
            run, run_bytes = [], 0
        run.append(Source.of(view))
        run_bytes += len(view)
        if is_last:
            yield joined(run)
            run, run_bytes = [], 0
    if run:
        yield joined(run)


def _segments_of(parcel: Parcel) -> Iterator[memoryview]:
    for part in parcel.parts:
        passes.step()
        for view in source_of(part) if part.nbytes else ():
            for start in range(0, len(view), _PIECE_BYTES):
                yield view[start : start + _PIECE_BYTES]
