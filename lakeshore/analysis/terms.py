"""Find out what an expression stands for, without running any of the user's code."""

from __future__ import annotations

import ast
import contextlib
import inspect
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations.facts import Role, Trait
from lakeshore.base.integrations.registry import facts_of, has_role, has_trait, package_of

UNKNOWN: Final = object()
_SET_OPERATORS: Final = (ast.BitOr, ast.BitAnd, ast.BitXor, ast.Sub)
_SET_METHODS: Final = ("union", "intersection", "difference", "symmetric_difference", "copy")


class Term(NamedTuple):
    """What is known about an expression.

    Attributes
    ----------
    text : str
        Its source, in which local names are replaced by what they stand for.
    value : object
        Its value, or `UNKNOWN`.
    is_set : bool
        Whether it is a set.
    items : object
        For a set, a collection with the same items, or `UNKNOWN`.
    sample : object
        One of its items, or `UNKNOWN`.
    """

    text: str
    value: Any = UNKNOWN
    is_set: bool = False
    items: Any = UNKNOWN
    sample: Any = UNKNOWN


def term_of(text: str, value: Any) -> Term:
    """Return the term of an expression whose value is known."""
    if type(value) in (set, frozenset):
        return Term(text, value, is_set=True, items=value, sample=_first(value))
    return Term(text, value, sample=_first(value))


class Scope:
    """The names that a cell or a function can use.

    Attributes
    ----------
    assigned : dict
        The terms of its parameters, and of the names that it has assigned so far.
    """

    def __init__(self, namespace: Mapping[str, Any]) -> None:
        self.namespace = namespace
        self.assigned: dict[str, Term] = {}

    def term(self, node: ast.expr) -> Term:
        """Return what an expression stands for."""
        match node:
            case ast.Name(name) if name in self.assigned:
                return self.assigned[name]
            case ast.Name(name):
                return term_of(name, self.namespace.get(name, UNKNOWN))
            case ast.Attribute(owner, name):
                base = self.term(owner)
                return term_of(f"{base.text}.{name}", _attribute(base.value, name))
            case ast.Subscript(owner, index):
                base = self.term(owner)
                key = self.term(index)
                return term_of(f"{base.text}[{key.text}]", _item(base.value, key.value))
            case ast.Call(ast.Name("set" | "frozenset"), [argument]):
                given = self.term(argument)
                return Term(f"set({given.text})", is_set=True, items=given.value, sample=given.sample)
            case ast.Call(ast.Attribute(owner, method), arguments):
                base = self.term(owner)
                texts = ", ".join(self.term(argument).text for argument in arguments)
                return _result_of(base, method, f"{base.text}.{method}({texts})")
            case ast.BinOp(left, operator) if isinstance(operator, _SET_OPERATORS):
                return _result_of(self.term(left), "union", ast.unparse(node))
            case ast.SetComp():
                return Term(ast.unparse(node), is_set=True)
            case ast.Constant() | ast.List() | ast.Tuple() | ast.Set() | ast.Dict():
                with contextlib.suppress(ValueError, TypeError):  # it is not a literal
                    return term_of(ast.unparse(node), ast.literal_eval(node))
        return Term(ast.unparse(node), is_set=isinstance(node, ast.Set))


def _result_of(owner: Term, method: str, text: str) -> Term:
    """Return the term of a method's result, if a built-in type tells anything about it."""
    if owner.is_set and method in _SET_METHODS:
        return Term(text, is_set=True, sample=owner.sample)
    if type(owner.value) is str and method in ("split", "splitlines", "lower"):
        return Term(text, sample="")
    if issubclass(type(owner.value), dict) and method in ("keys", "values", "items"):
        view = getattr(dict, method)(owner.value)
        return Term(text, sample=next(iter(view), UNKNOWN))
    return Term(text)


def _is_of(value: object, role: Role) -> bool:
    kind = type(value)
    return has_role(kind, role, exactly=True) and has_trait(kind.__module__, Trait.INDEXES_CHEAPLY)


def _attribute(owner: Any, name: str) -> Any:
    if owner is UNKNOWN:
        return UNKNOWN
    found = inspect.getattr_static(owner, name, UNKNOWN)
    if found is UNKNOWN and _is_of(owner, Role.TABLE):
        return _item(owner, name)
    return _part_of_model(owner, name) if found is UNKNOWN else found


def _part_of_model(owner: Any, name: str) -> Any:
    """Return a parameter, a buffer or a layer of a model."""
    packages = {package_of(getattr(base, "__module__", "")) for base in type(owner).__mro__}
    for table in (name for package in packages for name in facts_of(package).attribute_tables):
        parts = inspect.getattr_static(owner, table, None)
        if issubclass(type(parts), dict) and name in parts:
            return parts[name]
    return UNKNOWN


def _item(owner: Any, key: Any) -> Any:
    if type(key) not in (str, int):
        return UNKNOWN
    if issubclass(type(owner), dict):
        return dict.get(owner, key, UNKNOWN)
    if type(owner) in (list, tuple) or _is_of(owner, Role.TABLE):
        with contextlib.suppress(LookupError, TypeError):
            return owner[key]
    return _part_of_model(owner, str(key))


def _first(value: Any) -> Any:
    is_array = _is_of(value, Role.ARRAY) and value.ndim > 0
    if type(value) in (str, list, tuple, dict, set, frozenset) or is_array or _is_of(value, Role.COLUMN):
        return next(iter(value), UNKNOWN)
    return UNKNOWN
