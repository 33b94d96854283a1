"""Find the mutable objects that saved values share with unsaved ones.

An undo gives a variable new objects. An unsaved *holder* would keep the old ones, and go on changing those.
"""

from __future__ import annotations

import asyncio
import builtins
import ctypes
import sys
from collections.abc import Iterator, Mapping
from itertools import chain, filterfalse
from types import CellType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.parts import CONTENTS, attributes_of_class, held_by, is_of_the_process
from lakeshore.analysis.referents import referents_of
from lakeshore.analysis.search import DEFINITIONS, Search
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.cells import arrays, module_state
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.resume.process.user_code import home_of, is_users
from lakeshore.functions.project import module_origins
from lakeshore.kernel.saving import background
from lakeshore.kernel.saving.image import Image, Packed
from lakeshore.kernel.undo.features import FROZEN, WRITTEN_THROUGH
from lakeshore.wire.parcel_records import Kind

_UNAFFECTED: Final = (Role.PROGRESS_BAR,)
_TABLES: Final = (Role.TABLE, Role.COLUMN)
"""A table shares parts with its copies, but changes only in the arrays that are `WRITTEN_THROUGH`."""


class Ties(NamedTuple):
    """What was shared at the time of one save. Both fields have the results of `_key_of` as their keys.

    Attributes
    ----------
    holders : dict
        What a message calls the holder of each object.
    sharers : dict
        For those of the objects that the save has too, the names of its values that have them.
    """

    holders: dict[int, str]
    sharers: dict[int, set[str]]


def ties_in(packed: Packed, image: Image, limit: float) -> Ties:
    """Return the ties of a save, from about `limit` objects of each holder."""
    search = Search(limit, code=_state_of, skips=_is_closed, without=[image.namespace], follows_links=True)
    table = Table(image.namespace)
    holders: dict[int, str] = {}
    for holder, roots in _holders(packed, image):
        for kind, objects in search.by_class(roots):
            passes.step()
            changeable = _changeable(kind, objects, table)
            if arrays_of := WRITTEN_THROUGH.for_class(kind):
                changeable = [*changeable, *chain.from_iterable(map(arrays_of, objects))]
            holders |= dict.fromkeys(map(_key_of, changeable), holder)
    sharers: dict[int, set[str]] = {}
    for name, probe in packed.packer.probes.items() if holders else ():
        if Kind.VARIABLE.includes(name) or Kind.MODULE.includes(name):
            with_memory = (obj for obj in packed.packer.objects_of(name) if CONTENTS.for_class(type(obj)))
            for key in (holders.keys() & probe.seen.keys()) | (holders.keys() & map(_key_of, with_memory)):
                sharers.setdefault(key, set()).add(name)
    return Ties(holders, sharers)


def _holders(packed: Packed, image: Image) -> Iterator[tuple[str, list[Any]]]:
    """Yield everything that an undo leaves as it is, although no save has all of it."""
    lacking = packed.losses.values | packed.losses.parts
    for name, value in packed.packer.originals.items():
        # Of a block of shared memory, a save has only the name.
        if Kind.VARIABLE.includes(name) and (
            name in lacking or home_of(value).startswith("multiprocessing.")
        ):
            yield name, [value]
    for module in module_origins.recorded_origins():
        places: Mapping[str, Any] = module_state.values_of(module)
        for path in places:
            if f"{module}.{path}" in packed.losses.others:
                yield f"{module}.{path}", [places[path]]
    yield "a widget", background.widgets()
    yield background.TIMER, background.timers()
    yield from ((what, [each]) for each, what in image.activity.running().items())


def _state_of(definition: Any) -> list[Any]:
    """Return the state of a function or a class. Code finds a global by its name, even after an undo."""
    if type(definition) is FunctionType:
        return held_by(definition)
    if issubclass(type(definition), ModuleType) or issubclass(definition, tuple) or not is_users(definition):
        return []
    data = (each for name, each in attributes_of_class(definition).items() if not name.endswith("_"))
    return [*definition.__bases__, *filterfalse(callable, data)]


def _is_closed(kind: type, roles: tuple[Role, ...] = (*_UNAFFECTED, *_TABLES)) -> bool:
    """Return whether the parts of an instance are of no concern. An event loop leads to the whole kernel."""
    is_shared = is_of_the_process(kind, "lakeshore.") or issubclass(kind, asyncio.AbstractEventLoop)
    return is_shared or bool(FROZEN.for_class(kind)) or any(registry.has_role(kind, role) for role in roles)


def _changeable(kind: Any, objects: list[Any], table: Table) -> list[Any]:
    """Return the instances of a class for which it matters if one of two references gets a copy instead."""
    if kind is CellType:  # a method that calls `super` has its class in one
        return [cell for cell in objects if not all(map(callable, referents_of(kind, cell)))]
    if (
        kind is object
        or issubclass(kind, DEFINITIONS)
        or table.is_constant(kind)
        or _is_closed(kind, _UNAFFECTED)
    ):
        return []
    # https://docs.python.org/3/reference/datamodel.html#object.__hash__ reserves this for immutable values.
    # The method of `ctypes` only raises an error.
    has_own_hash = kind.__hash__ not in (None, object.__hash__, ctypes.Array.__hash__)
    has_hash = has_own_hash and not CONTENTS.for_class(kind)
    if is_users(kind):
        return [] if has_hash and kind.__setattr__ is not object.__setattr__ else objects
    if has_hash or hasattr(kind, "__get__"):
        return []
    home = sys.modules.get(getattr(kind, "__module__", ""), builtins)  # some of SWIG's types have none
    return [obj for obj in objects if table.name_in(home, obj) is None]  # the others are pickled by name


def _key_of(obj: Any) -> int:
    """Return the `id` of an object, or a number that all arrays and tensors with the same memory have."""
    while arrays.is_any_array(obj) and obj.base is not None:
        obj = obj.base.obj if type(obj.base) is memoryview else obj.base
    contents = CONTENTS.for_class(type(obj))
    if contents is not None and contents.address is not None:
        return contents.address(obj) or id(obj)
    return arrays.address_of(obj) if arrays.is_array(obj) else id(obj)
