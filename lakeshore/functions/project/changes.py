"""Finds what this process has changed in a module since its import, and applies that in a job.

What cannot be shown to be unchanged is sent, or named.
"""

from __future__ import annotations

import argparse
import contextlib
import enum
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from importlib.machinery import SourceFileLoader
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from lakeshore.analysis.modules import is_own, is_users_definition, namespace_of
from lakeshore.analysis.primitives import ATOMS
from lakeshore.analysis.source_scan import constants_in, depends_on_machine
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.functions.project import guesses, module_origins
from lakeshore.functions.project.fingerprints import fingerprint, remembering
from lakeshore.functions.project.mentions import Mentions
from lakeshore.functions.project.module_origins import Origin, Place, is_same, origin_of
from lakeshore.functions.project.module_places import (
    ABSENT,
    is_data,
    owners_in,
    places_of,
    put,
    survives_copying,
)
from lakeshore.functions.project.watch import Contents, Overview, Watch
from lakeshore.planes.place import short_id


class State(NamedTuple):
    """The state of a loaded module. Values are listed by the paths of their places.

    Attributes
    ----------
    changed : dict
        What differs from the import.
    guessed : dict
        What may differ from the import, and is safe to send.
    withheld : set of str
        What may differ from the import, but must not be sent.
    digest : str
        Identifies `changed` and `guessed`. It is empty if both are.
    objects : dict
        The containers and configurations that are not `changed`, of which a job must not get a second copy.
    opaque : dict
        The arrays and tables among them, which an import may draw at random.
    unchecked : set of str
        The mutable data that no copy can stand for.
    deleted : set of str
        The globals and the attributes of classes that no longer exist.
    """

    changed: dict[str, Any]
    guessed: dict[str, Any]
    withheld: set[str]
    digest: str
    objects: dict[str, Any]
    opaque: dict[str, Any]
    unchecked: set[str]
    deleted: set[str]


class _Known(NamedTuple):
    watch: Watch
    contents: Contents
    state: State


_known: WeakKeyDictionary[Origin, _Known] = WeakKeyDictionary()


def state_of(name: str) -> State:
    """Return the state of a loaded module that `is_own`."""
    origin = origin_of(name)
    known = _known.get(origin)
    with remembering({}):
        if known is None or not (known.watch.is_untouched() and known.contents.are_same()):
            watch = Watch(sys.modules[name], has_private=True)
            known = _known[origin] = _Known(watch, Contents(watch.unwatched), _read_state(origin))
    return known.state


def overview_of(names: Iterable[str]) -> Overview:
    """Return what notices a change to any of these modules since their last `state_of`."""
    known = [_known[origin_of(name)] for name in names]
    return Overview([each.watch for each in known], [each.contents for each in known if each.watch.unwatched])


def _places_to_compare(origin: Origin) -> Iterator[Place]:
    """Yield the places of a module, without the many that are just its untouched functions."""
    imported = origin.imported
    for start, owner in origin.owners.items():
        if type(owner) is FunctionType and not vars(owner) and not owner.__kwdefaults__:
            defaults = owner.__defaults__
            is_imported = owner.__code__ is imported(f"{start}__code__") and defaults is imported(
                f"{start}__defaults__"
            )
            if is_imported and ATOMS.issuperset(map(type, defaults or ())):
                continue
        for name, value in places_of(owner).items():
            if type(value) is not FunctionType or value is not imported(start + name):
                yield Place(start + name, owner, value)


def _read_state(origin: Origin) -> State:
    # A script has no record of the import itself, and neither has a notebook before it loads the extension.
    literals = constants_in(origin.source)
    if not module_origins.n_statements and type(origin.spec.loader) is SourceFileLoader:
        _ = origin.has_older_code  # this makes the functions from before an edit count as changed
    state = State({}, {}, set(), "", {}, {}, set(), set(_deleted_paths(origin)))
    for place in _places_to_compare(origin):
        path, _, value = place
        was_changed = path in origin.changed_earlier or not is_same(literals.get(path, value), value)
        if was_changed or origin.is_rebound(place):
            state.changed[path] = value
        else:
            _add_unassigned(state, origin, place)
    if not depends_on_machine(origin.source):
        state.opaque.update((path, each) for path, each in state.objects.items() if _is_opaque(type(each)))
    sent = state.changed | state.guessed
    texts = [f"{path} {fingerprint(value).number}" for path, value in sent.items()]
    return state._replace(digest=short_id(*sorted(texts)) if texts else "")


def _deleted_paths(origin: Origin) -> Iterator[str]:
    for path in origin.paths():
        start, dot, name = path.rpartition(".")
        owner = origin.owners.get(start + dot)
        if issubclass(type(owner), (type, ModuleType)) and name not in (namespace_of(owner) or vars(owner)):
            yield path


def _add_unassigned(state: State, origin: Origin, place: Place) -> None:
    """Add a place that still has the object which the import has put there."""
    path, owner, value = place
    is_mutable = _is_mutable(value)
    is_borrowed = is_mutable and id(value) in origin.borrowed
    can_be_copied = not is_borrowed and survives_copying(owner, value)
    if is_mutable and not can_be_copied:
        state.unchecked.add(path)
    if is_borrowed:
        return
    if origin.is_changed(place):
        if not can_be_copied or guesses.may_expose_credential(origin, place):
            state.withheld.add(path)
        elif is_mutable or issubclass(type(value), tuple):
            state.changed[path] = value
        else:  # a library's object may differ merely because it was used
            state.guessed[path] = value
    elif guesses.is_doubtful(origin, place):
        if guesses.may_be_sent(origin, place):
            state.guessed[path] = value
        else:
            state.withheld.add(path)
    if is_mutable and can_be_copied and path not in state.changed:
        state.objects[path] = value


def _is_mutable(value: object) -> bool:
    kind = type(value)
    if kind in ATOMS or kind is FunctionType or kind is CodeType or issubclass(kind, (tuple, enum.Enum)):
        return False
    is_plain = issubclass(kind, (dict, list, set, deque, bytearray, SimpleNamespace, argparse.Namespace))
    return (is_plain or _is_opaque(kind) or is_users_definition(kind)) and is_data(value)


def _is_opaque(kind: type) -> bool:
    return hasattr(kind, "__array__") or (issubclass(kind, MutableMapping) and not issubclass(kind, dict))


def constants_of(name: str) -> dict[str, Any]:
    """Return the numbers and strings in a module, which its import may have derived from a changed value.

    The result also has the functions that the module has imported from an earlier version of another.
    """
    origin = origin_of(name)
    literals = constants_in(origin.source)
    # A string may be a credential or a device that the worker's own environment provides.
    kinds = {bool, int, float} if depends_on_machine(origin.source) else ATOMS
    constants = {}
    for path, _, value in origin.places():
        items = value if type(value) is tuple else [value]
        if value is not None and path not in literals and all(type(item) in kinds for item in items):
            constants[path] = value
        elif type(value) is FunctionType and "." not in path:
            successor = successor_of(value)
            if successor is not None and successor.__code__ != value.__code__:
                constants[path] = value
    return constants


def successor_of(function: FunctionType) -> FunctionType | None:
    """Return the function that a reload has put in the place of this one, if there is one."""
    found = function.__globals__.get(function.__qualname__)
    is_successor = type(found) is FunctionType and found is not function and "__wrapped__" not in vars(found)
    return found if is_successor and is_own(sys.modules.get(function.__module__)) else None


def apply(module: ModuleType, values: Mapping[str, Any], undo: contextlib.ExitStack) -> dict[str, Any]:
    """Put values into the places of a job's module until `undo` is closed. Return the replaced values."""
    replaced = {}
    owners = owners_in(module) if any("." in path for path in values) else {"": module}
    for path, value in values.items():
        start, dot, name = path.rpartition(".")
        owner = owners.get(start + dot)  # a module may define a class only on some machines
        if owner is not None:
            old = vars(module) if owner is module else places_of(owner)
            replaced[path] = old.get(name, ABSENT)
            undo.callback(_put_back, owner, name, replaced[path])
            put(owner, name, value)
    return replaced


def _put_back(owner: object, name: str, value: object) -> None:
    with contextlib.suppress(AttributeError):  # the job has deleted it
        put(owner, name, value)


def may_be_written(name: str, state: State, mentions: Mentions, held: list[object]) -> bool:
    """Return whether pickled code seems to change a module, as in ``trainer.LR = lr`` or ``CFG["lr"] = lr``.

    `held` are the objects that the code refers to directly.
    """
    module = sys.modules[name]
    ids = set(map(id, held))
    is_named = id(module) in ids or name.rpartition(".")[2] in mentions.names or name in mentions.imports
    if is_named and ("setattr" in mentions.names or not mentions.assigned.isdisjoint(vars(module))):
        return True
    classes = {
        path.rstrip("."): owner for path, owner in origin_of(name).owners.items() if isinstance(owner, type)
    }
    for path, value in (classes | state.objects | state.changed | state.guessed).items():
        if type(value) in ATOMS or not (id(value) in ids or (is_named and path in mentions.names)):
            continue
        is_container = issubclass(type(value), (MutableMapping, list, set))
        if is_container and (mentions.changes_containers or mentions.assigned):
            return True
        attributes = vars(value) if isinstance(value, type) else attributes_of(value)
        if "setattr" in mentions.names or not mentions.assigned.isdisjoint(attributes):
            return True
    return False
