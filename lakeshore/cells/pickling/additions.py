"""Add attributes to a pickle whose state has a format of its own."""

from __future__ import annotations

from typing import Any

from lakeshore.cells.pickling.reductions import REPEATABLE_SETTERS, Reduction
from lakeshore.cells.pickling.structures import complete


def with_attributes(obj: Any, attributes: dict[str, Any]) -> Reduction:
    """Return an object's own reduction, which then also sets these attributes."""
    make, arguments, state, *_ = obj.__reduce_ex__(5)
    return make, arguments, (state, attributes), None, None, complete


REPEATABLE_SETTERS.append(complete)
