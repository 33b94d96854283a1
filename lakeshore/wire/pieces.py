"""Cuts large data into pieces that its other versions are likely to share, and assembles it again.

Data is only cut between its *segments*, such as the columns of a table. An array has none, so it stays one
piece, which a worker can map. A piece may be an earlier piece with patches.
"""

from __future__ import annotations

import bisect
import contextlib
import functools
import io
import math
import operator
import os
import pickle
import struct
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

import msgpack

from lakeshore.base.file_version import modified_at
from lakeshore.errors import DispatchError
from lakeshore.wire.arrow_streams import buffer_offsets
from lakeshore.wire.large import LARGE, Source

Piece = bytes | list[str]
"""A few literal bytes, or the name of a content followed by the names of its patches."""
Recipe = list[Piece]
"""The consecutive pieces of some data."""
LITERAL_BYTES: Final = 1024
"""A piece below this size is a part of the recipe."""
_LEAST_TARGET: Final = LARGE // 4
_USUAL_TARGET: Final = 2 * LARGE
_USUAL_PIECES: Final = 32
_MOST_PIECES: Final = 512
_FRAME_BYTES: Final = 128 * 1024
"""A pickler's own frames are smaller than this, so a write of this size is the data of a single object."""
_ITEM_BYTES: Final = 8 * 1024
"""A packed container is cut between its items if they have at least this average size."""
_SAMPLE_BYTES: Final = 256
EXT32: Final = 0xC9
_EXT32_HEADER_BYTES: Final = 6
_LEAST_BYTES: Final = LARGE // 4
_BLOCK_BYTES: Final = 4096
"""The unit of a change. Applying a patch copies whole pages of memory anyway."""
_CHUNK_BYTES: Final = 64 * _BLOCK_BYTES
_MOST_CHANGED: Final = 0.25
_MOST_CHANGED_BYTES: Final = 256 * LARGE
"""Data that differs by more than this share, or this size, is stored whole. Patches are held in memory."""
_REGIONS: Final = 16
"""Each region has its own patch, so a later version shares those of the regions that it leaves alone."""
_SAMPLES: Final = 32
_PROBE_BYTES: Final = 32
_LEAST_EQUAL_SAMPLES: Final = 20
_MOST_CANDIDATES: Final = 256


class Segmented(bytearray):
    """Bytes that know where their segments start. A pickler can write to it as to a file.

    Attributes
    ----------
    cuts : list of int
        The offsets between the segments.
    origin : object
        The value that the bytes were made from, for messages.
    """

    def __init__(self, origin: object = None) -> None:
        self.cuts: list[int] = []
        self.origin = origin

    def write(self, data: Any) -> None:
        """Append the output of a pickler. The data of each large object becomes a segment."""
        start = len(self)
        self.extend(pickle.PickleBuffer(data).raw())
        if len(self) - start >= _FRAME_BYTES:
            self.cuts += [start, len(self)]


def source_of(buffer: Any, cuts: Iterable[int] = ()) -> Source:
    """Return a buffer with its segments: at `cuts`, at those of its owner, and within Arrow streams."""
    view = memoryview(buffer).cast("B")
    edges = {0, len(view), *cuts, *getattr(view.obj, "cuts", ())}
    for start, end in pairwise(sorted(edges)):
        if end - start >= _FRAME_BYTES:
            with contextlib.suppress(ValueError, IndexError, struct.error):  # it is no Arrow stream
                edges.update([start + offset for offset in buffer_offsets(view[start:end])])
    inside = sorted(edge for edge in edges if 0 <= edge <= len(view))
    if len(inside) <= 2:
        return Source.of(view)
    return joined([Source.of(view[start:end]) for start, end in pairwise(inside)])


def item_offsets(container: Any, packed: bytes) -> list[int]:
    """Return where the items of a packed container start, or nothing if they are too small to matter."""
    if type(container) not in (list, tuple, dict) or len(container) * _ITEM_BYTES > len(packed):
        return []
    reader = msgpack.Unpacker(io.BytesIO(packed), max_buffer_size=len(packed))
    if packed[0] == EXT32:  # a tuple
        reader.read_bytes(_EXT32_HEADER_BYTES)
    count = 2 * reader.read_map_header() if type(container) is dict else reader.read_array_header()
    offsets = []
    for _ in range(count):
        offsets.append(reader.tell())
        reader.skip()
    return offsets


def joined(sources: list[Source]) -> Source:
    """Return consecutive sources as one, of which they are the segments."""
    segments = tuple(each for source in sources for each in source.segments or [source] if each.size)
    size = sum(segment.size for segment in segments)
    return Source(size, lambda: (view for segment in segments for view in segment), segments)


def cut(source: Source) -> list[Source]:
    """Return the pieces of a source: each large segment, and runs of the small ones."""
    if not source.segments:
        return [source]
    # Each piece costs a file and a row for each job, so larger data gets larger pieces.
    wanted = max(_LEAST_TARGET, min(source.size // _USUAL_PIECES, _USUAL_TARGET), source.size // _MOST_PIECES)
    target = 1 << (wanted.bit_length() - 1)  # a power of two, so that it rarely differs between versions
    return list(pieces_of(source.segments, target, _checksum))


def pieces_of(
    segments: Iterable[Source],
    target_bytes: int,
    checksum: Callable[[Source], int],
    limit_bytes: float = math.inf,
) -> Iterator[Source]:
    """Join small segments into pieces of about `target_bytes`. A larger segment is a piece by itself.

    This is content-defined chunking: the `checksum` of a segment decides whether it ends its piece, so adding
    or changing a segment leaves the other pieces alone. A piece also ends once it has `limit_bytes`.
    """
    run: list[Source] = []
    run_bytes = 0
    for segment in segments:
        is_large = segment.size >= target_bytes
        if run and is_large:
            yield joined(run)
            run, run_bytes = [], 0
        run.append(segment)
        run_bytes += segment.size
        if is_large or run_bytes >= limit_bytes or checksum(segment) % target_bytes < segment.size:
            yield joined(run)
            run, run_bytes = [], 0
    if run:
        yield joined(run)


def _checksum(segment: Source) -> int:
    view = next(iter(segment))
    middle = len(view) // 2
    return zlib.crc32(view[middle : middle + _SAMPLE_BYTES], segment.size)


def names_in(recipes: Iterable[Recipe]) -> list[str]:
    """Return the names of all content that recipes need, in order."""
    return [name for recipe in recipes for piece in recipe if isinstance(piece, list) for name in piece]


def is_plain_recipe(recipe: Recipe) -> bool:
    """Return whether a recipe is just one content, which needs no assembly."""
    return len(recipe) == 1 and len(names_in([recipe])) == 1


class Assembled:
    """The data of a recipe. `open_content` must return writable bytes that nothing else uses.

    Attributes
    ----------
    edges : list of int
        The offset of each piece, followed by the total size.
    """

    def __init__(self, recipe: Recipe, open_content: Callable[[str], memoryview]) -> None:
        self._views = [_opened(piece, open_content) for piece in recipe]
        self.edges = [0, *accumulate(map(len, self._views))]

    def read(self, start: int, end: int) -> memoryview:
        """Return a range of the bytes. They are copied only if they span several pieces."""
        first = bisect.bisect_right(self.edges, start) - 1
        views = []
        for index in range(first, bisect.bisect_left(self.edges, end)):
            offset = self.edges[index]
            views.append(self._views[index][max(0, start - offset) : end - offset])
        return views[0] if len(views) == 1 else memoryview(bytearray().join(views))

    def whole(self) -> memoryview:
        """Return all of the bytes."""
        return self.read(0, self.edges[-1])


def _opened(piece: Piece, open_content: Callable[[str], memoryview]) -> memoryview:
    if isinstance(piece, bytes):
        return memoryview(bytearray(piece))
    view = open_content(piece[0])
    for name in piece[1:]:
        apply_patches(open_content(name), view)
    return view


# Expresses data as earlier content plus patches, so that changing a few rows stores only those rows. The
# earlier content is found by comparing the data with the files of the same size that this machine has. It is
# then stored like any other part of the value, so it does not matter whether the store still has it. A patch
# is a packed list of ``[offset, bytes]``.


class Folder(Protocol):
    """The directory in which this machine has the content of a store."""

    path: Path

    def open(self, name: str) -> memoryview:
        """Return the verified bytes of a content."""
        ...


class Patched(NamedTuple):
    """An earlier content, and the patches that turn it into the new data."""

    name: str
    source: Source
    patches: list[bytes]


class Earlier:
    """The content that may be an earlier version of new data. The folder is listed at most once."""

    def __init__(self, folder: Callable[[], Folder]) -> None:
        self._get_folder = folder
        self._recent: dict[str, Patched] = {}
        self._recent_bytes = 0

    @functools.cached_property
    def _folder(self) -> Folder:
        return self._get_folder()

    @functools.cached_property
    def _by_size(self) -> dict[str, set[str]]:
        names = defaultdict(set)
        with contextlib.suppress(FileNotFoundError):
            for name in os.listdir(self._folder.path):  # noqa: PTH208 - a path for each of many files is slow
                names[name.rpartition("-")[2]].add(name)
        return names

    def patched(self, name: str, source: Source) -> Patched | None:
        """Return the data with this name as a patched content, or None if it is better stored whole."""
        if source.size < _LEAST_BYTES:
            return None
        if name in self._recent:  # the jobs of a batch share it
            return self._recent[name]
        with contextlib.suppress(OSError, DispatchError):  # the file is damaged or has just been removed
            candidates = self._by_size[str(source.size)]
            if name in candidates:
                return None
            closest = self._closest(list(candidates), source)
            if closest is not None:
                earlier = self._folder.open(closest)
                patches = _patches(earlier, source)
                if patches is not None:
                    return self._remember(name, Patched(closest, Source.of(earlier), patches))
            candidates.add(name)  # it is stored before the next job of a batch is packed
        return None

    def _remember(self, name: str, patched: Patched) -> Patched:
        self._recent_bytes += sum(map(len, patched.patches))
        if self._recent_bytes > _MOST_CHANGED_BYTES or len(self._recent) >= _MOST_CANDIDATES:
            self._recent = {}
            self._recent_bytes = 0
        self._recent[name] = patched
        return patched

    def _closest(self, names: list[str], source: Source) -> str | None:
        """Return the content that has most samples in common with the data, if it has enough of them."""
        if not names:
            return None
        folder = self._folder.path
        if len(names) > _MOST_CANDIDATES:
            names = sorted(names, key=lambda name: _written_at(folder, name))[-_MOST_CANDIDATES:]
        samples = list(_samples(source))
        scores = {}
        for name in sorted(names):
            with contextlib.suppress(OSError):
                scores[name] = sum(map(operator.eq, samples, _file_samples(folder, name, source.size)))
        best = max(scores, key=scores.__getitem__, default=None)
        return best if best is not None and scores[best] >= _LEAST_EQUAL_SAMPLES else None


@functools.lru_cache(maxsize=16 * _MOST_CANDIDATES)
def _written_at(folder: Path, name: str) -> float:
    return modified_at(folder / name, default=float("inf"))  # a missing one is about to be stored


def _sample_offsets(size: int) -> range:
    step = size // _SAMPLES
    return range(step // 2, step * _SAMPLES, step)


def _samples(source: Source) -> Iterator[bytes]:
    offsets = _sample_offsets(source.size)
    start = 0
    for view in source:
        for offset in offsets:
            if start <= offset < start + len(view):
                yield bytes(view[offset - start :][:_PROBE_BYTES])
        start += len(view)


@functools.lru_cache(maxsize=4 * _MOST_CANDIDATES)
def _file_samples(folder: Path, name: str, size: int) -> list[bytes]:
    samples = []
    with (folder / name).open("rb", buffering=0) as file:
        for offset in _sample_offsets(size):
            file.seek(offset)
            samples.append(file.read(_PROBE_BYTES))
    return samples


def _patches(earlier: memoryview, source: Source) -> list[bytes] | None:
    """Return the patches that turn `earlier` into the data, or None if too much has changed."""
    room = min(source.size * _MOST_CHANGED, _MOST_CHANGED_BYTES)
    region_bytes = max(LARGE, source.size // _REGIONS)
    regions = defaultdict(list)
    for offset, block in _changed_blocks(earlier, source):
        room -= len(block)
        if room < 0:
            return None
        regions[offset // region_bytes].append([offset, block])
    return [msgpack.packb(blocks) for blocks in regions.values()]


def _changed_blocks(earlier: memoryview, source: Source) -> Iterator[tuple[int, bytes]]:
    offset = 0
    for piece in source.pieces(0, _CHUNK_BYTES):
        chunk = bytes(piece)
        before = earlier[offset : offset + len(chunk)]
        if not chunk.startswith(before):  # this is `memcmp`, whereas ``==`` compares views item by item
            for start in range(0, len(chunk), _BLOCK_BYTES):
                if not chunk.startswith(before[start : start + _BLOCK_BYTES], start):
                    yield offset + start, chunk[start : start + _BLOCK_BYTES]
        offset += len(chunk)


def apply_patches(patch: memoryview, target: memoryview) -> None:
    """Write a patch into the bytes of its earlier content."""
    for offset, block in msgpack.unpackb(patch):
        target[offset : offset + len(block)] = block
