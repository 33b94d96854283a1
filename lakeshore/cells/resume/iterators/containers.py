"""Save iterators over dicts and directories, whose own pickles are wrong or missing."""

from __future__ import annotations

import collections
import gc
import operator
import os
import pathlib
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Any, Final

from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.cells.resume.obstacles import Obstacle


def _reduce_dict_iterator(iterator: Any, *, view: str, is_reversed: bool) -> Rebuild | None:
    """Reduce an iterator over values or items. Its own pickle would miss later changes to the values."""
    remaining = operator.length_hint(iterator)
    if not remaining:
        return None
    mapping = next((obj for obj in gc.get_referents(iterator) if issubclass(type(obj), dict)), None)
    if mapping is None:  # a `frozendict` cannot change
        return None
    keys = list(dict.keys(mapping))
    if is_reversed:
        keys.reverse()
    return Rebuild(_look_up, (mapping, keys[-remaining:], view))


def _reduce_ordered_iterator(iterator: Any) -> Rebuild | None:
    """Reduce an iterator over an `OrderedDict`. Only what it would yield shows its view and its direction."""
    _, (expected,) = iterator.__reduce__()
    if not expected:
        return None
    ordered = collections.OrderedDict
    mapping = next(obj for obj in gc.get_referents(iterator) if issubclass(type(obj), ordered))
    pairs = list(ordered.items(mapping))
    count = len(expected)
    for rest in (pairs[-count:], pairs[count - 1 :: -1]):
        keys = [key for key, _ in rest]
        values = [value for _, value in rest]
        is_over_keys = _are_same(expected, keys)
        is_over_values = _are_same(expected, values)
        if is_over_keys and is_over_values:
            raise Obstacle("an iterator over an OrderedDict cannot be saved. Iterate over its `items()`")
        if is_over_keys:
            return None
        if is_over_values:
            return Rebuild(_look_up, (mapping, keys, "values"))
        if all(
            type(item) is tuple and _are_same(item, pair) for item, pair in zip(expected, rest, strict=True)
        ):
            return Rebuild(_look_up, (mapping, keys, "items"))
    raise Obstacle("an iterator over an OrderedDict that has changed cannot be saved. Use `list(...)`")


def _are_same(first: Any, second: Any) -> bool:
    return len(first) == len(second) and all(map(operator.is_, first, second))


def _look_up(mapping: dict[Any, Any], keys: list[Any], view: str) -> Iterator[Any]:
    """Return an iterator that reads each value when its turn comes. It consists of built-in types."""
    values = map(partial(dict.__getitem__, mapping), keys)
    return values if view == "values" else zip(keys, values, strict=True)


def _find_entry(path: Any) -> Any:
    """Return a new `os.DirEntry`, which only a listing can create, or a `Path` if the file is gone."""
    directory, _ = os.path.split(path)
    return _listing(directory).get(path) or pathlib.Path(os.fsdecode(path))


@cache
def _listing(directory: Any) -> dict[Any, os.DirEntry[Any]]:
    try:
        with os.scandir(directory) as entries:
            return {entry.path: entry for entry in entries}
    except OSError:
        return {}


def forget_listings() -> None:
    """Free the listings of directories, once all variables are loaded."""
    _listing.cache_clear()


REDUCERS: Final[dict[type, Callable[[Any], Rebuild | None]]] = {
    type(iter({}.values())): partial(_reduce_dict_iterator, view="values", is_reversed=False),
    type(iter({}.items())): partial(_reduce_dict_iterator, view="items", is_reversed=False),
    type(reversed({}.values())): partial(_reduce_dict_iterator, view="values", is_reversed=True),
    type(reversed({}.items())): partial(_reduce_dict_iterator, view="items", is_reversed=True),
    type(iter(collections.OrderedDict())): _reduce_ordered_iterator,
    os.DirEntry: lambda entry: Rebuild(_find_entry, (entry.path,)),
}
"""The reducer of each type."""
