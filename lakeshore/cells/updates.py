"""Update an object in place to match its copy in another process.

`lakeshore.cells.pickling.states` decides which update an object needs.
"""

from __future__ import annotations

import collections
import contextlib
import operator
from itertools import repeat
from types import MemberDescriptorType
from typing import Any, Final

from lakeshore.analysis.primitives import ATOMS
from lakeshore.cells import arrays, rebuild
from lakeshore.cells.opened import writers
from lakeshore.cells.pickling.picklers import can_pickle
from lakeshore.cells.pickling.reducers import MODELS
from lakeshore.cells.pickling.reductions import Call
from lakeshore.cells.pickling.table import Table
from lakeshore.functions import registries
from lakeshore.functions.finalizers import disarm

Update = tuple[Any, ...]
"""``(function, target, *arguments)``. Stored pickles have it as a plain tuple."""
CONTAINERS = (collections.OrderedDict, dict, list, set, collections.deque, bytearray)
"""The built-in types that hold items, the most specific first."""
MANY_UPDATES: Final = 1000


def target_of(update: Update) -> Any:
    """Return the object that an update changes."""
    return update[1]


def in_columns(updates: list[Update]) -> object:
    """Return a value that loads as this list. Apart from their targets, many updates can form a bulk."""
    if len(updates) < MANY_UPDATES or len(set(map(len, updates))) > 1:
        return updates
    functions, targets, *arguments = zip(*updates, strict=True)
    distinct = tuple(dict.fromkeys(functions))
    indexes = list(map(distinct.index, functions))
    of_functions = Call(map, (operator.getitem, Call(repeat, (distinct,)), indexes))
    return Call(list, (Call(zip, (of_functions, list(targets), *map(list, arguments))),))


def set_items(target: Any, items: Any) -> None:
    """Replace the items of a container, bypassing any methods that a subclass overrides."""
    if type(target) is dict:
        target.clear()
        target.update(items)
        return
    base: Any = next(kind for kind in CONTAINERS if isinstance(target, kind))
    if base is bytearray:
        target[:] = items  # it cannot be cleared while there is a view of it
        return
    base.clear(target)
    if isinstance(target, dict):
        for key, value in items:
            base.__setitem__(target, key, value)
    elif base is set:
        base.update(target, items)
    else:
        base.extend(target, items)


def set_array(target: Any, new: Any) -> None:
    """Update an array. Pickles refer to this name."""
    arrays.copy_into(target, new)


def set_vars(target: object, attributes: dict[str, Any]) -> None:
    """Replace the ``__dict__`` of an object by these attributes."""
    rebuild.set_dict(target, dict(attributes))  # they may be the very dict that is cleared


def set_names(target: object, changed: dict[str, Any], deleted: list[str]) -> None:
    """Set and delete attributes of a class or a module."""
    for name, value in changed.items():
        setattr(target, name, value)
    for name in deleted:
        if name in vars(target):
            delattr(target, name)


def set_registered(
    target: type, changed: dict[str, Any], deleted: list[str], entries: dict[str, registries.Entry]
) -> None:
    """Update a class that has been registered with a library."""
    set_names(target, changed, deleted)
    registries.register(target, entries)


def set_state(target: Any, state: Any, items: list[Any] | None, is_blank: bool) -> None:
    """Give an object the state and the items of a pickle.

    Parameters
    ----------
    is_blank : bool
        Whether unpickling starts from an object without attributes. If so, attributes that are not in `state`
        are removed, since they may be caches of the old state. Those that cannot be pickled are kept.
    """
    restore = getattr(type(target), "__setstate__", None)
    before = dict(getattr(target, "__dict__", ()))
    if type(state) is dict:  # it may be the very dict that is cleared
        state = dict(state)
    if before and (is_blank or restore is None):
        vars(target).clear()
    try:
        if items is not None:
            set_items(target, items)
        if restore is None:
            _set_plain_state(target, state)
        elif state is not None:
            restore(target, state)
    except BaseException:
        if before:
            set_vars(target, before)
        raise
    chooses_its_state = any("__getstate__" in vars(each) for each in type(target).__mro__[:-1])
    models = MODELS.for_class(type(target))
    is_complete = models is not None and models.sends_all_attributes(type(target))
    if (restore is not None or chooses_its_state) and not is_complete:
        for name, value in before.items():
            if vars(target).get(name) is None and type(value) not in ATOMS and _is_usually_omitted(value):
                vars(target)[name] = value


def _is_usually_omitted(value: object) -> bool:
    """Return whether an attribute is of a kind that classes leave out of their state, such as a lock."""
    return (
        hasattr(value, "__wrapped__") or not can_pickle(value, Table({})) or hasattr(type(value), "acquire")
    )


def _set_plain_state(target: object, state: Any) -> None:
    if type(state) is not tuple:  # only an object with ``__slots__`` has a pair
        state = (state, None)
    attributes, slots = state
    if attributes:
        vars(target).update(attributes)
    set_slots(target, slots or {})


def set_slots(target: object, values: dict[str, Any]) -> None:
    """Replace the content of an object's ``__slots__``."""
    for slot in slots_of(type(target)):
        with contextlib.suppress(AttributeError):  # it was not set
            slot.__delete__(target)
    for name, value in values.items():
        object.__setattr__(target, name, value)


def slot_values(obj: object) -> dict[str, Any]:
    """Return the content of an object's ``__slots__``, by name."""
    values = {}
    for slot in slots_of(type(obj)):
        with contextlib.suppress(AttributeError):  # it is not set
            values[slot.__name__] = slot.__get__(obj)
    return values


def slots_of(kind: type) -> list[MemberDescriptorType]:
    """Return the descriptors of the ``__slots__`` of a class and its bases."""
    owners = (owner for owner in kind.__mro__ if "__slots__" in vars(owner))
    return [each for owner in owners for each in vars(owner).values() if type(each) is MemberDescriptorType]


def take_over(target: Any, new: Any) -> dict[str, Any]:
    """Move all content of `new` into `target`; return the attributes that `target` had."""
    before = dict(getattr(target, "__dict__", ()))
    if isinstance(target, CONTAINERS):
        set_items(target, list(new.items() if isinstance(new, dict) else new))
        if isinstance(target, collections.defaultdict):
            target.default_factory = new.default_factory
    if type(target) is not type(new):
        object.__setattr__(target, "__class__", type(new))  # a compiled module forwards ``__setattr__``
    if hasattr(target, "__dict__"):
        set_vars(target, vars(new))
        if hasattr(type(new), "__del__"):  # it then releases what the old attributes hold
            set_vars(new, before)
            disarm(obj for obj, _ in writers.among([new]))
        else:  # its parts may hold its bound methods, which must see the same state
            object.__setattr__(new, "__dict__", vars(target))
    for slot in slots_of(type(new)):
        with contextlib.suppress(AttributeError):  # it is not set
            slot.__set__(target, slot.__get__(new))
    return before
