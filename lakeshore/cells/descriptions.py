"""Describe a cell's variables for readers that do not load them, such as the web page.

A description never calls `repr` on a user's object, and never shows a string, which may be a secret.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection, Mapping
from types import FunctionType, ModuleType
from typing import Any, Final

from lakeshore.analysis.search import Search
from lakeshore.base import panics
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Trait
from lakeshore.base.text import one_line, plural
from lakeshore.cells import arrays
from lakeshore.metrics.numbers import is_number

_CODE: Final = {ModuleType: "module", FunctionType: "function", type: "class"}
_UNITS: Final = {str: "character", bytes: "byte"} | dict.fromkeys((list, tuple, dict, set), "item")
_MOST_SEARCHED: Final = 20_000
"""The maximum number of objects per variable that are searched for a changed one."""


def descriptions(
    variables: Mapping[str, Any], assigned: Collection[str], changed: Collection[object] = ()
) -> dict[str, str]:
    """Describe the `assigned` variables, and those that contain one of the `changed` objects."""
    wanted = set(map(id, changed))
    memory = arrays.Anchors(filter(arrays.has_views, changed))
    return {
        name: one_line(describe(value), 80)
        for name, value in variables.items()
        if name in assigned or (wanted and _holds(value, wanted, memory))
    }


def describe(value: Any) -> str:
    """Return a number's value, or else a value's type with its shape or length."""
    kind = type(value)
    for base, word in _CODE.items():
        if issubclass(kind, base):
            return word
    for base, unit in _UNITS.items():
        if kind is base:
            return f"{kind.__name__}, {len(value):,} {plural(len(value), unit)}"
    # another package's object, such as a model, which has no shape
    with contextlib.suppress(Exception), panics.AsErrors():
        if value is None or kind in (bool, int, float):
            return str(value)
        if registry.has_trait(getattr(kind, "__module__", ""), Trait.HAS_SHAPES):
            if is_number(value):
                return str(value)
            return f"{kind.__name__}, shape {tuple(value.shape)}"
    return kind.__name__


def shape_in(description: str) -> tuple[int, ...]:
    """Return the shape in a result of `describe`. It is empty if there is none."""
    found = re.fullmatch(r"\w+, shape \(([\d, ]+)\)", description)
    return tuple(map(int, re.findall(r"\d+", found[1]))) if found else ()


def length_in(description: str) -> int | None:
    """Return the length or the first dimension in a result of `describe`, or None."""
    found = re.match(r"\w+, (shape \()?(?P<length>[\d,]+)", description)
    return int(found["length"].replace(",", "")) if found else None


def _holds(value: object, wanted: set[int], memory: arrays.Anchors) -> bool:
    """Return whether a value contains an object with one of these ids, or a view of this memory."""
    parts = Search(_MOST_SEARCHED).through([value])
    return any(id(obj) in wanted or _is_view(obj, memory) for obj in parts)


def _is_view(obj: Any, memory: arrays.Anchors) -> bool:
    """Return whether an array or a tensor lies in this memory. A change to a view is one to its anchor."""
    if next(iter(memory), None) is None:
        return False
    address = arrays.address_of_tensor(obj)
    if address:
        obj = arrays.Span(address, address + 1, obj, writable=False).array()
    return arrays.has_views(obj) and memory.around(obj) is not None
