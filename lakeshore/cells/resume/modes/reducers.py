"""Rebuild the managers of `warnings` and joblib, so that leaving their blocks restores what was set."""

from __future__ import annotations

import sys
import warnings
from typing import Any

from lakeshore.base.integrations import libraries
from lakeshore.cells.resume.aspects import Rebuild


def _reduce_catch_warnings(manager: Any) -> Rebuild | None:
    filters = getattr(manager, "_filters", None)
    if filters is None:  # it has not been entered
        return None
    return Rebuild(_entered_catch_warnings, (list(filters),))


def _entered_catch_warnings(filters: list[Any]) -> Any:
    manager: Any = warnings.catch_warnings()
    manager.__enter__()
    manager._filters = filters
    return manager


def _reduce_joblib_default(sentinel: Any) -> Rebuild | None:
    """Reduce a value that marks an option of joblib as unset. joblib recognizes it by its identity."""
    for name, default in sys.modules["joblib.parallel"].default_parallel_config.items():
        if default is sentinel:
            return Rebuild(_joblib_default, (name,))
    return None


def _joblib_default(name: str) -> Any:
    return sys.modules["joblib.parallel"].default_parallel_config[name]


def reduce(obj: object) -> Rebuild | None:
    """Return how to rebuild such a manager or one of its parts, or None for any other object."""
    if issubclass(type(obj), warnings.catch_warnings):
        return _reduce_catch_warnings(obj)
    if libraries.is_instance(obj, "joblib.parallel", "_Sentinel"):
        return _reduce_joblib_default(obj)
    return None
