"""Refuse to save a statement that would go on to change a copy of an operand, instead of the original.

An operand is pickled with the variables, so it stays a part of any variable that contains it. That does not
hold for the parts of objects whose pickles have them in another form, or for the containers of libraries.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Sequence
from types import BuiltinMethodType
from typing import Any, Final

from lakeshore.analysis.modules import is_users_module, namespace_of
from lakeshore.analysis.syntax import called_name, last_name
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.cells.resume.obstacles import Obstacle

_NAMESPACES: Final = ("__dict__", "globals", "locals", "vars")


def check(operands: Sequence[Any], statement: ast.stmt, line: str) -> None:
    """Raise `Obstacle` if an operand of a statement, or the owner of such a method, is an alias."""
    for operand in operands:
        owner = operand.__self__ if type(operand) is BuiltinMethodType else operand
        is_namespace = type(owner) is dict and _gets_namespace(statement)
        if is_namespace or type(owner) is memoryview or _is_row(owner) or _is_of_library(owner, statement):
            raise Obstacle(
                f"the statement at {line} holds a part of another object, which cannot be saved. Assign the "
                "result of its long call to a variable first"
            )


def _gets_namespace(statement: ast.stmt) -> bool:
    """Return whether a statement gets the dict of an object's attributes, other than to unpack it."""
    unpacked = {each.value for each in ast.walk(statement) if isinstance(each, ast.keyword) and not each.arg}
    for node in ast.walk(statement):
        name = called_name(node) if isinstance(node, ast.Call) else getattr(node, "attr", None)
        if name in _NAMESPACES and node not in unpacked:
            return True
    return False


def _is_row(value: Any) -> bool:
    """Return whether a value is a row of a structured array."""
    return registry.has_role(type(value), Role.SCALAR) and value.base is not None


def _is_of_library(value: object, statement: ast.stmt) -> bool:
    """Return whether a value is a library's global container that a statement names, such as `sys.path`."""
    if type(value) not in (dict, list, set):
        return False
    names = set(map(last_name, ast.walk(statement)))
    for module_name, module in sys.modules.copy().items():
        found = namespace_of(module)
        if any(found.get(name) is value for name in names) and not is_users_module(module_name):
            return True
    return False
