"""Hide the notebook's objects that a held group has changed, so that no plain cell sees their old state."""

from __future__ import annotations

import gc
import sys
import threading
import traceback
from collections.abc import Iterable, Iterator
from itertools import compress
from types import CodeType, FrameType, ModuleType, TracebackType
from typing import Any, Final

from lakeshore.analysis.modules import loaded_own_modules, namespace_of
from lakeshore.analysis.primitives import ATOMS
from lakeshore.analysis.search import Search
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.cell_jobs.held.placeholder import Placeholder, claim_of
from lakeshore.cell_jobs.held.variables import Claim, Group, HeldVariables
from lakeshore.cells import arrays
from lakeshore.cells.pickling.hashers import NoHash
from lakeshore.cells.pickling.picklers import Probe
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.reachable import parts_of
from lakeshore.cells.resident.footprints import storage_of, tensors_among

_NOT_ENTERED: Final = frozenset(
    {*ATOMS, CodeType, FrameType, TracebackType, Placeholder, Claim, Group, HeldVariables}
)


class _Outdated:
    """Recognizes the outdated objects, and the arrays and tensors that share memory with them."""

    def __init__(self, held_variables: HeldVariables) -> None:
        objects = [obj for group in held_variables.groups.values() for obj in group.outdated()]
        self._ids = set(map(id, objects))
        self._memory = [(*arrays.bounds(obj), id(obj)) for obj in objects if arrays.has_views(obj)]
        self._storages = {storage_of(tensor): id(tensor) for tensor in tensors_among(objects)}
        self._storages.pop(None, None)

    def among(self, objects: list[Any]) -> set[int]:
        """Return the `id` of each outdated object that is one of `objects`, or that has memory of one."""
        found = self._ids.intersection(map(id, objects))
        objects = _with_memory(objects)
        for tensor in tensors_among(objects):
            if storage_of(tensor) in self._storages:
                found.add(self._storages[storage_of(tensor)])
            if tensor.grad_fn is not None:  # its graph may lead to any tensor
                found.update(self._storages.values())
        for low, high in _memory_of(objects) if self._memory else ():
            found.update(key for start, end, key in self._memory if start < high and low < end)
        return found


def _with_memory(objects: list[Any]) -> list[Any]:
    """Return the arrays and tensors among what may be millions of objects."""
    bases = registry.classes_with(Role.ARRAY) + registry.classes_with(Role.TENSOR)
    kinds = {kind for kind in set(map(type, objects)) if issubclass(kind, bases)}
    return list(compress(objects, map(kinds.__contains__, map(type, objects))))


def _memory_of(objects: list[Any]) -> Iterator[tuple[int, int]]:
    """Yield the addresses of the arrays among objects, and of the memory that tensors are pickled from."""
    kinds = registry.classes_with(Role.ARRAY)
    yield from (arrays.bounds(obj) for obj in objects if issubclass(type(obj), kinds) and obj.size)
    for obj in tensors_among(objects):
        if arrays.is_tensor(obj):
            reader = Probe(Table({}), arrays.Anchors(), hasher=NoHash())
            reader.dump(obj.detach())
            yield from map(arrays.bounds, reader.arrays)


def cover(held_variables: HeldVariables) -> list[Group]:
    """Replace each variable that leads to an outdated object by a placeholder.

    Call this within `HeldVariables.revealed`. Return the groups that must be fetched at once, because
    a module, a thread or a callback can reach their objects without any variable.
    """
    owners = held_variables.owners()
    if not owners:
        return []
    outdated = _Outdated(held_variables)
    namespace = held_variables.shell.user_ns
    ends = {
        id(held_variables.shell),
        *map(id, held_variables.places()),
        *map(id, held_variables.placeholders()),
    }

    def reached_from(values: Iterable[Any]) -> set[int]:
        parts = list(parts_of(values, namespace, ends))
        needs = outdated.among(parts)
        if not needs:  # other values need not search them again
            ends.update(map(id, parts))
        return needs

    covers = {
        id(claim_of(each).value): each
        for each in held_variables.placeholders()
        if claim_of(each).group is None
    }
    new = []
    for name, value in _values(held_variables):
        needs = reached_from([value])
        if needs and id(value) not in covers:
            covers[id(value)] = held_variables.placeholder(name, value=value)
            new.append((value, covers[id(value)]))
        if id(value) in covers:
            claim_of(covers[id(value)]).needs = needs
    for group in held_variables.groups.values():
        group.needs = reached_from(group.base)

    modules = [sys.modules.get(name) for name in loaded_own_modules()]
    exposed = reached_from(namespace_of(module) for module in modules if module is not None)
    if not owners.keys() <= held_variables.checked:
        exposed |= outdated.among(_outside_variables(held_variables))
        held_variables.checked = set(owners)
    held_variables.replace(new)
    return held_variables.with_needed(owners[key] for key in exposed)


def _values(held_variables: HeldVariables) -> list[tuple[str, Any]]:
    """Return each distinct value of a variable or of a cell, with a name."""
    namespace = held_variables.shell.user_ns
    outputs = ((f"Out[{count}]", value) for count, value in namespace.get("_oh", {}).items())
    found: dict[int, tuple[str, Any]] = {}
    # IPython's own names for a value start with an underscore.
    for name, value in sorted([*namespace.items(), *outputs], key=lambda item: str(item[0]).startswith("_")):
        if type(value) not in _NOT_ENTERED and not issubclass(type(value), ModuleType):
            found.setdefault(id(value), (name, value))
    return list(found.values())


def _outside_variables(held_variables: HeldVariables) -> list[Any]:
    """Return all objects that modules and other threads can reach without the notebook's variables."""
    shell = held_variables.shell
    roots: list[Any] = [each for each in list(sys.modules.values()) if each is not shell.user_module]
    roots += [shell.events.callbacks, *_of_other_threads()]
    search = Search(
        code=gc.get_referents,
        skips=lambda kind: issubclass(kind, (Placeholder, Claim, Group, HeldVariables)),
        without=[shell, shell.displayhook, *held_variables.places()],
    )
    return list(search.through(roots))


def _of_other_threads() -> list[Any]:
    values: list[Any] = []
    for thread, innermost in sys._current_frames().items():
        if thread != threading.get_ident():
            for frame, _ in traceback.walk_stack(innermost):
                if frame.f_locals is not frame.f_globals:
                    values += frame.f_locals.values()
    return values
