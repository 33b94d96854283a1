"""Find the objects that a notebook displays as more than plain text. Workers and panels use the same rule."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

from lakeshore.analysis.primitives import PLAIN_TYPES
from lakeshore.worker.display import PLOTTING

_FORMS: Final = ("png", "jpeg", "svg", "html", "markdown", "latex", "json", "javascript", "pdf", "mimebundle")
_METHODS: Final = frozenset({"_ipython_display_", *(f"_repr_{form}_" for form in _FORMS)})
"""See https://ipython.readthedocs.io/en/stable/config/integrating.html."""
_MOST_ITEMS: Final = 64
"""The number of items of a yielded dict that are examined."""


def is_rich(obj: object) -> bool:
    """Return whether an object may have a form other than plain text."""
    kind = type(obj)
    if kind in PLAIN_TYPES:
        return False
    has_method = any(not vars(base).keys().isdisjoint(_METHODS) for base in kind.__mro__)
    return has_method or PLOTTING.for_class(kind) is not None


def rich_items(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the rich ones among the first items of a dict with their keys, or a rich value with ``""``."""
    if not isinstance(value, dict):
        if is_rich(value):
            yield "", value
        return
    for key, item in islice(value.items(), _MOST_ITEMS):
        if is_rich(item):
            yield str(key), item


def step_caption(value: Any) -> str:
    """Return a caption such as ``"epoch 3"`` for the rich items of a yielded dict, or ``""``."""
    for name in ("epoch", "step") if isinstance(value, dict) else ():
        if type(value.get(name)) is int and value[name].bit_length() < 64:
            return f"{name} {value[name]}"
    return ""
