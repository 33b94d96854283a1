"""Pickles the long containers and texts in a value separately, so that similar pickles share them.

Objects keep their identity. The outer pickle refers to an object in a container by its index in the memo of
the container's pickle. In the other direction, the container's pickle gets a list of the objects *outside*
it: classes, functions, and whatever was pickled before it. Stored pickles refer to the functions by name.
"""

from __future__ import annotations

import functools
import gc
import io
import pickle
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable
from itertools import compress
from types import FunctionType, ModuleType
from typing import Any, Final

from lakeshore.analysis.primitives import ATOMS, PLAIN_TYPES
from lakeshore.functions import columns
from lakeshore.wire.codecs import LoadsAs, ResultOf
from lakeshore.wire.large import LARGE
from lakeshore.wire.memo import Memo
from lakeshore.wire.pieces import Segmented

_CONTAINERS: Final = frozenset({list, tuple, dict, set, frozenset, defaultdict, OrderedDict, Counter, deque})
_LEAST_ITEMS: Final = 256
_LEAST_CHARACTERS: Final = 2048
_ENCODING: Final = ("utf-8", "surrogatepass")
_ALWAYS_OUTSIDE: Final = (type, FunctionType, ModuleType, ResultOf)
"""Code must be loaded only once, and the plane searches the outer pickle for dependencies."""


class Entangled(Exception):
    """An object outside a container refers back to it, so neither can be loaded first."""


class _Container(pickle.Pickler):
    """The pickle of one long container.

    Attributes
    ----------
    members : dict
        The objects in it whose identity matters, by `id`.
    """

    def __init__(self, root: Any, outer: SeparatingPickler) -> None:
        self.data = Segmented(root)
        self.buffers: list[pickle.PickleBuffer] = []
        self.outside: list[object] = []
        self.members: dict[int, object] = {}
        self.outer: SeparatingPickler | None = outer
        self.dispatch_table = outer.dispatch_table
        super().__init__(self.data, 5, buffer_callback=functools.partial(_is_small, self.buffers))

    @functools.cached_property
    def places(self) -> dict[int, tuple[int, object]]:
        """The memo, which is slow to copy."""
        return self.memo.copy()


def _length_of(root: Any) -> int:
    """Return the length above which a container within this one is pickled separately in its turn."""
    return max(len(root) if type(root) in _CONTAINERS else 0, _LEAST_ITEMS - 1)


def _is_small(large: list[pickle.PickleBuffer], buffer: pickle.PickleBuffer) -> bool:
    if buffer.raw().nbytes < LARGE:
        return True
    large.append(buffer)
    return False


class _MixedContainer(_Container):
    """The pickle of a container that may refer to objects outside, at the cost of a call for each object."""

    def __init__(self, root: Any, outer: SeparatingPickler) -> None:
        super().__init__(root, outer)
        self._length = _length_of(root)
        self._numbers: dict[int, int] = {}

    def reducer_override(self, obj: Any) -> Any:
        assert self.outer is not None
        return self.outer.rules.reducer_override(obj)

    def persistent_id(self, obj: Any) -> int | None:
        kind = type(obj)
        if kind in ATOMS or (key := id(obj)) in self.members:
            return None
        if key in self._numbers:
            return self._numbers[key]
        assert self.outer is not None
        is_longer = kind in _CONTAINERS and len(obj) > self._length  # as the data in a batch of calls is
        if is_longer or issubclass(kind, _ALWAYS_OUTSIDE) or self.outer.has(key):
            self._numbers[key] = len(self.outside)
            self.outside.append(obj)
            return self._numbers[key]
        if kind is not tuple or obj:  # there is only one empty tuple
            self.members[key] = obj
        return None


def _plain_members(root: Any) -> dict[int, object] | None:
    """Return the containers in a value of only `PLAIN_TYPES` whose root is the longest, or else None."""
    if type(root) not in PLAIN_TYPES:
        return None
    members = {id(root): root}
    level = [root]
    while level:
        items = gc.get_referents(*level)
        kinds = set(map(type, items))
        if not kinds <= PLAIN_TYPES:
            return None
        if kinds <= ATOMS:
            break
        inner = list(compress(items, map((kinds - ATOMS).__contains__, map(type, items))))
        if max(map(len, inner)) > _length_of(root):
            return None
        found = dict(zip(map(id, inner), inner, strict=True))
        level = [found[key] for key in found.keys() - members.keys()]
        members |= found
    members.pop(id(()), None)
    return members


class SeparatingPickler(pickle.Pickler):
    """Pickles a value by the `rules` of another pickler, with its long containers and texts as buffers.

    Parameters
    ----------
    memo : Memo or None
        The containers of earlier values. With None, only texts are separated.
    branches : iterable
        Other objects to pickle separately.
    """

    def __init__(
        self,
        file: Any,
        rules: Any,
        buffer_callback: Callable[[Any], object],
        memo: Memo[Any] | None,
        branches: Iterable[object] = (),
    ) -> None:
        self.dispatch_table = rules.dispatch_table
        super().__init__(file, 5, buffer_callback=buffer_callback)
        self.rules = rules
        self._memo = memo
        self._branches = set(map(id, branches))
        self._seen: dict[int, object] = {}
        self._owners: dict[int, _Container] = {}
        self._reduced: set[_Container] = set()
        self._texts: dict[int, tuple[object, LoadsAs]] = {}

    def has(self, key: int) -> bool:
        """Return whether the object with this `id` is in the outer pickle or in one of its containers."""
        return key in self._seen or key in self._owners

    def persistent_id(self, obj: Any) -> object:
        """Return what loads as `obj`, if that is pickled separately; called for each object."""
        kind = type(obj)
        if kind in ATOMS:
            return self._text(obj) if kind in (str, bytes) and len(obj) >= _LEAST_CHARACTERS else None
        key = id(obj)
        if kind is bytearray and len(obj) >= _LEAST_CHARACTERS and key not in self._owners:
            self._seen[key] = obj
            return self._text(obj)
        if key in self._seen:
            return None
        is_long = kind in _CONTAINERS and len(obj) >= _LEAST_ITEMS
        if (is_long or key in self._branches) and key not in self._owners:
            self._separate(obj)
        container = self._owners.get(key)
        if container is None:
            if kind is not tuple or obj:
                self._seen[key] = obj
            return None
        if obj is container.data.origin:
            return LoadsAs(getattr, (container, "root"))
        index, _ = container.places[key]
        return LoadsAs(member, (container, index))

    def _text(self, text: str | bytes | bytearray) -> LoadsAs:
        if id(text) not in self._texts:
            if isinstance(text, str):
                call = LoadsAs(str, (pickle.PickleBuffer(text.encode(*_ENCODING)), *_ENCODING))
            else:
                call = LoadsAs(type(text), (pickle.PickleBuffer(text),))
            self._texts[id(text)] = text, call
        _, call = self._texts[id(text)]
        return call

    def _separate(self, root: Any) -> None:
        if self._memo is None:
            return
        container = self._memo.get(root)
        if container is None or self._overlaps(container.members):
            members = _plain_members(root)
            if members is None or self._overlaps(members):
                container = _MixedContainer(root, self)
            else:
                container = _Container(root, self)
                container.members = members
            container.dump(root)
            container.outer = None  # the memo must not keep the values of this job alive
            self._memo.put(root, container)
        self._owners.update(dict.fromkeys(container.members, container))

    def _overlaps(self, members: dict[int, object]) -> bool:
        return not (
            members.keys().isdisjoint(self._seen.keys()) and members.keys().isdisjoint(self._owners.keys())
        )

    def reducer_override(self, obj: Any) -> Any:
        """Return the reduction of `obj`. The pickler calls this for each object."""
        kind = type(obj)
        if kind is LoadsAs:
            return obj.function, obj.arguments
        if kind is _Container or kind is _MixedContainer:
            if obj in self._reduced:
                raise Entangled
            self._reduced.add(obj)
            buffers = [pickle.PickleBuffer(obj.data), *obj.buffers]
            outside = list(obj.outside)
            self._seen |= {id(buffers): buffers, id(outside): outside}  # however long they are
            return load_container, (buffers, outside)
        if self._memo is not None and columns.has_objects(obj):
            lines = self._memo.get(obj) or columns.lines_of(obj)
            self._memo.put(obj, lines)  # the next job then finds the same lists
            return columns.reduce_objects(obj, lines)
        return self.rules.reducer_override(obj)


class _Loaded(pickle.Unpickler):
    """The unpickler of a container, after it has loaded the `root`."""

    def __init__(self, buffers: list[Any], outside: list[object]) -> None:
        super().__init__(io.BytesIO(buffers[0]), buffers=buffers[1:])
        self._outside = outside
        self.root = self.load()

    def persistent_load(self, number: int) -> object:
        return self._outside[number]

    @functools.cached_property
    def places(self) -> dict[int, Any]:
        return self.memo.copy()


def load_container(buffers: list[Any], outside: list[object]) -> _Loaded:
    """Load a container from its pickle, which is followed by its own buffers."""
    return _Loaded(buffers, outside)


def member(container: _Loaded, index: int) -> object:
    """Return an object within a container."""
    return container.places[index]
