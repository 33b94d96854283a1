"""Expresses data as earlier content plus patches, so that changing a few rows stores only those rows.

The earlier content is found by comparing the data with the files of the same size that this machine has. It
is then stored like any other part of the value, so it does not matter whether the store still has it. A patch
is a packed list of ``[offset, bytes]``.
"""

from __future__ import annotations

import contextlib
import functools
import operator
import os
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import msgpack

from lakeshore.base.file_version import modified_at
from lakeshore.errors import DispatchError
from lakeshore.wire.large import LARGE, Source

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
_SAMPLE_BYTES: Final = 32
_LEAST_EQUAL_SAMPLES: Final = 20
_MOST_CANDIDATES: Final = 256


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
                yield bytes(view[offset - start :][:_SAMPLE_BYTES])
        start += len(view)


@functools.lru_cache(maxsize=4 * _MOST_CANDIDATES)
def _file_samples(folder: Path, name: str, size: int) -> list[bytes]:
    samples = []
    with (folder / name).open("rb", buffering=0) as file:
        for offset in _sample_offsets(size):
            file.seek(offset)
            samples.append(file.read(_SAMPLE_BYTES))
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


def apply(patch: memoryview, target: memoryview) -> None:
    """Write a patch into the bytes of its earlier content."""
    for offset, block in msgpack.unpackb(patch):
        target[offset : offset + len(block)] = block
