"""Update a molecule in place, so that every list and table that contains it has a job's changes."""

from __future__ import annotations

from typing import Any

from lakeshore.cells.pickling.reducers import REDUCERS, Pickler
from lakeshore.cells.pickling.reductions import NEW_OBJECT, REPEATABLE_SETTERS, Reduction
from lakeshore.cells.rebuild import set_dict
from lakeshore.functions.attributes import can_add
from lakeshore.integrations.rdkit.binaries import CLASSES, has_own_pickle, native_base, whole_binary


def _reduce_for_update(obj: Any, pickler: Pickler) -> Reduction | None:
    kind = type(obj)
    if id(obj) not in pickler.table.numbers:
        return None
    if type(kind).__module__ != "Boost.Python" or has_own_pickle(kind):
        return None
    attributes = {name: value for name, value in vars(obj).items() if pickler.can_send(value)}
    return NEW_OBJECT, (kind,), (whole_binary(obj), attributes), None, None, update


def update(obj: Any, state: tuple[bytes, dict[str, Any]]) -> None:
    """Give an object a new C++ instance. Boost.Python keeps the old one alive, so its atoms stay valid."""
    binary, attributes = state
    native_base(type(obj)).__init__(obj, binary)
    unsent = {name: value for name, value in vars(obj).items() if not can_add(value)}
    set_dict(obj, unsent | attributes)


REPEATABLE_SETTERS.append(update)
for _target in CLASSES:
    REDUCERS.add(_target, _reduce_for_update)
