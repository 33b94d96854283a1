"""Collect garbage less often while a cell imports a large library.

Such an import makes many objects that all stay alive. Not scanning them again and again makes up for a part
of the time that observing the cells takes.
"""

from __future__ import annotations

import ast
import contextlib
import gc
from collections.abc import Iterator
from types import CodeType
from typing import Final

from lakeshore.analysis import syntax
from lakeshore.base.integrations import registry
from lakeshore.base.patching import tolerating

_THRESHOLD: Final = 50_021
"""An unusual number, so that one which the import itself has set can be told apart."""


@contextlib.contextmanager
def faster_imports(code: CodeType) -> Iterator[None]:
    """Raise the collector's threshold during the block, if the statement only imports known libraries."""
    usual = gc.get_threshold()[0]
    try:
        with tolerating("recognize an import"):
            if usual and _imports_libraries(code):
                gc.set_threshold(_THRESHOLD)
        yield
    finally:
        if gc.get_threshold()[0] == _THRESHOLD:
            gc.set_threshold(usual)


def _imports_libraries(code: CodeType) -> bool:
    """Return whether a statement only imports known libraries. Other modules may do real work."""
    match syntax.statements_of(code):
        case [ast.Import(names=names)]:
            return all(registry.package_of(each.name) in registry.packages() for each in names)
        case [ast.ImportFrom(module=str(module))]:
            return registry.package_of(module) in registry.packages()
    return False
