"""Tell in bounded time which objects a statement has changed in place, and which variables hold them.

A `Survey` cannot tell this, because it follows what a pickle would contain. An outline follows shared memory:
it includes the base of a view and the target of a weak reference, but not the caches of a table.
"""

from __future__ import annotations

import contextlib
import gc
import math
import pickle
import random  # noqa: TID251 - only its class is used
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from itertools import islice
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, Final

from blake3 import blake3

from lakeshore.analysis import parts
from lakeshore.analysis.search import Search
from lakeshore.base import panics
from lakeshore.cell_jobs.reuse.derivations import may_share
from lakeshore.cell_jobs.reuse.survey import home_of

_MOST_OBJECTS: Final = 1500
_MOST_ITEMS: Final = 64
_MOST_BYTES: Final = 32_000_000
_CONSTANT: Final = (tuple, frozenset, ModuleType, FunctionType, BuiltinFunctionType, PurePath, type)
_OF_IPYTHON: Final = frozenset({"In", "Out", "exit", "quit", "get_ipython"})


@dataclass(slots=True)
class Outline:
    """The nearest mutable objects of a value. It keeps none of them alive.

    Attributes
    ----------
    marks : dict
        A hash of the state of each object, by its `id` or by the address of its data.
    kinds : set of int
        The `id` of the class of each object.
    is_cut : bool
        Whether the value has too many objects to see all its levels.
    is_partial : bool
        Whether it has mutable objects that were not seen, for that reason or in a long container.
    has_hidden_parts : bool
        See `parts.Contents`.
    is_data : bool
        Whether the value itself is an array or a table, of which only a sample was seen.
    """

    root: int
    marks: dict[int, int] = field(default_factory=dict)
    kinds: set[int] = field(default_factory=set, compare=False)
    is_cut: bool = False
    is_partial: bool = False
    has_hidden_parts: bool = False
    is_data: bool = False


def outline_of(value: object) -> Outline:
    """Examine a value without running any code of the user's."""

    def within(definition: Any) -> list[Any]:
        is_entered = definition is value or type(definition) is FunctionType
        return parts.held_by(definition) if is_entered and home_of(definition) == "__main__" else []

    outline = Outline(id(value))
    if issubclass(type(value), type):
        outline.marks[id(value)] = _hash(within(value))
    search = Search(_MOST_OBJECTS, most_items=_MOST_ITEMS, code=within, skips=_is_skipped, follows_links=True)
    n_objects = 0
    for kind, objects in search.by_class([value]):
        n_objects += len(objects)
        outline.kinds.add(id(kind))
        contents = parts.CONTENTS.for_class(kind)
        if contents and contents.sample:
            outline.is_data |= objects[0] is value
            for obj in objects[:_MOST_ITEMS]:
                _add_data(outline, contents, obj)
            outline.marks.update(dict.fromkeys(map(id, objects[_MOST_ITEMS:]), 0))
        elif not issubclass(kind, _CONSTANT) and not _is_skipped(kind):
            _add_objects(outline, kind, objects)
    outline.is_cut = not search.is_complete and n_objects > _MOST_OBJECTS // 2
    outline.is_partial = not search.is_complete and len(outline.marks) >= _MOST_ITEMS
    return outline


def checksum_of(data: Any) -> bytes | None:
    """Return a digest of all items of an array, or None if that would delay a plain statement."""
    # Only an array that is one block of memory can be read without a copy.
    with contextlib.suppress(TypeError, ValueError, BufferError), memoryview(data) as view:
        if view.nbytes <= _MOST_BYTES:
            return blake3(pickle.PickleBuffer(view).raw()).digest()
    return None


def _add_data(outline: Outline, contents: parts.Contents, obj: object) -> None:
    outline.marks[id(obj)] = 0
    # it is sparse or lazy, and each library has its own error
    with contextlib.suppress(Exception), panics.AsErrors():
        outline.marks[id(obj)] = hash(contents.sample and contents.sample(obj))
        outline.has_hidden_parts |= bool(contents.has_hidden_parts and contents.has_hidden_parts(obj))
        if contents.address and (address := contents.address(obj)):
            outline.marks[address] = 0


def _add_objects(outline: Outline, kind: type, objects: list[Any]) -> None:
    base = parts.container_base(kind)
    for obj in objects:
        if base is not None:
            length = base.__len__(obj)
            items = dict.values(obj) if base is dict else base.__iter__(obj)
            if base is list:
                items = list.__getitem__(obj, slice(None, None, math.ceil((length + 1) / _MOST_ITEMS)))
            outline.marks[id(obj)] = length and length + _hash(islice(items, 4 * _MOST_ITEMS))
        elif kind is random.Random:
            outline.marks[id(obj)] = hash(obj.getstate())
        elif parts.instance_dict(obj):  # from now on, the search finds the attributes in this dict
            outline.marks[id(obj)] = _hash(parts.instance_dict(obj).values())
        elif gc.is_tracked(obj) or id(obj) == outline.root:  # the others are constants, such as a data type
            outline.marks[id(obj)] = _hash(gc.get_referents(obj))


def _hash(items: Iterable[Any]) -> int:
    return hash(tuple(item if type(item) in (int, float, str, bool) else id(item) for item in items))


def _is_skipped(kind: type) -> bool:
    contents = parts.CONTENTS.for_class(kind)
    if contents and contents.sample:
        return contents.owner is None  # a table has caches, which change when it is read
    is_constant = issubclass(kind, (PurePath, BuiltinFunctionType)) or type(kind).__module__ == "enum"
    return is_constant or parts.is_of_the_process(kind, "threading.", "ipywidgets.", "lakeshore.", "typing.")


class Outlines:
    """The latest outline of each variable."""

    def __init__(self, shell: Any) -> None:
        self._shell = shell
        self._outlines: dict[str, Outline] = {}
        self._links: dict[str, set[str]] = {}  # the variables that may share objects which were not seen

    def mutable(self, names: Iterable[str]) -> set[str]:
        """Return those of some variables that can be changed in place."""
        values = self._shell.user_ns
        hidden = self._shell.user_ns_hidden
        own = (name for name in names if name in values and name not in hidden and name not in _OF_IPYTHON)
        return {name for name in own if may_share(values[name])}

    def of(self, name: str) -> Outline:
        """Return the latest outline of a variable, and take one if there is none."""
        value = self._shell.user_ns[name]
        if name not in self._outlines or self._outlines[name].root != id(value):
            self._outlines[name] = outline_of(value)
        return self._outlines[name]

    def forget(self, names: Iterable[str]) -> None:
        """Drop the outlines of variables that have other values now."""
        for name in names:
            self._outlines.pop(name, None)

    def link(self, results: set[str], inputs: set[str], replaced: set[str]) -> None:
        """Record which results of a statement may have got unseen objects from its inputs."""
        found = {}
        for name in results:
            outline = self.of(name)
            others = inputs - {name}
            if not outline.has_hidden_parts:
                # An input that is visibly within the result needs no link, unlike a slice of a long list.
                parted = (other for other in others - replaced if self.of(other).is_partial)
                others = {other for other in parted if self.of(other).root not in outline.marks}
            # A result inherits the links of the inputs that it contains.
            relatives = inputs if outline.has_hidden_parts else inputs & (self.sharing([name]) | {name})
            found[name] = others.union(*(self._links.get(other, ()) for other in relatives))
        for name in replaced:
            self._links.pop(name, None)
        for others in self._links.values():
            others -= replaced - inputs
        for name, others in found.items():
            self._links.setdefault(name, set()).update(others - {name})

    def linked(self, names: Collection[str]) -> set[str]:
        """Return the variables that may have unseen objects in common with any of these."""
        sources = set[str]().union(*(self._links.get(name, ()) for name in names))
        return self.mutable(
            sources | {name for name, others in self._links.items() if not others.isdisjoint(names)}
        )

    def has_changed(self, name: str) -> bool:
        """Take a new outline of a variable, and return whether it differs."""
        before = self._outlines.pop(name, None)
        return before is None or before != self.of(name)

    def sharing(self, names: Collection[str]) -> set[str]:
        """Return the variables that are known to have an object in common with any of these."""
        ids = {key for name in names if name in self._outlines for key in self._outlines[name].marks}
        if not ids:
            return set()
        return self.mutable(
            name for name, each in self._outlines.items() if not each.marks.keys().isdisjoint(ids)
        )

    def changed_with(self, name: str, *, is_seen: bool) -> set[str]:
        """Return the other variables that a change of one affects. It `is_seen` if its outline shows it."""
        changed = self.of(name)
        # The results of jobs have no outline yet, so nothing can show that they are unchanged.
        new = self.mutable(self._shell.user_ns.keys() - self._outlines.keys())
        for other in new:
            self.of(other)
        sharing = self.sharing([name]) - {name}
        linked = self.linked([name])
        found = {other for other in sharing | linked if self.has_changed(other)}
        found |= {other for other in linked if self.of(other).is_partial}
        # It is not known which part has changed, so any view or holder may have that part.
        if changed.is_data or not is_seen:
            return sharing | found
        unseen = {other for other in sharing if changed.root in self.of(other).marks or self.of(other).is_cut}
        return found | unseen | (sharing & new)
