"""Repeat a set-up call of the user's editable package only for the effects that its state does not carry.

Such a call may open a connection or patch a library. What it does to the package's data has already arrived.
"""

from __future__ import annotations

import contextlib
import copy
from collections import deque
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, Final

from lakeshore.analysis.modules import is_users_definition
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.cells import module_state
from lakeshore.cells.pickling.picklers import can_pickle
from lakeshore.cells.pickling.table import Table
from lakeshore.functions.project import module_origins
from lakeshore.functions.project.module_origins import Origin, is_same
from lakeshore.functions.project.module_places import (
    ABSENT,
    AS_IMPORTED,
    Inputs,
    is_data,
    is_small_data,
    places_of,
    put,
)

_MOST_LEVELS: Final = 4


@contextlib.contextmanager
def keeping_state(package: str, inputs: Inputs) -> Iterator[None]:
    """Let the block change only copies of a package's data, apart from what could not be sent."""
    module_origins.record_new()
    recorded = module_origins.recorded_origins()
    origins = [origin for name, origin in recorded.items() if name.partition(".")[0] == package]
    with contextlib.ExitStack() as stack:
        for origin in origins:
            stack.enter_context(_with_copies(origin))
            _lend_inputs(origin, inputs.get(origin.name, {}), stack)
        try:
            yield
        except Exception:
            # A registry may refuse an entry that it already has.
            if not origins or any(origin.outdated for origin in origins):
                raise


@contextlib.contextmanager
def _with_copies(origin: Origin) -> Iterator[None]:
    before = module_state.values_of(origin.name)
    sent = {path: value for path, value in before.items() if path not in origin.outdated and is_data(value)}
    copies = {path: _copy(value, _MOST_LEVELS) for path, value in sent.items()}
    module_state.put_back(origin.name, before | copies)
    try:
        yield
    finally:
        after = module_state.values_of(origin.name)
        unsent = {path: value for path, value in after.items() if path in origin.outdated}
        # An instance is sent without the attributes that cannot be pickled.
        for path, value in copies.items():
            if is_same(before[path], origin.imported(path)) and is_users_definition(type(value)):
                _fill_in(before[path], value)
        module_state.put_back(origin.name, before | unsent)


def _lend_inputs(origin: Origin, inputs: dict[str, object], undo: contextlib.ExitStack) -> None:
    """Give a module the values that a call has found in the other process, until `undo` is closed."""
    for path, recorded in inputs.items():
        start, dot, name = path.rpartition(".")
        owner = origin.owners.get(start + dot)  # a module may define a class only on some machines
        value = origin.as_imported(path) if recorded is AS_IMPORTED else recorded
        if owner is None or not is_small_data(value):
            continue
        lent = copy.deepcopy(value)
        if path in origin.outdated and lent is not value:
            continue  # the call must fill the module's own container
        undo.callback(_take_back, owner, name, lent, places_of(owner).get(name, ABSENT))
        put(owner, name, lent)


def _take_back(owner: object, name: str, lent: object, before: object) -> None:
    if places_of(owner).get(name, ABSENT) is lent:  # otherwise the call has assigned the place
        put(owner, name, before)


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
