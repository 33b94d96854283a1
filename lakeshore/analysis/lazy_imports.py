"""Reads the imports that Python 3.15 has not resolved yet (PEP 810), and creates them again.

Reading a global or a module's attribute resolves such an import. Taking it from a dict does not.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import sys
import types
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

LAZY_IMPORT: Final[Any] = getattr(types, "LazyImportType", None)
"""The type of an unresolved import, or None before Python 3.15."""
LAZY_MODULES: Final = "__lazy_modules__"
"""The variable that lists the modules whose plain imports are lazy too."""


class LazyImport(NamedTuple):
    """An unresolved import.

    Attributes
    ----------
    module : str
        The absolute name of the module in the statement.
    statement : str
        An equivalent statement without the keyword ``lazy``. It assigns one variable.
    """

    module: str
    statement: str

    @property
    def top(self) -> str:
        """The name of the top-level package."""
        return self.module.partition(".")[0]

    @property
    def code(self) -> types.CodeType:
        """The compiled statement, in which other analyses find the import."""
        return _compiled(self.statement)

    def reduction(self) -> tuple[Any, ...]:
        """Return what the import is pickled as."""
        is_package = self.statement == f"import {self.module}"
        return create, (self.statement, pending_in(self.top) if is_package else [])


@functools.lru_cache(maxsize=1024)
def _compiled(statement: str) -> types.CodeType:
    return compile(statement, "<lazy import>", "exec", dont_inherit=True)


def is_lazy(value: object) -> bool:
    """Return whether a value is an unresolved import."""
    return type(value) is LAZY_IMPORT


def read(value: object) -> LazyImport:
    """Describe an unresolved import. It has no attributes, so this asks the garbage collector."""
    # Each attribute is a further import, which refers to the import of its owner.
    attributes = []
    while True:
        parts = {type(part): part for part in gc.get_referents(value)}
        if LAZY_IMPORT not in parts:
            break
        attributes.append(parts[str])
        value = parts[LAZY_IMPORT]
    module = parts[str]
    if not attributes:
        return LazyImport(module, f"import {module}")
    if parts.get(tuple):  # the names after ``from module import``
        return LazyImport(module, f"from {module} import {attributes[0]}")
    return LazyImport(module, f"import {module} as value")


def pending() -> list[str]:
    """Return the modules and their members that lazy imports have named, and that are not loaded."""
    names = list(getattr(sys, "lazy_modules", ()))
    return sorted(name for name in names if name not in sys.modules)


def pending_in(package: str) -> list[str]:
    """Return the members of a package that are `pending`.

    After ``lazy import a.b`` and ``lazy import a.c``, the variable only knows ``a.c``, but ``a.b`` works too.
    """
    return [name for name in pending() if name.startswith(f"{package}.")]


def naming(name: str) -> LazyImport:
    """Return an import of a `pending` name. Only the form with ``from`` suits a member that is no module."""
    package, _, member = name.rpartition(".")
    if package:
        return LazyImport(package, f"from {package} import {member}")
    return LazyImport(name, f"import {name}")


def declare(names: Iterable[str]) -> None:
    """Make names `pending`, so that a package imports such a member when it is first read."""
    for name in names:
        with contextlib.suppress(SyntaxError):  # `importlib` can load a package of any name
            exec(f"lazy {naming(name).statement}", {})  # noqa: S102 - only the statement records the name


def create(statement: str, members: list[str]) -> Any:
    """Return the value that a statement assigns if it is lazy. Stored pickles refer to this function."""
    declare(members)
    names: dict[str, Any] = {}
    exec(f"lazy {statement}", names)  # noqa: S102 - there is no function for all of its forms
    del names["__builtins__"]
    (value,) = names.values()
    return value


def has_become(before: object, now: object) -> bool:
    """Return whether a variable has changed only because Python has resolved its import."""
    if not is_lazy(before) or is_lazy(now) or read(before).module not in sys.modules:
        return False
    names: dict[str, Any] = {}
    try:
        exec(read(before).code, names)  # noqa: S102 - the module is loaded already
    except ImportError:
        return False
    return any(value is now for value in names.values())
