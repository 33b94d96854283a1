"""Restore the weak links between objects, such as that from a table's column to the table.

A link must not make a parcel larger, so it travels only if the parcel has both of its ends anyway. It is
written after both, as calls that refer to them.
"""

from __future__ import annotations

import pickle
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, KeysView
from itertools import groupby
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations.features import Feature
from lakeshore.cells.pickling.reductions import Call
from lakeshore.cells.pickling.table import Table
from lakeshore.wire.parcel_records import Kind

CURRENT_LINKS: Final = Kind.CELL.name_for("links")
"""The name of `CurrentLinks` in a parcel."""


class Link(NamedTuple):
    """Two objects, and the calls that link them. If the link `is_mutual`, using `owner` can change `part`."""

    part: object
    owner: object
    calls: tuple[Call, ...]
    is_mutual: bool


class Linking(NamedTuple):
    """How the instances of a class are linked.

    Attributes
    ----------
    links : callable
        Returns the links that an instance knows.
    unlink : callable
        Returns the calls that make its copy in another process forget them. It also receives whether this
        process is a job's, which may know fewer links than the other.
    preserve : callable
        Receives an instance before a job's updates, and returns what gives it its links back afterward.
    """

    links: Callable[[Any], list[Link]]
    unlink: Callable[[Any, bool], list[Call]]
    preserve: Callable[[Any], Callable[[], None]]


LINKING: Final = Feature[Linking]("pickling")
"""The classes whose instances have links."""


def _linkable(objects: Iterable[object]) -> list[tuple[Any, Linking]]:
    candidates = list(objects)
    # There may be millions, mostly in long runs of one class, which may be unhashable.
    if not any(LINKING.for_class(kind) for kind, _ in groupby(candidates, type)):
        return []
    return [(obj, linking) for obj in candidates if (linking := LINKING.for_class(type(obj)))]


def links_of(objects: Iterable[object]) -> list[Link]:
    """Return the links of some objects. A link appears twice if both of its ends know it."""
    return [link for obj, linking in _linkable(objects) for link in linking.links(obj)]


def preserving(objects: Iterable[object]) -> list[Callable[[], None]]:
    """Return the functions to call once these objects have been updated."""
    return [linking.preserve(obj) for obj, linking in _linkable(objects)]


class NewLinks:
    """The links of the objects that one parcel adds to a table."""

    def __init__(self, numbers: Container[int]) -> None:
        self._numbers = numbers
        self._waiting: dict[int, list[Link]] = defaultdict(list)  # by the `id` of the absent end

    def append(self, pickler: pickle.Pickler, written: dict[int, Any]) -> None:
        """Write the links that are complete once a pickler has `written` these objects, by `id`."""
        complete = [link for key in _common(self._waiting.keys(), written) for link in self._waiting.pop(key)]
        for link in links_of(written.values()):
            ends = {id(link.part), id(link.owner)}
            absent = [key for key in ends if key not in written and key not in self._numbers]
            if absent:
                self._waiting[absent[0]].append(link)
            else:
                complete.append(link)
        if complete:
            # This is the form of a pickle of `set_order`, which all releases load after the value.
            pickler.dump((_calls_of(complete), {}))


def _common(keys: KeysView[int], written: dict[int, Any]) -> list[int]:
    """Return the keys that were written, in the order of the pickle."""
    return [] if keys.isdisjoint(written.keys()) else [key for key in written if key in keys]


def _calls_of(links: list[Link]) -> list[Call]:
    distinct = {id(link.part): link for link in links}
    return [call for link in distinct.values() for call in link.calls]


class CurrentLinks:
    """Loading its pickle gives the objects of a table the links that they had when it was pickled.

    A change of a link is no change of an object, since merely reading a table can make one.
    """

    def __init__(self, table: Table, *, is_result: bool) -> None:
        self._table = table
        self._is_result = is_result

    def calls(self) -> list[Call]:
        """Return the calls that replace the links in the other process."""
        table = self._table
        numbers = table.numbers
        candidates = _linkable(map(table.objects.__getitem__, table.without_parts()))
        found = [(obj, linking) for obj, linking in candidates if id(obj) in numbers]
        links = links_of(obj for obj, _ in found)
        complete = [link for link in links if id(link.part) in numbers and id(link.owner) in numbers]
        unlinking = [call for obj, linking in found for call in linking.unlink(obj, self._is_result)]
        return unlinking + _calls_of(complete)

    def __reduce__(self) -> tuple[Any, ...]:
        return len, (self.calls(),)
