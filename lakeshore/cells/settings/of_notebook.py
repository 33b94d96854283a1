"""The environment variables and imports of a notebook, for both `run` cells and submitted calls."""

from __future__ import annotations

import functools
import importlib
import os
import sys
from collections.abc import Collection, Iterable
from types import ModuleType
from typing import Any, Final

from lakeshore.analysis.modules import loaded_own_modules, namespace_of
from lakeshore.base.credentials import is_private_variable
from lakeshore.cells.settings import arguments, environment
from lakeshore.cells.settings.environment import Changes

SET_BY_THE_KERNEL: Final = ("TERM", "CLICOLOR", "CLICOLOR_FORCE", "FORCE_COLOR", "PAGER", "GIT_PAGER")


@functools.cache
def _at_start() -> dict[str, str]:
    try:
        return dict(importlib.import_module("psutil").Process().environ())  # ipykernel depends on psutil
    except Exception:  # noqa: BLE001 - not available on this system; the errors have no common base
        return dict(os.environ)


def variables(ignored: Collection[str], allowed: Collection[str] = ()) -> Changes:
    """Return the environment variables that the notebook has set, plus those in `allowed`."""
    return environment.changes(_at_start(), ignored) | {name: os.environ.get(name) for name in allowed}


def split(values: Changes, allowed: Collection[str] = ()) -> tuple[Changes, Changes]:
    """Return the variables that may be stored, including those `allowed`, and the possible credentials."""
    stored: Changes = {}
    private: Changes = {}
    for name, value in values.items():
        if name not in allowed and is_private_variable(name, value):
            private[name] = value
        else:
            stored[name] = value
    return stored, private


def stored_note(names: Iterable[str]) -> str:
    """Return the note for variables that a job stores on a shared plane."""
    return (
        "these environment variables are stored with the job, where other users of this plane can read "
        f"them: {', '.join(sorted(names))}"
    )


def imports(recorded: Iterable[str], values: Iterable[Any]) -> list[str]:
    """Return the modules that the notebook has imported; an import may have side effects that jobs need."""
    names = dict.fromkeys(recorded)
    for value in values:  # these include the imports before `%load_ext`
        if issubclass(type(value), ModuleType):
            names[namespace_of(value).get("__name__", "")] = None
    order = {name: index for index, name in enumerate(arguments.at_import.copy())}
    names |= dict.fromkeys(order.keys() & loaded_own_modules())  # a function or `%run` may have imported them
    loaded = (name for name in names if name in sys.modules and not name.startswith(("google.colab", "__")))
    return sorted(loaded, key=lambda name: order.get(name, -1))
