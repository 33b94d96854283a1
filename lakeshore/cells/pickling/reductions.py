"""What reducers share: deferred values, and pickles that consist of attributes."""

from __future__ import annotations

import copyreg
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from lakeshore.cells import rebuild
from lakeshore.cells.clients import cursors, sqlite

Reduction = tuple[Any, ...]
"""A result of ``__reduce__``."""
NEW_OBJECT: Final = copyreg.__newobj__  # type: ignore[attr-defined]
REPEATABLE_SETTERS: Final[list[Callable[[Any, Any], None]]] = [
    rebuild.set_dict,
    cursors.update,
    sqlite.update,
]
"""The state setters that can also update a used object. Any other setter may expect a blank one."""


class Call(NamedTuple):
    """A part of a pickle whose value the loading process computes. As a tuple, it gets no number."""

    function: Callable[..., Any]
    arguments: tuple[Any, ...]


def by_attributes(obj: object, changed: Mapping[str, Any] | None = None) -> Reduction:
    """Reduce an object to its ``__dict__`` with the `changed` values, bypassing its ``__getstate__``."""
    return NEW_OBJECT, (type(obj),), {**vars(obj), **(changed or {})}


def with_state(reduced: Any, changed: Mapping[str, Any]) -> Any:
    """Return a reduction with some attributes replaced, provided that its state is a dict."""
    if not changed or not state_of(reduced):
        return reduced
    make, arguments, state, *rest = reduced
    return make, arguments, {**state, **changed}, *rest


def state_of(reduced: Any) -> dict[str, Any]:
    """Return the attributes in a reduction. The result is empty if its state has another form."""
    if isinstance(reduced, tuple) and len(reduced) > 2 and type(reduced[2]) is dict:
        return reduced[2]
    return {}
