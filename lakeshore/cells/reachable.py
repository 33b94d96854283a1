"""Find the objects that the values of a notebook share with others."""

from __future__ import annotations

import math
from collections.abc import Container, Iterable, Iterator
from types import CodeType, FunctionType
from typing import Any

from lakeshore.analysis.parts import attributes_of_class, held_by
from lakeshore.analysis.search import Search


def parts_of(
    values: Iterable[Any], namespace: dict[str, Any], ends: Container[int] = (), most: float = math.inf
) -> Iterator[Any]:
    """Yield values and the objects in them, up to the objects whose `id` is in `ends`.

    The search omits the notebook's `namespace`. It finds modules and their classes but does not enter them,
    since their state is not part of a variable.
    """
    return Search(most, code=_held_by, ends=ends, without=[namespace], follows_links=True).through(values)


def referents(obj: Any) -> list[Any]:
    """Return the objects that `parts_of` finds directly within an object."""
    return list(Search(code=_held_by, follows_links=True).parts_of(type(obj), [obj]))


def _held_by(definition: Any) -> list[Any]:
    kind = type(definition)
    is_notebooks = issubclass(kind, type) and attributes_of_class(definition).get("__module__") == "__main__"
    return held_by(definition) if is_notebooks or kind is FunctionType else []


def notebook_code(obj: Any, namespace: dict[str, Any]) -> list[CodeType]:
    """Return the code of an object that is one of the notebook's functions, as a list of at most one item."""
    if type(obj) is FunctionType and obj.__globals__ is namespace:
        return [obj.__code__]
    return []
