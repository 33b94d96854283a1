"""Determines the types that a parameter accepts from its annotation or its default value."""

from __future__ import annotations

import ast
import builtins
import collections.abc
import datetime as dt
import decimal
import enum
import fractions
import functools
import inspect
import numbers
import os
import pathlib
import sys
import types
import typing
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

_CLASSES: Final[dict[Any, type]] = {
    **{each: each for each in (types.NoneType, bool, int, float, str, bytes)},
    **{each: each for each in (list, tuple, set, frozenset, dict)},
    **{each: each for each in (dt.date, dt.datetime, dt.timedelta, decimal.Decimal, fractions.Fraction)},
    **dict.fromkeys((collections.abc.Sequence, collections.abc.Iterable, collections.abc.Collection), list),
    **dict.fromkeys((collections.abc.Mapping, collections.abc.MutableMapping), dict),
    collections.abc.Set: set,
    os.PathLike: pathlib.Path,
}
"""Maps each supported annotation to the class of the parsed value."""
_MODULES: Final = (builtins, typing, pathlib, dt, decimal, fractions, os)
"""Fallbacks for names that are imported only for type checking, or in a cell that has not run."""


@dataclass(frozen=True, slots=True)
class Expected:
    """The values that a parameter accepts. If `classes` and `choices` are empty, the type is unknown.

    Attributes
    ----------
    choices : tuple
        The values of a `Literal` or the members of an `Enum`.
    items : tuple of Expected
        The item types of a list, set or tuple: either one for all items or one per position.
    is_strict : bool
        Whether other types are rejected. True for an annotation; a default value is only an example.
    example : object
        The default value from which the types were inferred.
    """

    classes: frozenset[type] = frozenset()
    choices: tuple[Any, ...] = ()
    items: tuple[Expected, ...] = ()
    is_strict: bool = False
    example: object = None

    @property
    def is_known(self) -> bool:
        """Whether any type other than None is known."""
        return bool(self.choices or self.classes - {types.NoneType})

    @property
    def takes_text(self) -> bool:
        """Whether any text is a valid value: as a string, a path or bytes."""
        return self.takes(str, pathlib.Path, bytes)

    def takes(self, *classes: type) -> bool:
        """Return whether the parameter accepts any of these classes."""
        return not self.classes.isdisjoint(classes)


def expected_by(fn: Callable[..., Any], parameter: inspect.Parameter | None) -> Expected:
    """Return what a parameter of `fn` accepts. String annotations are resolved without `eval`."""
    if parameter is None:
        return Expected()
    annotated = _of_annotation(parameter.annotation, _globals_of(fn))
    default = parameter.default
    if not annotated.is_known:
        return _of_default(default)
    if default is None:
        return replace(annotated, classes=annotated.classes | {types.NoneType})
    if type(default) is str and not annotated.takes(str, pathlib.Path) and default not in annotated.choices:
        return replace(annotated, choices=(*annotated.choices, default))  # as in `size: int = "auto"`
    return annotated


def _globals_of(fn: Any) -> Mapping[str, Any]:
    while isinstance(fn, functools.partial):
        fn = fn.func
    fn = inspect.unwrap(fn)
    module = sys.modules.get(fn.__module__) if isinstance(fn, type) else None
    return vars(module) if module is not None else getattr(fn, "__globals__", {})


def _of_default(default: object) -> Expected:
    if (
        isinstance(default, numbers.Real)
        and type(default) not in _CLASSES
        and not isinstance(default, enum.Enum)
    ):
        default = int(default) if isinstance(default, numbers.Integral) else float(default)  # NumPy's
    kind = type(default)
    if isinstance(default, enum.Enum):
        return _of_annotation(kind, {})
    if isinstance(default, (list, tuple, set, frozenset)) and kind in _CLASSES:
        is_uniform = len({type(item) for item in default}) == 1
        items = (_of_default(next(iter(default))),) if is_uniform else ()
        return Expected(frozenset({kind}), items=items, example=default)
    return replace(_of_annotation(kind, {}), is_strict=False, example=default)


def _of_annotation(annotation: Any, names: Mapping[str, Any], depth: int = 0) -> Expected:
    def of(inner: Any) -> Expected:
        return _of_annotation(inner, names, depth + 1)

    origin = typing.get_origin(annotation) or annotation
    arguments = typing.get_args(annotation)
    if depth > 8:  # an alias may refer to itself
        return Expected()
    if isinstance(annotation, (str, typing.ForwardRef)):
        return of(_evaluate(annotation if isinstance(annotation, str) else annotation.__forward_arg__, names))
    if type(annotation).__name__ in ("TypeAliasType", "NewType"):
        return of(getattr(annotation, "__supertype__", None) or _evaluate("a.__value__", {"a": annotation}))
    if arguments and origin in (typing.Annotated, typing.Final):
        return of(arguments[0])
    if arguments and origin in (typing.Union, types.UnionType):
        return _union(map(of, arguments))
    if origin is typing.Literal:
        classes = frozenset(type(each) for each in arguments if each is None or isinstance(each, bool))
        return Expected(classes, arguments, is_strict=True)
    if annotation is None:
        origin = types.NoneType
    if not isinstance(origin, type):
        return Expected()
    if issubclass(origin, enum.Enum):
        return Expected(choices=tuple(origin), is_strict=not issubclass(origin, enum.Flag))
    kind = pathlib.Path if issubclass(origin, pathlib.PurePath) else _CLASSES.get(origin)
    if kind is None:
        return Expected()
    is_sequence = kind in (list, tuple, set, frozenset)
    items = tuple(of(each) for each in arguments if each is not Ellipsis) if is_sequence else ()
    return Expected(frozenset({kind}), items=items, is_strict=True)


def _union(members: Iterable[Expected]) -> Expected:
    members = list(members)
    items = [each.items for each in members if each.items]
    return Expected(
        frozenset().union(*(each.classes for each in members)),
        tuple(choice for each in members for choice in each.choices),
        items[0] if items and all(each == items[0] for each in items) else (),
        all(each.is_strict for each in members),
    )


def _evaluate(text: str, names: Mapping[str, Any]) -> Any:
    """Resolve the source text of an annotation to a type, using `object` for each unknown part."""

    def standard(name: str) -> Any:
        return next((vars(module)[name] for module in _MODULES if name in vars(module)), object)

    def value(node: ast.expr) -> Any:
        match node:
            case ast.Name(id=name):
                return names[name] if name in names else standard(name)
            case ast.Attribute(value=base, attr=name):
                return getattr(value(base), name, None) or standard(name)
            case ast.BinOp(left=left, op=ast.BitOr(), right=right):
                return typing.Union[value(left), value(right)]  # noqa: UP007 - either may be a string
            case ast.Subscript(value=base, slice=index):
                generic = value(base)
                return object if generic is object else generic[value(index)]
            case ast.Tuple(elts=items):
                return tuple(map(value, items))
            case ast.Constant() | ast.UnaryOp():
                return ast.literal_eval(node)
        return object

    try:
        return value(ast.parse(text.strip(), mode="eval").body)
    except (SyntaxError, TypeError, ValueError, NameError):
        return object
