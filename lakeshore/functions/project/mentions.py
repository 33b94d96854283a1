"""Finds how a call may reach modules and globals that its pickle does not refer to."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterable
from itertools import islice
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any, Final

from lakeshore.analysis import bytecode
from lakeshore.analysis.imports import all_imports
from lakeshore.analysis.primitives import ATOMS
from lakeshore.analysis.referents import referents_of

IMPORTS_BY_NAME: Final = frozenset(
    {"import_module", "__import__", "resolve_name", "instantiate", "get_class", "get_method", "run_module"}
)
"""Functions that import a module whose name may come from anywhere, such as a configuration file."""
READS_PACKAGE_DATA: Final = frozenset(
    {"resources", "importlib.resources", "importlib_resources", "pkg_resources", "pkgutil", "__file__"}
)
_HARMLESS_BUILTINS: Final = frozenset((
    "abs", "all", "any", "bool", "bytes", "dict", "divmod", "enumerate", "float", "int", "isinstance", "len",
    "list", "map", "max", "min", "pow", "print", "range", "repr", "round", "set", "sorted", "str", "sum",
    "tuple", "zip",
))  # fmt: skip
_HARMLESS_MODULES: Final = frozenset({"math", "time"})
_DOTTED: Final = re.compile(r"[^\W\d][\w.:]{0,200}")
_MOST_OBJECTS: Final = 2000
_MOST_ITEMS: Final = 300
_CONTAINERS: Final = (dict, list, tuple, set, frozenset, deque)
_OPAQUE: Final = (ModuleType, type, FunctionType, BuiltinFunctionType, CodeType)


def is_self_contained(function: object) -> bool:
    """Return whether a function only computes with its arguments and constants, and so needs no module."""
    if type(function) is not FunctionType or function.__closure__ or function.__kwdefaults__:
        return False
    names = function.__globals__
    used = set(bytecode.globals_captured(function.__code__))
    if not used - names.keys() <= _HARMLESS_BUILTINS or all_imports(function.__code__):
        return False
    values = [*(names[name] for name in used & names.keys()), *(function.__defaults__ or ())]
    return all(
        type(value) in ATOMS or (type(value) is ModuleType and value.__name__ in _HARMLESS_MODULES)
        for value in values
    )


def parts_of(values: Iterable[object]) -> list[object]:
    """Return some values and the first objects within them, which include any configuration."""
    parts = list(values)
    seen = set()
    for part in islice(parts, _MOST_OBJECTS + len(parts)):
        kind = type(part)
        if kind in ATOMS or issubclass(kind, _OPAQUE) or id(part) in seen:
            continue
        seen.add(id(part))
        if not is_long(part) and len(parts) < 10 * _MOST_OBJECTS:
            parts += referents_of(kind, part)
    return parts


def is_long(value: object) -> bool:
    """Return whether a value is a container of data, which is not worth searching."""
    kind = type(value)
    if not issubclass(kind, _CONTAINERS):
        return False
    base: Any = next(base for base in _CONTAINERS if issubclass(kind, base))  # a subclass may run any code
    return bool(base.__len__(value) > _MOST_ITEMS)


def strings_among(values: Iterable[object]) -> set[str]:
    """Return the strings that may be a plain or a dotted name."""
    return {value for value in values if type(value) is str and _DOTTED.fullmatch(value)}
