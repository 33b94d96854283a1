"""Recognizes code that uses names or modules which it does not spell out, so that analysis is incomplete."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable
from types import CodeType
from typing import Final

from lakeshore.analysis.bytecode import (
    all_codes,
    dotted_reads,
    globals_read,
    identifiers,
    only_indexes_result,
    operands_after,
)
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.registry import facts_of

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
_LOADS: Final = re.compile(r"loads?|load_\w*(model|checkpoint|learner)\w*|\w*[pP]ickle\w*|shelve|dill")
_READ_NO_PICKLES: Final = frozenset({"json", "yaml", "tomllib"})
_HAVE_NAMESPACES: Final = frozenset({"__main__", "f_globals", "user_ns"})
_LIST_ATTRIBUTES: Final = frozenset({"__dict__", "getmembers", "f_globals", "user_ns"})


def reads_any_global(code: CodeType) -> bool:
    """Return whether a function can read globals that it does not name."""
    return not REACHES_GLOBALS.isdisjoint(globals_read(code))


@functools.lru_cache(maxsize=4096)
def reaches_notebook(code: CodeType) -> bool:
    """Return whether code takes the module ``__main__``, or the globals of a frame or a shell."""
    if not _HAVE_NAMESPACES.isdisjoint(identifiers(code)):
        return True
    return any("__main__" in operands_after(code, name) for name in ("modules", *_IMPORTS_BY_TEXT))


@functools.lru_cache(maxsize=4096)
def reaches_own_module(code: CodeType) -> bool:
    """Return whether code takes its own globals as a whole, or the module that has them."""
    return "globals" in globals_read(code) or "__name__" in operands_after(code, "modules")


@functools.lru_cache(maxsize=4096)
def may_list_names(code: CodeType) -> bool:
    """Return whether code may go through all globals, as opposed to looking up some names among them."""
    builtins = REACHES_NAMES & globals_read(code)
    if builtins - {"globals"} or (builtins and not only_indexes_result(code, "globals")):
        return True
    has_module = reaches_notebook(code) or reaches_own_module(code)
    return has_module and not _LIST_ATTRIBUTES.isdisjoint(identifiers(code))


@functools.lru_cache(maxsize=4096)
def may_unpickle(code: CodeType) -> bool:
    """Return whether code seems to load a pickle."""
    names = set(filter(_LOADS.fullmatch, identifiers(code)))
    if not names or not names <= {"load", "loads"}:
        return bool(names)
    codes = all_codes(code)
    if any(type(value) is tuple and "allow_pickle" in value for each in codes for value in each.co_consts):
        return True
    owners = {read[0] for each in codes for read in dotted_reads(each) if read[-1] in names}
    of_libraries = (facts_of(package).plain_loaders for package in registry.packages())
    return not owners or not owners <= _READ_NO_PICKLES.union(*of_libraries)


def hidden_importer(code: CodeType) -> str | None:
    """Return a function through which code can import modules that it does not name, or None."""
    # `eval` counts only as a builtin, because models have a method of that name.
    found = (_IMPORTS_BY_TEXT & identifiers(code)) | (RUNS_TEXT & globals_read(code))
    return min(found, default=None)


def may_use_undefined_names(names: Iterable[str]) -> bool:
    """Return whether code with these names may define others dynamically, or handle their absence."""
    return not _TOLERATES_UNDEFINED.isdisjoint(names)
