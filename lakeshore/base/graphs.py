"""Follow the links of a graph that may have cycles, and that may be too deep for recursion."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from typing import TypeVar

Node = TypeVar("Node", bound=Hashable)


def reached_from(starts: Iterable[Node], links_of: Callable[[Node], Iterable[Node] | None]) -> set[Node]:
    """Return some nodes, and those that they lead to at any depth.

    `links_of` is called once for each node. It may return None, as the ``get`` method of a dict does.
    """
    found = set(starts)
    todo = list(found)
    while todo:
        new = set(links_of(todo.pop()) or ()) - found
        found |= new
        todo += new
    return found
