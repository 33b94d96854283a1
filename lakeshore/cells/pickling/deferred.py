"""Buffers of a save whose bytes are only made while they are written, so that no whole copy is needed."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import xxhash

from lakeshore.cells.pickling import passes


@dataclass(eq=False)
class Token:
    """Stands for the same bytes in each save that has it, so that they need not be made again."""


class Deferred(bytearray):
    """An empty buffer in place of the bytes that `make` yields. It loads as an ordinary buffer.

    Attributes
    ----------
    size_bytes : int
        An estimate, until the bytes have been made.
    """

    def __init__(
        self, make: Callable[[], Iterable[Any]], size_bytes: int, token: Token | None = None
    ) -> None:
        self.make = make
        self.size_bytes = size_bytes
        self.token = token


def size_of_part(part: memoryview) -> int:
    """Return the size of a part of a parcel, which may be deferred."""
    return part.obj.size_bytes if type(part.obj) is Deferred else part.nbytes


def token_of(part: memoryview) -> Token | None:
    """Return the token of a part of a parcel, if it has one."""
    return part.obj.token if type(part.obj) is Deferred else None


def chunks_of(part: memoryview) -> Iterator[memoryview]:
    """Yield the bytes of a part of a parcel, which may be deferred."""
    if type(part.obj) is not Deferred:
        yield part
        return
    size_bytes = 0
    for chunk in (memoryview(each) for each in part.obj.make()):
        passes.step(chunk.nbytes)
        size_bytes += chunk.nbytes
        yield chunk
    part.obj.size_bytes = size_bytes


def load_once(load: Callable[[Any], Any], data: Any) -> Any:
    """Return ``load(data)``, which must not be modified. Equal bytes give one object throughout a pass."""
    loaded = (passes.current() or passes.Pass()).loaded
    key = load, xxhash.xxh3_128_digest(data)
    if key not in loaded:
        loaded[key] = load(data)
    return loaded[key]
