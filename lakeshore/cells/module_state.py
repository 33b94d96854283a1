"""Pickle a module by its name, and one of the user's own modules together with its state.

The state is all of its data, and whatever else has changed since its import (`module_origins`). Loading it
gives every other place the value from the import, so the result does not depend on earlier jobs.
"""

from __future__ import annotations

import functools
import os
import re
import sys
from pathlib import PurePath
from types import CellType, FunctionType, GeneratorType, ModuleType, SimpleNamespace
from typing import Any, Final

from lakeshore.analysis.bytecode import is_function, nested_codes, own_identifiers
from lakeshore.analysis.editable import is_editable
from lakeshore.analysis.modules import (
    is_own,
    is_users_definition,
    location_of,
    names_installed_module,
    namespace_of,
)
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.cells import rebuild
from lakeshore.cells.clients.standard import leaving_clients
from lakeshore.cells.own_modules.repeated_imports import import_again
from lakeshore.cells.pickling.reductions import Call
from lakeshore.cells.trained.left_behind import CanSend
from lakeshore.functions.project import guesses
from lakeshore.functions.project.module_origins import Origin, Place, is_same, origin_of, recorded_origins
from lakeshore.functions.project.module_places import ABSENT, is_data, is_generic, put, survives_copying
from lakeshore.shipping.moved_paths import moved

_Parts = tuple[tuple[Any, tuple[Any, ...]], ...]
"""Each key with ``(value,)``, with ``(None, parts)``, or with ``()`` if the other process keeps its own."""

_DEVICE: Final = re.compile(r"(cpu|cuda|mps|xpu)(:\d+)?")


def reduce_module(module: ModuleType, can_send: CanSend, *, is_near: bool, is_guess: bool = False) -> Any:
    """Return how to pickle a module that the other process can import, or None for any other module.

    The other process `is_near` if it is on this machine. If the module `is_guess`, credentials stay here.
    """
    name = namespace_of(module).get("__name__")
    if not isinstance(name, str) or not _is_imported_as(name, module):
        return None
    if not is_own(module):
        return rebuild.module, (name,)
    origin = origin_of(name)
    places = sorted(origin.places(), key=lambda place: place.path)
    present = {place.path: place.value for place in places}
    left = {path for path, value in origin.outdated.items() if is_same(value, present.get(path, ABSENT))}
    values = {}
    for place in places:
        if place.path in left or _stays(origin, place, is_near=is_near):
            continue
        is_withheld = is_guess and is_possible_credential(place.path, place.value)
        if not is_withheld and _is_sendable(origin, place, can_send):
            values[place.path] = place.value
        elif not is_withheld and (parts := _changed_parts(origin, place, can_send)) is not None:
            values[place.path] = Call(merged, (name, place.path, parts))
            if is_editable(name) and any(len(each) != 1 for _, each in parts):  # a set-up call may add these
                left.add(place.path)
        elif origin.is_changed(place):
            left.add(place.path)
    deleted = origin.paths() - present.keys() - left
    # The values may refer to the module's functions by name, so the reset comes before they are loaded.
    skipped = left.union(path for path in values if is_data(origin.imported(path)))
    reset = Call(reset_places, (name, sorted(skipped)))
    return own_module, (name,), (reset, values, sorted(deleted), sorted(left)), None, None, set_places


def lost_places(origin: Origin, can_send: CanSend) -> list[Place]:
    """Return the changed places of a module that cannot be sent."""
    changed = filter(origin.is_changed, origin.places())
    unsendable = (place for place in changed if not _is_sendable(origin, place, can_send))
    return [place for place in unsendable if _changed_parts(origin, place, can_send) is None]


def left_behind(name: str, can_send: CanSend) -> list[str]:
    """Return the full names of the `lost_places` of a module."""
    return [f"{name}.{place.path}" for place in lost_places(origin_of(name), can_send)]


def _changed_parts(origin: Origin, place: Place, can_send: CanSend) -> _Parts | None:
    """Return the `_parts_of` a value that cannot be sent as a whole, if it has ever changed in place."""
    if origin.is_rebound(place) or not (place.path in origin.in_parts or origin.is_changed(place)):
        return None
    origin.in_parts.add(place.path)
    if is_generic(place.owner):
        return tuple(
            (kind, (function,)) for kind, function in place.value.items() if can_send((kind, function))
        )
    if not survives_copying(place.owner, place.value):
        return None
    with leaving_clients():
        return _parts_of(place.path.split(".")[-1], place.value, can_send, ())


def _table_of(value: Any) -> Any:
    """Return the items of a dict, the attributes of a plain object of the user's, or None."""
    kind = type(value)
    is_plain = kind is SimpleNamespace or all(map(is_users_definition, kind.__mro__[:-1] or [kind]))
    return value if issubclass(kind, dict) else getattr(value, "__dict__", None) if is_plain else None


def _parts_of(name: object, value: Any, can_send: CanSend, outer: tuple[int, ...]) -> _Parts | None:
    """Return what can be sent of a dict or an object, such as the settings beside a connection.

    The other process has its own value for the rest, unless the notebook has assigned that key.
    """
    table = _table_of(value)
    if table is None or not can_send(list(table)):
        return None
    parts: list[Any] = []
    for key, item in list(table.items()):
        if id(item) in (*outer, id(value)):
            parts.append((key, ()))
        elif can_send(item):
            parts.append((key, () if is_possible_credential(str(key), item) else (item,)))
        elif (inner := _parts_of(key, item, can_send, (*outer, id(value)))) is not None:
            parts.append((key, (None, inner)))
        elif f"{name}.{key}" in guesses.uses_so_far(()).written:
            return None
        elif type(item) is GeneratorType or (type(item) is list and any(map(can_send, item))):
            return None  # the change may be in there
        else:
            parts.append((key, ()))
    return tuple(parts)


def merged(name: str, path: str, parts: _Parts) -> Any:
    """Return the import's own value of a place, after giving it the parts from the other process."""
    if not _may_change(own_module(name)):
        return None
    origin = origin_of(name)
    origin.in_parts.add(path)
    owner: Any = origin.owners.get(path.removesuffix("registry"))
    if is_generic(owner):
        for kind, (function,) in parts:
            owner.register(kind, function)
    else:
        _merge(origin.imported(path), parts)
    return origin.imported(path)


def _merge(value: Any, parts: _Parts) -> None:
    table = _table_of(value)
    if table is None:  # such as the None that this process has instead of a connection
        return
    for key in table.keys() - dict(parts).keys():
        del table[key]
    for key, content in parts:
        if len(content) == 1:
            table[key] = content[0]
        elif content:
            _merge(table.get(key), content[1])


def _is_imported_as(name: str, module: ModuleType) -> bool:
    """Return whether importing a name gives this module, or its successor.

    A package may replace itself in `sys.modules` after the notebook has imported it, as Transformers does.
    """
    current = sys.modules.get(name)
    if current is module:
        return True
    file = location_of(module).file
    return file is not None and file == location_of(current).file and names_installed_module(name)


def _is_sendable(origin: Origin, place: Place, can_send: CanSend) -> bool:
    if type(place.value) in ATOMS:
        return True
    if not origin.is_rebound(place) and not survives_copying(place.owner, place.value):
        return False
    if not origin.is_rebound(place) and is_editable(origin.name) and "intern" in origin.identifiers:
        return False  # such a module compares strings by identity, which their copies do not keep
    if origin.is_rebound(place) and place.path in guesses.uses_so_far(()).written:
        return can_send(place.value)  # the notebook has given the module a value, which may be a client
    with leaving_clients():
        return can_send(place.value)


def _stays(origin: Origin, place: Place, *, is_near: bool) -> bool:
    """Return whether the other process must use the value that its own import has computed."""
    if origin.is_rebound(place) or _is_before_reload(place.value):
        return False
    is_of_function = place.path.endswith("defaults__")
    if not is_data(place.value) or (is_of_function and place.value is None):
        return True
    if place.path in origin.received:  # the other process may have assigned what this one has imported
        return False
    is_far_package = not is_near and is_editable(origin.name)
    if is_far_package and not origin.is_changed(place) and not guesses.may_be_sent(origin, place):
        return True  # the other machine has its own installation, with its own paths and credentials
    if _is_unused_key(origin, place):
        return True
    items = [place.value]
    if is_of_function:
        items = list(place.value.values() if type(place.value) is dict else place.value)
    for item in items:
        if type(item) not in ATOMS and id(item) in origin.borrowed:
            return True
        if not is_near and _is_of_machine(item):
            return True
        if "." in place.path and _is_credential(item):  # a global is stored like a variable
            return True
    return False


def _is_before_reload(value: Any) -> bool:
    """Return whether a reload has replaced a definition, which another module had imported by name."""
    is_definition = issubclass(type(value), (type, FunctionType))
    if not is_definition or not is_own(sys.modules.get(getattr(value, "__module__", ""))):
        return False
    is_reloaded = value.__qualname__ in origin_of(value.__module__).reloaded
    return is_reloaded and vars(sys.modules[value.__module__]).get(value.__qualname__) is not value


def _is_unused_key(origin: Origin, place: Place) -> bool:
    """Return whether a place may have a credential from the import, and no function or cell names it."""
    name = place.path.rpartition(".")[2]
    is_of_function = name.startswith("__") or type(place.owner) is CellType  # which uses it without a name
    if is_of_function or not is_possible_credential(place.path, place.value):
        return False
    codes = (code for each in recorded_origins().values() if each.code for code in nested_codes(each.code))
    is_named = any(name in own_identifiers(code) for code in filter(is_function, codes))
    return not (is_named or guesses.is_mentioned(name) or origin.is_changed(place))


def _is_of_machine(value: object) -> bool:
    """Return whether a value is a device, or a path on the host of an agent."""
    if moved.get() is not None and _is_absolute(value):
        return True
    if type(value) is str:
        return _DEVICE.fullmatch(value) is not None
    return registry.has_role(type(value), Role.DEVICE)


def _is_absolute(value: object) -> bool:
    return (type(value) is str or issubclass(type(value), PurePath)) and str(value).startswith(os.sep)


def _is_credential(value: object) -> bool:
    if type(value) is not str or len(value) < 8:
        return False
    return any(each == value and is_possible_credential(name, each) for name, each in os.environ.items())


def own_module(name: str) -> ModuleType:
    """Import one of the user's modules, whose output the other process has already displayed."""
    return import_again(name)


def imported_function(module: str, path: str) -> Any:
    """Return the function that a module's import defines, even if another one has taken its place."""
    home = own_module(module)
    found = origin_of(module).function_at(path) if is_own(home) else ABSENT
    if found is ABSENT:
        return functools.reduce(getattr, path.split("."), home)
    return found


def reset_places(name: str, skipped: list[str]) -> None:
    """Give the places of a module their values from the import, apart from the `skipped` ones."""
    if not _may_change(own_module(name)):
        return
    origin = origin_of(name)
    present = {place.path: place.value for place in origin.places()}
    for path in (present.keys() | origin.paths()).difference(skipped):
        imported = origin.imported(path)
        if imported is not ABSENT or path not in origin.paths():  # otherwise the value has been freed
            _put(origin, path, present, imported)


def set_places(module: ModuleType, state: tuple[None, dict[str, Any], list[str], list[str]]) -> None:
    """Apply the state that `reduce_module` has read."""
    if not _may_change(module):
        return
    _, values, deleted, left = state
    origin = origin_of(module.__name__)
    present = {place.path: place.value for place in origin.places()}
    origin.received = set()
    for path, sent in values.items():
        value = _on_this_host(sent, origin.imported(path))
        _put(origin, path, present, value)
        if is_same(value, sent):
            origin.received.add(path)
    for path in deleted:
        _put(origin, path, present, ABSENT)
    origin.outdated = {path: present.get(path, ABSENT) for path in left}


def values_of(name: str) -> dict[str, Any]:
    """Return the present value of each place of one of the user's modules."""
    return {place.path: place.value for place in origin_of(name).places()}


def put_back(name: str, values: dict[str, Any]) -> None:
    """Return a module to an earlier result of `values_of`."""
    present = values_of(name)
    for path in values.keys() | present.keys():
        _put(origin_of(name), path, present, values.get(path, ABSENT))


def _may_change(module: ModuleType) -> bool:
    return is_own(module) and not rebuild.is_kept(module)  # a worker may have it as a package


def _put(origin: Origin, path: str, present: dict[str, Any], value: object) -> None:
    start, dot, name = path.rpartition(".")
    owner = origin.owners.get(start + dot)  # a module may define a class only on some machines
    if owner is not None and not is_same(present.get(path, ABSENT), value):
        put(owner, name, value)


def _on_this_host(sent: Any, own: Any) -> Any:
    """Return a value with the host's counterpart of each path that the module derives from ``__file__``."""
    if moved.get() is None or type(sent) is not type(own):
        return sent
    if type(sent) is tuple and len(sent) == len(own):
        return tuple(map(_on_this_host, sent, own))
    if _is_absolute(sent) and rebuild.is_moved(str(sent), str(own)):
        return own
    return sent
