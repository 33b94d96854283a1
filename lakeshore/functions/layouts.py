"""How the arrays and tables of a library keep their data, so that a pickle can share it."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable
from typing import Any, Final

from lakeshore.base.integrations.features import Feature


class Layout:
    """The layout of a class and its subclasses. An integration overrides the methods that apply."""

    nan_module = ""
    """For arrays that can have objects, the module whose ``nan`` stands for a missing item."""

    def reduce(self, obj: Any) -> Any:
        """Reduce an object whose own pickle would lose something. Every release must be able to load it."""
        return NotImplemented

    def reduce_objects(self, array: Any, lines: list[Any]) -> Any:
        """Reduce an array of Python objects, given what loads as its `columns.lines_of`."""
        return NotImplemented

    def as_buffer(self, obj: Any, least_bytes: int) -> Callable[[], tuple[Any, ...]] | None:
        """Return an out-of-band reducer for a large object whose own pickle would copy its data."""
        return None

    def column_starts(self, obj: Any) -> Iterable[int]:
        """Return the addresses at which columns start within the large arrays of a table."""
        return ()

    def reduce_alone(self, obj: Any) -> Any:
        """Reduce a view for this process, if its own pickle would contain all of its base."""
        return self.reduce(obj)

    def copy(self, obj: Any) -> Any:
        """Return a copy that can be changed."""
        return copy.deepcopy(obj)


LAYOUTS: Final = Feature[Layout]("functions")
"""The layouts, by class."""
