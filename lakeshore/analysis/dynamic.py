"""Recognizes code that uses names or modules which it does not spell out, so that analysis is incomplete."""

from __future__ import annotations

from collections.abc import Iterable
from types import CodeType
from typing import Final

from lakeshore.analysis.bytecode import globals_read, identifiers

RUNS_TEXT: Final = frozenset({"eval", "exec"})
"""Builtins that run a string as code."""
REACHES_GLOBALS: Final = RUNS_TEXT | {"globals"}
"""Builtins through which any code, even that of a function, can use every global."""
REACHES_NAMES: Final = REACHES_GLOBALS | {"locals", "vars", "dir"}
"""Builtins through which the top level of a module or cell can use every global."""
_RUNS_MODULE: Final = frozenset({"run_module", "run_path"})
_IMPORTS_BY_TEXT: Final = _RUNS_MODULE | {"__import__", "import_module"}
_TOLERATES_UNDEFINED: Final = (
    REACHES_GLOBALS | _RUNS_MODULE | {"locals", "vars", "builtins", "setattr", "NameError"}
)


def reads_any_global(code: CodeType) -> bool:
    """Return whether a function can read globals that it does not name."""
    return not REACHES_GLOBALS.isdisjoint(globals_read(code))


def hidden_importer(code: CodeType) -> str | None:
    """Return a function through which code can import modules that it does not name, or None."""
    # `eval` counts only as a builtin, because models have a method of that name.
    found = (_IMPORTS_BY_TEXT & identifiers(code)) | (RUNS_TEXT & globals_read(code))
    return min(found, default=None)


def may_use_undefined_names(names: Iterable[str]) -> bool:
    """Return whether code with these names may define others dynamically, or handle their absence."""
    return not _TOLERATES_UNDEFINED.isdisjoint(names)
