"""Repeat a set-up call of the user's editable package only for the effects that its state does not carry.

Such a call may open a connection or patch a library. What it does to the package's data has already arrived.
"""

from __future__ import annotations

import contextlib
import copy
import importlib
from collections import deque
from collections.abc import Container, Iterator
from types import ModuleType, SimpleNamespace
from typing import Any, Final

from lakeshore.analysis.modules import is_users_definition
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.cells import module_state
from lakeshore.cells.pickling.picklers import can_pickle
from lakeshore.cells.pickling.table import Table
from lakeshore.functions.project import module_origins, running
from lakeshore.functions.project.module_origins import Origin, is_same
from lakeshore.functions.project.module_places import ABSENT, is_data, owners_in, places_of, put

_MOST_LEVELS: Final = 4


@contextlib.contextmanager
def keeping_state(package: str) -> Iterator[None]:
    """Let the block change only copies of a package's data, apart from what could not be sent."""
    module_origins.record_new()
    recorded = module_origins.recorded_origins()
    origins = [origin for name, origin in recorded.items() if name.partition(".")[0] == package]
    with contextlib.ExitStack() as stack:
        for origin in origins:
            stack.enter_context(_with_copies(origin))
        try:
            yield
        except Exception:
            # A registry may refuse an entry that it already has.
            if not origins or any(origin.outdated for origin in origins):
                raise


@contextlib.contextmanager
def _with_copies(origin: Origin) -> Iterator[None]:
    before = module_state.values_of(origin.name)
    copies = {}
    for path, value in before.items():
        if path in origin.outdated or not is_data(value):
            continue
        imported = origin.imported(path)  # a flag may tell the call that it has run before
        copies[path] = _copy(value if imported is ABSENT else imported, _MOST_LEVELS)
    module_state.put_back(origin.name, before | copies)
    try:
        yield
    finally:
        after = module_state.values_of(origin.name)
        unsent = {path: value for path, value in after.items() if path in origin.outdated}
        for (
            path,
            value,
        ) in copies.items():  # an instance is sent without the attributes that cannot be pickled
            if is_same(before[path], origin.imported(path)) and is_users_definition(type(value)):
                _fill_in(before[path], value)
        module_state.put_back(origin.name, before | unsent)


@contextlib.contextmanager
def keeping_submitted_state(package: str) -> Iterator[None]:
    """Like `keeping_state`, but in the job of a submitted call, whose modules have no `Origin`."""
    job = running.current()
    with contextlib.ExitStack() as stack:
        if job is not None and "unsent" in job.project:
            sent = {name for name, module in job.bundle.modules.items() if module.mark}
            for name in sorted(sent & {*job.modules, *job.changes}):
                if name.partition(".")[0] == package:
                    _lend_copies(importlib.import_module(name), job.project["unsent"].get(name, ()), stack)
        yield


def _lend_copies(module: ModuleType, unsent: Container[str], undo: contextlib.ExitStack) -> None:
    """Give a module copies of its data until `undo` is closed, which also reverts assignments."""
    for start, owner in owners_in(module).items():
        before = {name: value for name, value in places_of(owner).items() if start + name not in unsent}
        undo.callback(_restore, owner, before)
        _restore(owner, {name: _copy(value, _MOST_LEVELS) for name, value in before.items()})


def _restore(owner: object, values: dict[str, Any]) -> None:
    present = places_of(owner)
    for name, value in values.items():
        if present.get(name, ABSENT) is not value:
            put(owner, name, value)


def _fill_in(instance: object, changed: object) -> None:
    for name, value in attributes_of(changed).items():
        if attributes_of(instance).get(name) is None and not can_pickle(value, Table({})):
            vars(instance)[name] = value


def _copy(value: Any, levels: int) -> Any:
    """Copy containers and the user's instances, but not the arrays or models in them."""
    kind = type(value)
    is_container = issubclass(kind, (dict, list, set, deque, SimpleNamespace))
    if not levels or not is_data(value) or not (is_container or is_users_definition(kind)):
        return value
    if hasattr(kind, "__del__"):  # the end of a copy would close the files of the original
        return value
    try:
        new = copy.copy(value)
    except Exception:  # noqa: BLE001 - a user's object may raise anything
        return value
    if new is value:  # such as the member of an enum
        return value
    if isinstance(new, list):
        list.__setitem__(new, slice(None), [_copy(item, levels - 1) for item in new])
    for names in (new, attributes_of(new)):
        if isinstance(names, dict) and names is not attributes_of(value):
            dict.update(names, {key: _copy(item, levels - 1) for key, item in dict.items(names)})
    return new
