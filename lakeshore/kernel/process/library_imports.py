"""Collect garbage less often while a cell imports a large library.

Such an import makes many objects that all stay alive. Not scanning them again and again saves about as much
time as observing the cells costs.
"""

from __future__ import annotations

import ast
import gc
from collections.abc import Awaitable
from types import CodeType
from typing import Any, Final

from lakeshore.analysis import syntax
from lakeshore.base.integrations import registry

_THRESHOLD: Final = 50_021
"""An unusual number, so that one which the import itself has set can be told apart."""


def imports_libraries(code: CodeType) -> bool:
    """Return whether a statement of a cell only imports known libraries. Other modules may do real work."""
    match syntax.statements_of(code):
        case [ast.Import(names=names)]:
            return all(registry.package_of(each.name) in registry.packages() for each in names)
        case [ast.ImportFrom(module=str(module))]:
            return registry.package_of(module) in registry.packages()
    return False


async def with_few_collections(statement: Awaitable[Any]) -> Any:
    """Run a statement."""
    usual = gc.get_threshold()[0]
    try:
        gc.set_threshold(_THRESHOLD if usual else 0)
        return await statement
    finally:
        if gc.get_threshold()[0] == _THRESHOLD:
            gc.set_threshold(usual)
