"""Cut a parcel into pieces, so that a change to one value leaves the pieces of the others alone."""

from __future__ import annotations

import ctypes
import functools
import sysconfig
import zlib
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import accumulate, chain, groupby
from typing import Any, Final

from blake3 import blake3

from lakeshore.cells.parcel import Parcel
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.deferred import Deferred, chunks_of, size_of_part, token_of
from lakeshore.kernel.saving.index import Index, read_piece
from lakeshore.planes.content.folder import ContentFolder
from lakeshore.tracking import accesses
from lakeshore.wire.content import size_of
from lakeshore.wire.large import Source
from lakeshore.wire.pieces import pieces_of, source_of

_PIECE_BYTES: Final = 8 << 20
_RUN_BYTES: Final = 1 << 20
"""The average size of a piece that consists of small parts."""
_SMALL_BYTES: Final = 32 << 10
"""Smaller values share pieces of about this size. Any other value has its own."""
_new_bytearray: Final = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_char_p, ctypes.c_ssize_t)(
    ("PyByteArray_FromStringAndSize", ctypes.pythonapi)
)
"""`bytearray` without filling the memory with zeros, which would double the time to load a save."""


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
