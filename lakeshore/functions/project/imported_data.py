"""Chooses the data of a neighboring module that a job gets although it imports the module.

Another import may compute another time, random split or initial model. As with a copy of the module, and as
under ``run``, the job must have the notebook's values.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from lakeshore.analysis.modules import is_users_definition
from lakeshore.analysis.source_scan import words_in
from lakeshore.base.credentials import is_possible_credential
from lakeshore.functions.project import changes
from lakeshore.functions.project.guesses import can_change
from lakeshore.functions.project.mentions import parts_of
from lakeshore.functions.project.module_origins import origin_of
from lakeshore.functions.project.module_places import survives_copying


def data_of(name: str, can_send: Callable[[object], bool]) -> dict[str, Any]:
    """Return the unchanged values of a module that replace those of the job's import, by their paths."""
    origin = origin_of(name)
    sent = {}
    staying = []
    for place in origin.places():
        path, owner, value = place
        if origin.is_rebound(place) or not can_change(value) or id(value) in origin.borrowed:
            continue
        if survives_copying(owner, value) and not is_possible_credential(path, value) and can_send(value):
            sent[path] = value
        else:
            staying.append(value)
    # An optimizer that stays must keep its model, so nothing that it refers to is replaced either.
    while staying:
        held = set().union(*map(_mutable_parts, staying))
        linked = [path for path, value in sent.items() if not held.isdisjoint(_mutable_parts(value))]
        staying = [sent.pop(path) for path in linked]
    constants = changes.constants_of(name).items()
    return {path: value for path, value in constants if not is_possible_credential(path, value)} | sent


def _mutable_parts(value: object) -> set[int]:
    return {id(part) for part in parts_of([value]) if can_change(part)}


def may_change_itself(name: str, data: Mapping[str, Any]) -> bool:
    """Return whether a module seems to keep working state, which a job must not share with the notebook."""
    if "global" in words_in(origin_of(name).source):
        return True
    mutable = [value for path, value in data.items() if can_change(value) and not path.endswith("__")]
    is_collecting = any(type(value) in (list, set, dict) and not value for value in mutable)
    kinds = {type(part) for part in parts_of(mutable) if can_change(part)}
    return is_collecting or any(hasattr(kind, "__array__") or is_users_definition(kind) for kind in kinds)
