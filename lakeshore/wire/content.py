"""Splits off the large parts of a value as content, which a plane stores once under a hash-based name.

A name consists of the hexadecimal BLAKE3 digest, a hyphen and the size in bytes. In the packed value, a
`Stored` placeholder replaces each such part.
"""

from __future__ import annotations

import os
import re
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from lakeshore import text
from lakeshore.wire.codecs import CONTENT_MARK, Buffer, Pickled, Stored, marks_in
from lakeshore.wire.large import BYTES, LARGE, Parts, Source

WHOLE: Final = -2
"""The code of a `Stored` whose content is a packed value."""
VIEW: Final = -3
"""The code of a `Stored` whose content is the bytes of a `Buffer`."""
COLUMNS: Final = -4
"""The code of a `Stored` whose content is encoded by `codecs_columns`."""
TRANSPOSED: Final = -5
"""The code of a `Stored` for an array in Fortran order. Its content is the transposed array."""
PICKLED: Final = 26
NAME: Final = re.compile(r"[0-9a-f]{64}-[1-9][0-9]{0,14}")
_PARALLEL_BYTES: Final = 16 * 1024 * 1024
_MOST_THREADS: Final = 8
THREADS: Final = 4
"""How many parts of a large value are hashed or written at a time."""

Opener = Callable[[str], memoryview | None]
"""Returns the named content as writable bytes, or None to leave the `Stored` placeholder in the value."""


@dataclass(frozen=True, slots=True)
class LazyOpener:
    """An `Opener` that leaves the placeholder of each large `Buffer` in the value, and opens the rest."""

    open: Opener

    def __call__(self, name: str) -> memoryview | None:
        """Return the named content."""
        return self.open(name)


def size_of(name: str) -> int:
    """Return the size in bytes that a content name records."""
    return int(name.rpartition("-")[2])


def check_name(name: object) -> str:
    """Return `name` if it is a valid content name, or raise `ValueError`."""
    if not isinstance(name, str) or NAME.fullmatch(name) is None:
        raise ValueError(f"invalid content name {name!r:.100}: expected a BLAKE3 digest, a hyphen and a size")
    return name


def new_hash(size: int = 0) -> Any:
    """Return a hasher for `size` bytes. It has its own threads, as a shared pool would not survive a fork."""
    from blake3 import blake3  # small jobs do not need it

    return blake3(max_threads=1 if size < _PARALLEL_BYTES else min(os.cpu_count() or 1, _MOST_THREADS))


def name_of(source: Source) -> str:
    """Return the content name for these bytes."""
    digest = new_hash(source.size)
    for view in source:
        for start in range(0, view.nbytes, 16 * _PARALLEL_BYTES):  # Ctrl-C is noticed between the calls
            digest.update(view[start : start + 16 * _PARALLEL_BYTES])
    return f"{digest.hexdigest()}-{source.size}"


class Linked(bytes):
    """Packed bytes from a plane that refer to content. `unpack` reads that content with `opener`."""

    opener: Opener

    def __reduce__(self) -> tuple[Any, ...]:
        return bytes, (bytes(self),)


def link(data: bytes, opener: Opener) -> bytes:
    """Wrap packed bytes in `Linked` if they may refer to content."""
    if len(data) > 4 * LARGE or CONTENT_MARK not in data:  # a value that was split is never this large
        return data
    linked = Linked(data)
    linked.opener = opener
    return linked


def shown_size(data: bytes) -> int:
    """Return the size of packed bytes plus the content that they refer to, for display."""
    names = set(re.findall(NAME.pattern.encode() + rb"(?![0-9])", data)) if CONTENT_MARK in data else set()
    return len(data) + sum(size_of(name.decode()) for name in names)


class Part(NamedTuple):
    """The bytes of one piece of content, and the object that they came from."""

    source: Source
    origin: object


class Split:
    """Collects the large parts of the values that are packed with it.

    Each object is hashed only once until `forget` is called, so user code must not run between two values.

    Parameters
    ----------
    is_possible : callable
        Returns whether content can be stored. Called only if there is a large part.

    Attributes
    ----------
    parts : dict
        The parts collected since the last `take`, keyed by content name.
    label : callable
        Returns a user-facing name for the object that a part came from.
    """

    __slots__ = ("_buffers", "_leaves", "is_possible", "label", "parts")

    def __init__(self, is_possible: Callable[[], bool]) -> None:
        self.is_possible = is_possible
        self.parts: dict[str, Part] = {}
        self.label: Callable[[object], str] = _unnamed
        self._leaves: dict[int, tuple[object, Stored, dict[str, Part]]] = {}
        self._buffers: dict[tuple[int, int], tuple[weakref.ref[Any], str]] = {}

    @property
    def size(self) -> int:
        """The total size of `parts` in bytes."""
        return sum(map(size_of, self.parts))

    def take(self) -> dict[str, Part]:
        """Return `parts` and reset it for the next value."""
        parts, self.parts = self.parts, {}
        return parts

    def forget(self) -> None:
        """Clear the cached hashes, because the objects may have been modified in place."""
        self._leaves.clear()
        self._buffers.clear()

    def add(self, source: Source, origin: object) -> str:
        """Add bytes as a part, and return its content name."""
        name = name_of(source)
        self.parts[name] = Part(source, origin)
        return name

    def add_buffer(self, view: memoryview, origin: object = None) -> str:
        """Add a pickle's out-of-band buffer as a part, and return its content name."""
        owner: Any = view.obj
        if not hasattr(owner, "__array_interface__"):
            return self.add(Source.of(view), origin or owner)
        place = owner.__array_interface__["data"][0], view.nbytes
        while hasattr(getattr(owner, "base", None), "__array_interface__"):
            owner = owner.base
        part = Part(Source.of(view), origin or owner)
        known = self._buffers.get(place)
        # A temporary array may reuse the address of an earlier one, so compare the owner too.
        if known is None or known[0]() is not owner:
            known = self._buffers[place] = weakref.ref(owner), name_of(part.source)
        self.parts[known[1]] = part
        return known[1]

    def known(self, value: object) -> Stored | None:
        """Return the placeholder for a value that was already seen or consists of buffers, else None."""
        if (seen := self._leaves.get(id(value))) is not None:
            self.parts |= seen[2]
            return seen[1]
        if type(value) is Buffer and value.view.nbytes >= LARGE and self.is_possible():
            return self._stored(value, VIEW, b"", [self.add_buffer(value.view, value)])
        if type(value) is Pickled and (value.buffers or len(value.data) >= LARGE) and self.is_possible():
            names = [self.add_buffer(view) for view in value.buffers]
            if len(value.data) < LARGE:
                return Stored(PICKLED, value.data, names, value.type, value.text, value.numbers)
            names.insert(0, self.add(Source.of(value.data), value))
            return Stored(PICKLED, b"", names, value.type, value.text, value.numbers)
        return None

    def leaf(self, value: object, code: int, body: bytes | Parts) -> Stored:
        """Add the large body of an ext, or large bytes if `code` is `BYTES`, and return its placeholder."""
        head, source = (body.head, body.raw) if isinstance(body, Parts) else (b"", Source.of(body))
        name = self.add(source, value)
        stored = self._stored(value, code, head, [name])
        self._leaves[id(value)] = value, stored, {name: self.parts[name]}
        return stored

    def raw(self, value: Any) -> Any:
        """Return a placeholder for large bytes, and any other value unchanged."""
        if type(value) is not bytes or len(value) < LARGE or not self.is_possible():
            return value
        return self.known(value) or self.leaf(value, BYTES, value)

    def whole(self, value: object, packed: bytes) -> Stored:
        """Add a whole packed value. Its `ResultOf` dependencies remain visible to `results_in`."""
        return self._stored(value, WHOLE, marks_in(packed), [self.add(Source.of(packed), value)])

    @staticmethod
    def _stored(value: object, code: int, head: bytes, names: list[str]) -> Stored:
        kind = type(value)
        shape = f" {tuple(shape)}" if isinstance(shape := getattr(value, "shape", None), tuple) else ""
        shown = f"<{kind.__name__}{shape}, {text.size(sum(map(size_of, names)))}>"
        return Stored(code, head, names, f"{kind.__module__}.{kind.__qualname__}", shown)


def _unnamed(origin: object) -> str:
    return type(origin).__name__
