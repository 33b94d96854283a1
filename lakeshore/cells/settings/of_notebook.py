"""The environment variables and imports of a notebook, for both `run` cells and submitted calls."""

from __future__ import annotations

import functools
import importlib
import os
import re
import sys
from collections.abc import Collection, Iterable
from types import ModuleType
from typing import Any, Final

from lakeshore.analysis.modules import namespace_of
from lakeshore.cells.settings import environment
from lakeshore.cells.settings.environment import Changes

SET_BY_THE_KERNEL: Final = ("TERM", "CLICOLOR", "CLICOLOR_FORCE", "FORCE_COLOR", "PAGER", "GIT_PAGER")

_SWITCH: Final = re.compile(r"[01]|true|false|yes|no|on|off", re.IGNORECASE)
_NUMBER: Final = re.compile(r"-?\d{1,9}(\.\d{1,6})?")
_QUANTITY: Final = re.compile(
    r"(?!.*(PASS|SECRET|PIN|PW))(.*_)?"
    r"((MAX|MIN|NUM|N|TOKENS)_.*|TOKENS|LIMIT|LEN|LENGTH|SIZE|COUNT|DIM|BUDGET|TIMEOUT|TTL|SECONDS)",
    re.IGNORECASE,
)
_SHORT_WORDS: Final = re.compile(r"(?=.*[-_.])[A-Za-z0-9]{1,15}([-_./][A-Za-z0-9]{1,15})+")
_TITLE: Final = re.compile(r"MODEL|DATASET|CHECKPOINT|PROJECT|EXPERIMENT|(^|_)NAME$", re.IGNORECASE)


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
    """Return the variables that may be stored with a job, and the possible credentials.

    `environment.split` alone withholds more. The stored identities of jobs depend on its exact rule.
    """
    harmless = [name for name, value in values.items() if value and _is_harmless(name, value)]
    return environment.split(values, {*allowed, *harmless})


def _is_harmless(name: str, value: str) -> bool:
    """Return whether a variable is a switch, a quantity, or a name such as that of a model."""
    if _SWITCH.fullmatch(value) or (_NUMBER.fullmatch(value) and _QUANTITY.fullmatch(name)):
        return True
    is_title = _SHORT_WORDS.fullmatch(value) and ("/" in value or _TITLE.search(name))
    return bool(is_title) and not environment.is_private(name, "-")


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
    return [name for name in names if name in sys.modules and not name.startswith(("google.colab", "__"))]
