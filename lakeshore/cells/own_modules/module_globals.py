"""Pickle one of the user's modules as earlier releases do, with only the plain data among its globals.

Their kernels cannot load `module_state`'s pickles, and the digests in their jobs are those of this form.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from lakeshore.analysis.modules import is_own
from lakeshore.analysis.primitives import ATOMS, PLAIN_TYPES
from lakeshore.cells import arrays, rebuild


def reduce_with_globals(module: ModuleType, can_send: Callable[[object], bool]) -> Any:
    """Return how to pickle a module that `is_own`."""
    data = {
        name: value
        for name, value in vars(module).copy().items()
        if name[:2] != "__" and _is_data(value) and (type(value) in ATOMS or can_send(value))
    }
    return rebuild.module, (module.__name__,), data, None, None, rebuild.set_attributes


def _is_data(value: Any) -> bool:
    if isinstance(value, ModuleType):
        return is_own(value)
    if type(value) in PLAIN_TYPES or arrays.is_array(value):
        return True
    # An instance without attributes may be a sentinel, which must remain the module's own.
    is_users = is_own(sys.modules.get(getattr(type(value), "__module__", "")))
    return is_users and not isinstance(value, type) and bool(getattr(value, "__dict__", None))
