"""Parses ``-a NAME=VALUE`` and ``--grid NAME=LIST`` into keyword arguments, for the CLI and the magics."""

from __future__ import annotations

import ast
import contextlib
import itertools
import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from inspect import Parameter
from pathlib import Path
from typing import Any, Final

from lakeshore.base.text import nearest, one_line, parse_literal
from lakeshore.functions.source import label_of, signature_of
from lakeshore.functions.typed_values import BareText, Reader, expected_by

MOST_CALLS: Final = 2_000_000
"""The maximum number of combinations of the grids. All their jobs are in memory until they are stored."""
_RANGE: Final = re.compile(r"range(\(.+\))")
_DATES: Final = re.compile(r"[\[( ]*(?:\d{4}-(?:0?[1-9]|1[0-2])-\d\d?[, ]*)+[\]) ]*")
"""Matches dates, which Python would evaluate as subtractions."""
_PLAIN: Final = re.compile(r"\[[\w./~:, -]+\]|[\w./~:,-]+")
"""Matches text that is unlikely to be a mistyped expression."""
_LIST: Final = "expected a list of values, such as {}=[0.1, 0.2]"


def read_calls(
    fn: Callable[..., Any],
    arguments: Sequence[tuple[str, str]],
    grids: Sequence[tuple[str, str]],
    *,
    note: Callable[[str], None],
    namespace: dict[str, Any] | None = None,
    most_values: int | None = None,
) -> list[dict[str, Any]]:
    """Return the keyword arguments for each call of `fn`, one call per combination of the grid values.

    Parameters
    ----------
    arguments, grids : sequence of (str, str)
        The name and the unparsed value of each ``-a`` and each ``--grid`` option.
    note : callable
        Called with a hint if a value may not have the type that the user intended.
    namespace : dict, optional
        The variables of a notebook. If given, a value can be any Python expression.
    most_values : int, optional
        The number of values after which a grid is cut off, for a caller with a lower limit than `MOST_CALLS`.

    Raises
    ------
    ValueError
        If a name is unknown or repeated, if a value is ambiguous or has the wrong type, or if the grids have
        more than `MOST_CALLS` combinations.
    """
    __tracebackhide__ = True
    parameters = _parameters(fn, [name for name, _ in (*arguments, *grids)])

    def read(name: str, text: str, *, is_grid: bool, most: int = 0) -> Any:
        __tracebackhide__ = True
        given = f"{'--grid' if is_grid else '-a'} {name}={one_line(text, 80)}"
        reader = Reader(expected_by(fn, parameters[name]), lambda sentence: note(f"{given}: {sentence}"))
        typed = (lambda reader: _axis(reader, name, text)) if is_grid else (lambda reader: reader.value(text))
        try:
            value = typed(reader) if namespace is None else _expression(typed, reader, text, namespace)
            if not is_grid:
                return value
            is_list = isinstance(value, Iterable) and not isinstance(value, str)
            values = list(itertools.islice(value, most)) if is_list else []
            if not values:
                raise ValueError(_LIST.format(name))
        except ValueError as error:
            raise ValueError(f"{given}: {error}") from error.__cause__
        return values

    fixed = {name: read(name, text, is_grid=False) for name, text in arguments}
    # A range is counted without being built. Any other grid counts as one value until it has been read.
    sizes = {name: 1 if most_values else _least_size(text) for name, text in grids}
    _check_size(sizes.values())
    axes = {}
    for name, text in grids:
        del sizes[name]
        room = MOST_CALLS // math.prod(sizes.values())
        axes[name] = read(name, text, is_grid=True, most=most_values or room + 1)  # it may be endless
        sizes[name] = len(axes[name])
        _check_size(sizes.values())
    return [fixed | dict(zip(axes, point, strict=True)) for point in itertools.product(*axes.values())]


def _check_size(sizes: Iterable[int]) -> None:
    n_calls = math.prod(sizes)
    if n_calls > MOST_CALLS:
        raise ValueError(
            f"--grid has at least {n_calls:,} combinations, but one submission can have at most "
            f"{MOST_CALLS:,} jobs. Use fewer values, let each job loop over some of them, or submit the grid "
            "in parts"
        )


def _least_size(text: str) -> int:
    """Return the length of a literal range, and 1 for any other grid."""
    values = _range_in(text)
    if not values:
        return 1
    return values.index(values[-1]) + 1  # `len` fails beyond 64 bits


def _range_in(text: str) -> range | None:
    """Return the value of a text such as ``range(0, 10, 2)``, or None if it is not a literal range."""
    match = _RANGE.fullmatch(text.strip())
    if match is None:
        return None
    try:
        bounds = parse_literal(match[1])
        return range(*bounds) if isinstance(bounds, tuple) else range(bounds)
    except (TypeError, ValueError):
        return None


def _parameters(fn: Callable[..., Any], names: Sequence[str]) -> Mapping[str, Parameter | None]:
    """Map each name to the parameter that receives it, or to None if the function has no signature."""
    for name in names:
        if names.count(name) > 1:
            raise ValueError(
                f"argument {name} is given twice. Pass it only once: use -a for a single value, or --grid "
                f"{name}=[A, B] for several values"
            )
    try:
        parameters = signature_of(fn).parameters
    except (TypeError, ValueError):
        return dict.fromkeys(names)
    rest = next((each for each in parameters.values() if each.kind is each.VAR_KEYWORD), None)
    for name in names:
        if rest is None and name not in parameters:
            has = f"its parameters are {', '.join(map(repr, parameters))}"
            has = has if parameters else "it takes no arguments"
            hint = nearest(repr(name), map(repr, parameters))
            raise ValueError(f"{label_of(fn)}() has no parameter {name!r}; {has}.{hint}".rstrip("."))
    return {name: parameters.get(name, rest) for name in names}


def _axis(reader: Reader, name: str, text: str) -> list[Any]:
    """Return the values of one grid."""
    if _RANGE.fullmatch(text.strip()):
        numbers = _range_in(text)
        if numbers is None:
            raise ValueError("expected a range of integers, such as range(0, 10, 2)")
        text = repr(list(numbers))
    with contextlib.suppress(ValueError):
        if isinstance(parse_literal(text), dict):
            text = f"[{text}]"
    values = reader.values(text)
    is_one_text = values == [word := text.strip("[] ")] and not word.isidentifier()
    if is_one_text and not (reader.expected.takes(str, Path) or reader.expected.choices):  # such as 1..5
        raise ValueError(_LIST.format(name))
    return values


def _expression(typed: Callable[[Reader], Any], reader: Reader, text: str, namespace: dict[str, Any]) -> Any:
    """Evaluate a Python expression. `typed` parses literals and text that Python cannot evaluate.

    An undefined name is never treated as a string, because it may be a variable whose cell has not run yet.
    """
    __tracebackhide__ = True
    try:
        ast.literal_eval(text)
    except (ValueError, TypeError, SyntaxError, MemoryError, RecursionError) as error:
        if _DATES.fullmatch(text) or (isinstance(error, SyntaxError) and _PLAIN.fullmatch(text)):
            return typed(reader)
    else:
        return typed(replace(reader, is_python=True))
    try:
        return eval(text, namespace)  # noqa: S307 - the user's own expression
    except Exception as error:
        fix = ""
        if isinstance(error, NameError):
            try:
                return typed(replace(reader, needs_quotes=True))
            except BareText as bare:
                fix = f". To pass a string, write {str(bare)!r}"
            except ValueError as refusal:
                fix = (
                    ". Reading the text as a plain value instead of a Python expression also failed: "
                    f"{refusal}"
                )
        raise ValueError(f"{type(error).__name__}: {error}{fix}") from error
