"""Check whose functions a statement calls, if their names suggest that it only reads its variables.

A name is not enough: ``tensor.float()`` returns a copy, whereas ``model.float()`` converts the model.
"""

from __future__ import annotations

import ast
import builtins
import re
import sys
from collections.abc import Iterator, Sequence
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from lakeshore.analysis.syntax import called_name, last_name
from lakeshore.analysis.terms import UNKNOWN, Scope, Term
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.base.integrations.registry import facts_of
from lakeshore.cell_jobs.reuse.reach import Reach
from lakeshore.cell_jobs.reuse.survey import CODE, home_of, survey

_OF_VALUES: Final = ("builtins", "collections", "pathlib", "logging")
"""The standard modules whose classes' methods mean what `lakeshore.analysis.read_only` expects."""
_OF_ANY_CLASS: Final = ("items", "keys", "values", "summary")
_TAKE_AN_OUTPUT: Final = ("abs", "round")


class Callees:
    """The calls in statements that have not run yet."""

    def __init__(self, trees: Sequence[ast.stmt], namespace: dict[str, Any], reach: Reach) -> None:
        self._reach = reach
        self._nodes = [node for tree in trees for node in ast.walk(tree)]
        self._scope = Scope(namespace)
        self._sources: dict[str, list[ast.expr]] = {}  # what the statements themselves assign to each name
        for node in self._nodes:
            match node:
                case (
                    ast.For(target, source)
                    | ast.comprehension(target, source)
                    | ast.NamedExpr(target, source)
                ):
                    self._bind(target, source)
                case ast.Assign(targets, source) if trees != [node]:  # otherwise nothing reads the new value
                    self._bind(ast.Tuple(targets), source)
                case ast.arg(name):
                    self._bind(ast.Name(name), ast.Tuple([ast.Name(each) for each in reach.variables]))

    def _bind(self, target: ast.expr, source: ast.expr) -> None:
        for node in ast.walk(target):
            if isinstance(node, ast.Name):
                self._sources.setdefault(node.id, []).append(source)
                self._scope.assigned[node.id] = Term(node.id)

    def are_known(self) -> bool:
        """Return whether each call goes to the function that its name suggests."""
        calls = (node for node in self._nodes if isinstance(node, ast.Call))
        return all(self._is_known(call.func) and self._has_passive_arguments(call) for call in calls)

    def _is_known(self, callee: ast.expr) -> bool:
        name = last_name(callee)
        if isinstance(callee, ast.Name) and name not in self._sources and name not in self._scope.namespace:
            return hasattr(builtins, name)
        if not isinstance(callee, ast.Attribute):
            return _is_known_function(self._value_of(callee), name)
        receiver = self._value_of(callee.value)
        if issubclass(type(receiver), type):
            return _is_known_method(receiver, name)
        if name in attributes_of(receiver):
            return _is_known_function(self._value_of(callee), name)
        if issubclass(type(receiver), ModuleType):  # it loads its functions lazily
            return _is_read_only(home_of(receiver), name)
        if _owner_of(type(receiver), name) is not None:
            return _is_known_method(type(receiver), name)
        return all(_is_known_method(kind, name) for kind in self._kinds_in(callee.value, set()))

    def _has_passive_arguments(self, call: ast.Call) -> bool:
        """Return False if an argument may be advanced, called back or written to."""
        for node in (*call.args, *(each.value for each in call.keywords)):
            kind = type(self._value_of(node))
            if hasattr(kind, "__next__") or (kind in (FunctionType, MethodType) and not self._is_known(node)):
                return False
        further = call.args[1:] if called_name(call) in _TAKE_AN_OUTPUT else []
        return all(type(self._value_of(node)) is int for node in further)  # `np.abs(w, w)`

    def _value_of(self, node: ast.expr) -> Any:
        value = self._scope.term(node).value
        is_computed = hasattr(type(value), "__get__") and not callable(value)
        return UNKNOWN if is_computed else value

    def _kinds_in(self, node: ast.AST, followed: set[str]) -> Iterator[type]:
        """Yield the classes of the existing objects that an expression may evaluate to."""
        name = called_name(node)
        if name and any(name in facts_of(package).tensor_getters for package in registry.imported()):
            return
        if isinstance(node, ast.Name):
            if node.id in self._reach.variables:
                yield from self._reach.variables[node.id].kinds.values()
            if node.id not in followed:
                followed.add(node.id)
                for source in self._sources.get(node.id, ()):
                    yield from self._kinds_in(source, followed)
            return
        value = self._value_of(node) if isinstance(node, (ast.Attribute, ast.Subscript)) else UNKNOWN
        if value is not UNKNOWN and not hasattr(type(value), "__get__") and not issubclass(type(value), CODE):
            yield from survey(value).kinds.values()
            return
        for child in ast.iter_child_nodes(node):
            yield from self._kinds_in(child, followed)


def _owner_of(kind: type, name: str) -> type | None:
    return next((each for each in kind.__mro__ if name in vars(each)), None)


def _is_read_only(owner: str, name: str) -> bool:
    """Return whether a function of a module, or a method of ``"module:Class"``, is declared as read-only."""
    package = registry.package_of(owner)
    declared = facts_of(package).read_only.items()
    return package in _OF_VALUES or any(name in names and re.fullmatch(key, owner) for key, names in declared)


def _is_known_method(kind: type, name: str) -> bool:
    """Return False if a class has a method of this name that may change its instances."""
    owner = _owner_of(kind, name)
    if owner is None or name in _OF_ANY_CLASS:
        return True
    return _is_read_only(f"{home_of(owner)}:{owner.__name__}", name)


def _is_known_function(function: Any, name: str) -> bool:
    if function is UNKNOWN:
        return False
    kind = type(function)
    if kind is MethodType:  # `random.sample` is a method of the global generator
        return home_of(function.__func__) == "random" and function.__name__ == name
    if kind is BuiltinFunctionType and function.__name__ != name:
        return False
    home = home_of(function)
    is_standard = issubclass(kind, CODE) and home.partition(".")[0] in sys.stdlib_module_names
    return is_standard or registry.package_of(home) == "IPython" or _is_read_only(home, name)
