"""Parses a value that a user typed, guided by the types that its parameter accepts."""

from __future__ import annotations

import ast
import builtins
import collections.abc
import contextlib
import datetime as dt
import decimal
import enum
import fractions
import functools
import inspect
import numbers
import os
import pathlib
import re
import sys
import types
import typing
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from types import NoneType
from typing import Any, Final

from lakeshore.base.text import parse_duration, parse_literal, parse_switch

_NO_VALUE: Final[Any] = object()
_SEQUENCES: Final = (list, tuple, set, frozenset)
_FROM_TEXT: Final[dict[type, Callable[[str], Any]]] = {
    Decimal: Decimal,
    Fraction: Fraction,
    dt.date: dt.date.fromisoformat,
    dt.datetime: dt.datetime.fromisoformat,
    dt.timedelta: lambda text: dt.timedelta(seconds=parse_duration(text)),
}
_FORMS: Final[dict[type, str]] = {
    bool: "true or false (also yes, no, on, off, 1, 0)",
    int: "an integer, such as 10000 or 10_000",
    **dict.fromkeys((float, Decimal, Fraction), "a number, such as 0.5"),
    str: "a string",
    bytes: "bytes",
    Path: "a path",
    **dict.fromkeys(_SEQUENCES, "a list, such as a,b or [1, 2]"),
    dict: 'a dict or JSON, such as {"a": 1}',
    dt.date: "a date, such as 2026-05-04",
    dt.datetime: "a date and time, such as 2026-05-04T12:30",
    dt.timedelta: "a duration, such as 1h30m",
}
_WORD: Final = re.compile(r"[^\W\d][\w.-]*")
_STRING: Final = r"""(?<![\w.])[rbRB]?(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")"""
_PADDED: Final = re.compile(r"(?<![\w.])(?<![eE][-+])(?:0\d+|\d+\.\d+0)(?![\w.])")
"""Matches a number whose zeros would be lost by parsing: 08 may be a code, and 1.10 a version."""
_THOUSANDS: Final = re.compile(r"(?:^|,)[-+]?[1-9]\d{0,2}(?:,\d{3})*,0\d\d(?:\.\d*)?(?:,|$)")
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


class BareText(ValueError):
    """Raised for unquoted text that could also be the name of a variable."""


@dataclass(frozen=True, slots=True)
class Reader:
    """Parses the values of one parameter. Its methods raise a `ValueError` that states the expected form.

    Attributes
    ----------
    note : callable
        Called with a hint if a value may not have the type that the user intended.
    is_python : bool
        Whether the value is part of Python code, in which a literal already determines the type.
    needs_quotes : bool
        Whether unquoted text is rejected with `BareText`.
    """

    expected: Expected
    note: Callable[[str], None]
    is_python: bool = False
    needs_quotes: bool = False

    def value(self, text: str) -> Any:
        """Parse one value."""
        word = text.strip()
        expected = self.expected
        literal = _literal(word)
        if word == "None":
            return None
        if not expected.is_known:
            return self._untyped(text, literal)
        if self.is_python and literal is not _NO_VALUE and self._is_as_meant(word):
            if isinstance(expected.example, str) and type(literal) in (int, float):
                self.note(
                    f"{word} is passed as a number, although the parameter's default is {expected.example!r}"
                )
            return literal
        for read in (self._choice, self._scalar, self._parsed, self._sequence, self._text):
            if (value := read(text, literal)) is not _NO_VALUE:
                return value
        return self._of_another_type(text, literal)

    def values(self, text: str) -> list[Any]:
        """Parse a list of values, with or without enclosing brackets."""
        return [reader.value(item) for reader, item in self._items(text.strip(), (self.expected,))]

    def _items(self, word: str, kinds: tuple[Expected, ...]) -> list[tuple[Reader, str]]:
        """Split a list into its items, each with a reader. `kinds` has one entry in total or one per item."""
        inner = _within_brackets(word)
        items = _split(word if inner is None else inner)
        if inner is None and _THOUSANDS.search(word) and not all(each.takes_text for each in kinds):
            raise ValueError(_SEPARATORS)
        if "" in items:
            raise ValueError(
                "the list has an empty item. To pass an empty string as an item, use a pair of quotes ('')"
            )
        if len(kinds) > 1 and len(items) != len(kinds):
            raise ValueError(f"expected {len(kinds)} values, got {len(items)}")
        # In a Python literal such as ['sqrt', 0.5], the quotes determine which items are strings.
        is_source = self.is_python or (inner is not None and _literal(word) is not _NO_VALUE)
        is_python = is_source and not _is_padded(word)
        return [
            (
                replace(self, expected=kinds[n % len(kinds)], is_python=is_python),
                item,
            )
            for n, item in enumerate(items)
        ]

    def _is_as_meant(self, word: str) -> bool:
        """Return whether a Python literal keeps its own type, as 0.1 does if the default is "auto"."""
        expected = self.expected
        if word in ("true", "false", "null") or _is_padded(word) or len(_split(word)) > 1:
            return False
        if expected.takes(str):
            is_word = isinstance(expected.example, str) and _WORD.fullmatch(expected.example) is not None
            return is_word or (_within_brackets(word) is not None and not expected.takes(*_SEQUENCES))
        return not expected.is_strict and expected.takes(*_SEQUENCES) and not expected.items

    def _choice(self, text: str, literal: Any) -> Any:
        word = literal if isinstance(literal, str) else text.strip()
        choices = self.expected.choices
        exact = [each for each in choices if word in _spellings(each)]
        equal = [each for each in choices if type(each) is type(literal) and each == literal]
        members = [each for each in choices if isinstance(each, enum.Enum)]
        other_case = [each for each in members if word.lower() in map(str.lower, _spellings(each))]
        found = (equal or exact if isinstance(literal, str) else exact or equal) or other_case
        if len(found) > 1 and members:
            raise ValueError(f"ambiguous value. Write {' or '.join(map(_spelling, found))}")
        return found[0] if found else _NO_VALUE

    def _scalar(self, text: str, literal: Any) -> Any:
        word = text.strip()
        takes = self.expected.takes
        if self.expected.takes_text:
            if word == "null" and takes(NoneType):
                return None
            if _is_padded(word) and takes(int, float):
                return self._untyped(text, literal)
        elif word.lower() in ("null", "none"):
            return None
        if takes(int, float) and (number := self._number(word, literal)) is not _NO_VALUE:
            return number
        # Parse a quoted 'no' as well, because the string would be truthy.
        switch = literal if isinstance(literal, str) and not self.expected.takes_text else word
        if takes(bool) and switch:
            with contextlib.suppress(ValueError):
                return parse_switch(switch)
        return literal if takes(dict) and isinstance(literal, dict) else _NO_VALUE

    def _number(self, word: str, literal: Any) -> Any:
        if type(literal) is int:
            return literal
        with contextlib.suppress(ValueError):
            return int(word)
        try:
            number = literal if type(literal) is float else float(word)
        except ValueError:
            return _NO_VALUE
        if not self.expected.takes(float) and re.fullmatch(r"[1-9]\d{0,2}\.000", word):
            raise ValueError(
                "ambiguous number: the dot could be a decimal point or a thousands separator. Write "
                f"{word[:-4]} or {word.replace('.', '')}"
            )
        only_whole = self.expected.is_strict and not self.expected.takes(float)
        is_whole = number.is_integer() and abs(number) < 2**53
        if is_whole and self.expected.takes(int) and (only_whole or "e" in word.lower()):
            return int(number)
        return _NO_VALUE if only_whole else number

    def _parsed(self, text: str, literal: Any) -> Any:
        for kind, parse in _FROM_TEXT.items():
            if self.expected.takes(kind):
                with contextlib.suppress(ValueError, ArithmeticError):
                    return parse(literal if isinstance(literal, str) else text.strip())
        return _NO_VALUE

    def _sequence(self, text: str, literal: Any) -> Any:
        word = text.strip()
        expected = self.expected
        kinds = [kind for kind in _SEQUENCES if expected.takes(kind)]
        if not kinds or isinstance(literal, dict):
            return _NO_VALUE
        if _within_brackets(word) is None:
            if expected.takes_text and not isinstance(literal, tuple):
                return _NO_VALUE
            # A single number is often shorthand for a tuple, as in size=3 for (3, 3).
            is_whole_value = isinstance(literal, str) or (kinds == [tuple] and type(literal) in (int, float))
            if is_whole_value and not expected.is_strict:
                return _NO_VALUE
            if word.startswith(("[", "(")) and len(_split(word)) == 1:
                return _NO_VALUE
        items = [reader.value(item) for reader, item in self._items(word, expected.items or (Expected(),))]
        try:
            return (type(literal) if type(literal) in kinds else kinds[0])(items)
        except TypeError:  # an unhashable item in a set
            return _NO_VALUE

    def _text(self, text: str, literal: Any) -> Any:
        expected = self.expected
        if not expected.takes_text:
            return _NO_VALUE
        if expected.takes(bytes) and isinstance(literal, bytes):
            return literal
        is_source = re.match(rf"[\[({{]|{_STRING}", text.strip()) and isinstance(literal, (*_SEQUENCES, dict))
        if is_source and not expected.is_strict:
            return _NO_VALUE
        value = literal if isinstance(literal, str) else self._bare(text)
        if not expected.takes(str, Path):
            return value.encode("utf-8", "surrogateescape")  # restores the non-UTF-8 bytes of a command line
        if expected.takes(str) or "://" in value:  # a path would drop one of the slashes
            return value
        return Path(value) if value else _NO_VALUE

    def _of_another_type(self, text: str, literal: Any) -> Any:
        """Accept a value that is clearly meant to have another type than expected, and reject any other."""
        word = text.strip()
        expected = self.expected
        is_clear = literal is not _NO_VALUE and (
            len(_split(word)) == 1 or not expected.takes(bool, int, float)
        )
        is_free = not expected.is_strict or (not expected.choices and self.is_python)
        if is_clear and (is_free or (isinstance(literal, str) and not expected.choices)):
            return literal
        if not expected.is_strict and not expected.takes(bool) and _WORD.fullmatch(word):
            value = self._bare(text)
            self.note(
                f"{word} is passed as a string, although the parameter's default is {expected.example!r}"
            )
            return value
        forms = dict.fromkeys(form for kind, form in _FORMS.items() if expected.takes(kind))
        choices = [f"one of {', '.join(map(_spelling, expected.choices))}"] if expected.choices else []
        other = ""
        if not expected.is_strict:
            other = (
                f". To pass a tuple, write ({word})"
                if isinstance(literal, tuple)
                else f". To pass a string, {_quote(word)}"
            )
        raise ValueError(f"expected {', or '.join([*choices, *forms])}{other}")

    def _untyped(self, text: str, literal: Any) -> Any:
        """Return the literal, or else the text, with a note if the user may have meant another type."""
        word = text.strip()
        if _THOUSANDS.search(word):
            raise ValueError(_SEPARATORS)
        if word in ("inf", "-inf", "nan"):
            return float(word)
        if literal is not _NO_VALUE:
            if isinstance(literal, float) and _is_padded(word):
                self.note(f"{word} is passed as the number {literal}. To pass a string, {_quote(word)}")
            return literal
        value = self._bare(text)
        if re.fullmatch(r"(?i)yes|no|on|off|none|0\d+|\d+/\d+|[\[{].*[\]}]", word):
            self.note(f"{word} is passed as a string. To get another type, annotate the parameter")
        return value

    def _bare(self, text: str) -> str:
        if self.needs_quotes and not text.strip()[:1].isdigit():
            raise BareText(text)
        return text


_SEPARATORS: Final = (
    "ambiguous value: it could be one number with thousands separators, or several numbers. "
    "Write a number as 10000 or 10_000, and a list as [10, 0]"
)


def _literal(word: str) -> Any:
    try:
        return parse_literal(word)
    except ValueError:
        return _NO_VALUE


def _is_padded(word: str) -> bool:
    return _PADDED.search(re.sub(_STRING, "", word)) is not None


def _quote(word: str) -> str:
    return "quote it twice" if re.search("['\"]", word) else f'quote it twice, as "{word!r}"'


def _spellings(choice: object) -> tuple[str, ...]:
    if isinstance(choice, enum.Enum):
        return f"{type(choice).__name__}.{choice.name}", choice.name, str(choice.value)
    return (str(choice),)


def _spelling(choice: object) -> str:
    return _spellings(choice)[0]


def _marks(word: str) -> list[tuple[int, str, int]]:
    """Return the index, character and nesting depth of each bracket and comma outside quotes."""
    marks = []
    depth = 0
    for match in re.finditer(rf"{_STRING}|[][(){{}},]", word):
        if len(mark := match[0]) == 1:
            depth -= mark in ")]}"
            marks.append((match.start(), mark, depth))
            depth += mark in "([{"
    return marks


def _within_brackets(word: str) -> str | None:
    """Return the text inside a pair of brackets that encloses the whole string, or None."""
    outer = [place for place, _, depth in _marks(word) if depth <= 0]
    return word[1:-1] if word[:1] + word[-1:] in ("[]", "()", "{}") and outer == [0, len(word) - 1] else None


def _split(word: str) -> list[str]:
    """Split a string at the commas outside quotes and brackets. A trailing comma is allowed."""
    commas = [place for place, mark, depth in _marks(word) if mark == "," and depth == 0]
    items = [word[a + 1 : b].strip() for a, b in zip([-1, *commas], [*commas, len(word)], strict=True)]
    return items if items[-1] else items[:-1]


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
