"""Splits off the large parts of a value as content, which a plane stores once under a hash-based name.

A name consists of the hexadecimal BLAKE3 digest, a hyphen and the size in bytes. In the packed value, a
`Stored` placeholder replaces each such part.
"""

from __future__ import annotations

import operator
import os
import re
import sys
import weakref
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final, Generic, NamedTuple, TypeVar

from lakeshore.base import text
from lakeshore.wire import pieces
from lakeshore.wire.codecs import CONTENT_MARK, Buffer, Pickled, Stored, marks_in, plain_packb
from lakeshore.wire.large import BYTES, LARGE, Parts, Source
from lakeshore.wire.pieces import Earlier, Folder, Piece, Recipe

WHOLE: Final = -2
"""The code of a `Stored` whose content is a packed value."""
VIEW: Final = -3
"""The code of a `Stored` whose content is the bytes of a `Buffer`."""
COLUMNS: Final = -4
"""The code of a `Stored` whose content is encoded by `registry.column_codec`."""
TRANSPOSED: Final = -5
"""The code of a `Stored` for an array in Fortran order. Its content is the transposed array."""
ASSEMBLED: Final = -6
"""The code of a `Stored` whose head is packed [code, head, recipes], with a recipe in place of each name."""
PICKLED: Final = 26
NAME: Final = re.compile(r"[0-9a-f]{64}-[1-9][0-9]{0,14}")
_PARALLEL_BYTES: Final = 16 * 1024 * 1024
_MOST_THREADS: Final = 8
THREADS: Final = 4
"""How many parts of a large value are hashed or written at a time."""
Opener = Callable[[str], memoryview | None]
"""Returns the named content as writable bytes, or None to leave the `Stored` placeholder in the value."""
T = TypeVar("T")
_UNCHANGING: Final = frozenset({type(None), bool, int, float, str, bytes})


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

    if size < _PARALLEL_BYTES or _has_address_limit():
        return blake3(max_threads=1)
    return blake3(max_threads=min(os.cpu_count() or 1, _MOST_THREADS))


def _has_address_limit() -> bool:
    """Return whether ``ulimit -v`` or ``-d`` may leave no room for threads, which makes blake3 panic."""
    if sys.platform != "linux":  # other systems do not enforce these limits
        return False
    import resource

    limits = resource.RLIMIT_AS, resource.RLIMIT_DATA
    return any(resource.getrlimit(limit)[0] != resource.RLIM_INFINITY for limit in limits)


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


class Label(str):
    """The origin of a `Part` that comes from files. It is what a progress bar calls them."""

    __slots__ = ()


class Part(NamedTuple):
    """The bytes of one piece of content, and the object that they came from."""

    source: Source
    origin: object


class _Known(NamedTuple):
    """The placeholder of a value, and all the parts that it needs."""

    stored: Stored
    parts: dict[str, Part]


class _Hashed(NamedTuple):
    """The owner of a buffer, and the content names of the buffer's pieces."""

    owner: weakref.ref[Any]
    names: list[str]


class Split:
    """Collects the large parts of the values that are packed with it.

    Each object is hashed only once until `forget` is called, so user code must not run between two values.

    Parameters
    ----------
    is_possible : callable
        Returns whether content can be stored. Called only if there is a large part.
    folder : callable, optional
        Returns where this machine has the store's content. If it is given, parts are stored as `pieces`.

    Attributes
    ----------
    parts : dict
        The parts collected since the last `take`, keyed by content name.
    label : callable
        Returns a user-facing name for the object that a part came from.
    has_containers : bool
        Whether a container was stored whole, so that the next value is worth searching for it.
    trials : set
        The modules of each pickle that was loaded as a trial.
    """

    def __init__(self, is_possible: Callable[[], bool], folder: Callable[[], Folder] | None = None) -> None:
        self.is_possible = is_possible
        self.parts: dict[str, Part] = {}
        self.label: Callable[[object], str] = _unnamed
        self.has_containers = False
        self.trials: set[frozenset[str]] = set()
        self._earlier = None if folder is None else Earlier(folder)
        self._known: Memo[_Known] = Memo()
        self._buffers: dict[tuple[int, ...], _Hashed] = {}

    @property
    def size(self) -> int:
        """The total size of the parts `of_values` in bytes."""
        return sum(map(size_of, self.of_values()))

    def of_values(self) -> list[str]:
        """Return the names of `parts`, except those of the files for a host, which have their own limits."""
        return [name for name, part in self.parts.items() if type(part.origin) is not Label]

    def take(self) -> dict[str, Part]:
        """Return `parts` and reset it for the next value."""
        parts, self.parts = self.parts, {}
        return parts

    def forget(self) -> None:
        """Clear the cached hashes, because the objects may have been modified in place."""
        self._known.expire()
        self._buffers.clear()

    def add(self, source: Source, origin: object) -> str:
        """Add bytes as a part, and return its content name."""
        name = name_of(source)
        self.parts[name] = Part(source, origin)
        return name

    def add_pieces(self, source: Source, origin: object, names: list[str] | None = None) -> Recipe:
        """Add bytes as parts, and return their recipe. `names` caches the names of the pieces."""
        sources = [source] if self._earlier is None else pieces.cut(source)
        if names is None:
            names = []
        if not names:
            names += map(name_of, sources)
        if len(sources) == 1:
            return [self._add_piece(names[0], source, origin)]
        return [
            b"".join(piece) if piece.size < pieces.LITERAL_BYTES else self._add_piece(name, piece, origin)
            for name, piece in zip(names, sources, strict=True)
        ]

    def _add_piece(self, name: str, source: Source, origin: object) -> Piece:
        patched = None if self._earlier is None else self._earlier.patched(name, source)
        if patched is None:
            self.parts[name] = Part(source, origin)
            return [name]
        self.parts[patched.name] = Part(patched.source, origin)
        return [patched.name, *(self.add(Source.of(patch), origin) for patch in patched.patches)]

    def add_buffer(self, view: memoryview, origin: object = None) -> Recipe:
        """Add a pickle's out-of-band buffer as parts, and return their recipe."""
        source = pieces.source_of(view)
        owner: Any = view.obj
        if type(owner) is pieces.Segmented and len(owner) == view.nbytes:
            place = id(owner), view.nbytes
            origin = origin or owner.origin
        elif hasattr(owner, "__array_interface__"):
            place = owner.__array_interface__["data"][0], view.nbytes
            while hasattr(getattr(owner, "base", None), "__array_interface__"):
                owner = owner.base
        else:
            return self.add_pieces(source, origin or owner)
        key = (*place, *(segment.size for segment in source.segments))
        known = self._buffers.get(key)
        # A temporary array may reuse the address of an earlier one, so compare the owner too.
        if known is None or known.owner() is not owner:
            known = self._buffers[key] = _Hashed(weakref.ref(owner), [])
        return self.add_pieces(source, owner if origin is None else origin, known.names)

    def known(self, value: object) -> Stored | None:
        """Return the placeholder for a value that was already seen or consists of buffers, else None."""
        if (seen := self._known.get(value)) is not None:
            self.parts |= seen.parts
            return seen.stored
        if type(value) is Buffer and value.view.nbytes >= LARGE and self.is_possible():
            return _stored(value, VIEW, b"", [self.add_buffer(value.view, value)])
        if type(value) is Pickled and (value.buffers or len(value.data) >= LARGE) and self.is_possible():
            recipes = [self.add_buffer(view) for view in value.buffers]
            head = value.data
            if len(value.data) >= LARGE:
                recipes.insert(0, self.add_pieces(Source.of(value.data), value))
                head = b""
            stored = _stored(value, PICKLED, head, recipes)
            return replace(stored, type=value.type, text=value.text, numbers=value.numbers)
        return None

    def leaf(self, value: object, code: int, body: bytes | Parts) -> Stored:
        """Add the large body of an ext, or large bytes if `code` is `BYTES`, and return its placeholder."""
        head, source = (body.head, body.raw) if isinstance(body, Parts) else (b"", pieces.source_of(body))
        stored = _stored(value, code, head, [self.add_pieces(source, value)])
        self._known.put(value, _Known(stored, {name: self.parts[name] for name in stored.names}))
        return stored

    def raw(self, value: Any) -> Any:
        """Return a placeholder for large bytes, and any other value unchanged."""
        if type(value) is not bytes or len(value) < LARGE or not self.is_possible():
            return value
        return self.known(value) or self.leaf(value, BYTES, value)

    def whole(self, value: object, packed: bytes) -> Stored:
        """Add a whole packed value. Its `ResultOf` dependencies remain visible to `results_in`.

        `parts` must hold just the parts that the packed value refers to.
        """
        source = pieces.source_of(packed, pieces.item_offsets(value, packed))
        marks = marks_in(packed)
        stored = _stored(value, WHOLE, marks, [self.add_pieces(source, value)])
        if not marks:  # a later job of the batch may refer to a newer job of the same call
            self._known.put(value, _Known(stored, dict(self.parts)))
            self.has_containers = True
        return stored


def _stored(value: object, code: int, head: bytes, recipes: list[Recipe]) -> Stored:
    names = pieces.names_in(recipes)
    kind = type(value)
    shape = f" {tuple(shape)}" if isinstance(shape := getattr(value, "shape", None), tuple) else ""
    shown = f"<{kind.__name__}{shape}, {text.size(sum(map(size_of, names)))}>"
    if not all(map(pieces.is_plain_recipe, recipes)):
        head = plain_packb([code, head, recipes])
        code = ASSEMBLED
    return Stored(code, head, names, f"{kind.__module__}.{kind.__qualname__}", shown)


def _unnamed(origin: object) -> str:
    return origin if type(origin) is Label else type(origin).__name__


@dataclass(slots=True)
class _Entry(Generic[T]):
    """`items` is a copy of a list from before user code last ran. `is_current` says that it is equal."""

    value: Any
    result: T
    items: list[Any] | None = None
    is_current: bool = True


class Memo(Generic[T]):
    """Results by the identity of objects, which it keeps alive."""

    __slots__ = ("_entries",)

    def __init__(self) -> None:
        self._entries: dict[int, _Entry[T]] = {}

    def get(self, value: Any) -> T | None:
        """Return the result for an object, or None if there is none or the object may have changed."""
        entry = self._entries.get(id(value))
        if entry is None:
            return None
        if not entry.is_current:
            assert entry.items is not None
            entry.is_current = len(value) == len(entry.items) and all(map(operator.is_, value, entry.items))
        return entry.result if entry.is_current else None

    def put(self, value: object, result: T) -> None:
        """Remember the result for an object."""
        self._entries[id(value)] = _Entry(value, result)

    def expire(self) -> None:
        """Prepare for user code to run. Only lists of plain values are kept, as their changes are visible."""
        for key, entry in list(self._entries.items()):
            is_new_list = entry.items is None and type(entry.value) is list
            if is_new_list and _UNCHANGING.issuperset(map(type, entry.value)):
                entry.items = entry.value.copy()
            if entry.items is None or not entry.is_current:  # the latter was not used by the last job
                del self._entries[key]
            entry.is_current = False
