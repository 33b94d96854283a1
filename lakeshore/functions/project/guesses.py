"""Decides whether a value of a module that seems unchanged may replace that of another machine's import."""

from __future__ import annotations

import enum
import os
import re
from pathlib import PurePath
from typing import Any, Final

from lakeshore.analysis.modules import is_users_definition
from lakeshore.analysis.primitives import ATOMS
from lakeshore.analysis.source_scan import depends_on_machine
from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.functions.project.mentions import parts_of
from lakeshore.functions.project.module_origins import Origin, Place, recorded_origins
from lakeshore.functions.project.module_places import is_data
from lakeshore.functions.project.unobserved import uses_so_far

_DEVICE: Final = re.compile(r"(cuda|mps|xpu)(:\d+)?")


def may_be_sent(origin: Origin, place: Place) -> bool:
    """Return whether a value can safely replace the value of a worker's own import."""
    path, _, value = place
    if is_possible_credential(path, value):
        return False
    written = uses_so_far(each.source for each in list(recorded_origins().values())).written
    if path.rpartition(".")[2] in written or hasattr(type(value), "__array__"):
        return True
    parts = parts_of([value])
    has_tokens = any(type(part) is object for part in parts)
    return not (has_tokens or depends_on_machine(origin.source) or any(map(_is_of_machine, parts)))


def is_token(value: object) -> bool:
    """Return whether data has no state of its own, like a sentinel or a built-in function.

    Such an object must remain the module's own, because a copy would be another one.
    """
    kind = type(value)
    if attributes_of(value):
        return False
    is_plain_instance = kind.__bases__ == (object,) and is_users_definition(kind) and kind.__dictoffset__ != 0
    return kind is object or is_plain_instance or callable(value)


def can_change(value: Any) -> bool:
    """Return whether data, or a part of it, can be changed in place."""
    kind = type(value)
    if kind in ATOMS or issubclass(kind, enum.Enum) or not is_data(value) or is_token(value):
        return False
    if issubclass(kind, (tuple, frozenset)):
        base: Any = tuple if issubclass(kind, tuple) else frozenset
        return any(map(can_change, base.__iter__(value)))
    hasher: object = kind.__hash__
    is_hashed_by_value = hasher not in (None, object.__hash__)  # such as a path or a date
    return not is_hashed_by_value or hasattr(kind, "__array__") or is_users_definition(kind)


def _is_of_machine(value: object) -> bool:
    if type(value) is str:
        return value.startswith(os.sep) or _DEVICE.fullmatch(value) is not None
    return issubclass(type(value), PurePath)
