"""Stores what a submitted cell does to the copy of a module as variables such as ``trainer.LR``.

Loading the copy itself would give the notebook a second module, which no import or reload would find.
"""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Mapping
from types import FunctionType, ModuleType
from typing import Any

from lakeshore.analysis.modules import namespace_of
from lakeshore.cells import rebuild
from lakeshore.cells.pickling.reductions import Call
from lakeshore.functions.pickler import dumps
from lakeshore.functions.project.module_places import is_data, is_notebooks
from lakeshore.functions.project.running import Job
from lakeshore.functions.results import find_class


def globals_of_copies(job: Job | None) -> dict[str, Any]:
    """Return the public data and the notebook's functions in a job's copies, by their full names."""
    if job is None:
        return {}
    return {
        f"{module}.{name}": value
        for module in job.copies - {"__main__"}
        for name, value in vars(job.modules[module]).copy().items()
        if not name.startswith("_") and (is_data(value) or is_notebooks(value))
    }


def complete_copies(job: Job | None) -> set[str]:
    """Return the copies that have all of their globals."""
    return set() if job is None else {name for name in job.copies if type(job.modules[name]) is ModuleType}


def is_jobs_module(value: object, job: Job | None) -> bool:
    """Return whether a value is one of the user's modules in a job."""
    return job is not None and namespace_of(value).get("__name__") in job.modules


def _is_jobs_definition(value: Any, job: Job | None) -> bool:
    if job is None or not issubclass(type(value), (type, FunctionType)) or value.__module__ == "__main__":
        return False
    return namespace_of(job.modules.get(value.__module__)).get(value.__qualname__) is value


def by_name(value: Any, job: Job | None) -> Any:
    """Return what loads as the reader's own version of an imported module or function, or else the value."""
    if is_jobs_module(value, job):
        return Call(rebuild.module, (value.__name__,))
    if type(value) is FunctionType and _is_jobs_definition(value, job):
        return Call(getattr, (Call(rebuild.module, (value.__module__,)), value.__qualname__))
    return value


def reduce_class(job: Job | None, cls: type) -> Any:
    """Reduce a class of a job's module so that a reader who has the module gets its own class."""
    if not _is_jobs_definition(cls, job):
        return None
    pickled = b""
    with contextlib.suppress(Exception):  # only a reader without the module needs it
        pickled = dumps(cls)
    return find_class, (cls.__module__, cls.__qualname__, pickled)


def assign(values: Mapping[str, Any], namespace: dict[str, Any]) -> None:
    """Assign loaded variables in the notebook, and those with dotted names in its modules."""
    for name, value in values.items():
        module, _, attribute = name.rpartition(".")
        if module:
            setattr(importlib.import_module(module), attribute, value)
        else:
            namespace[name] = value
