"""Keep the grid of ``set_precision``, to which the results of later operations are rounded."""

from __future__ import annotations

import sys
from typing import Any

from lakeshore.base.integrations.facts import Needs
from lakeshore.functions.completions import COMPLETIONS, Sender


def _reduce(geometry: Any, _: Sender) -> tuple[Any, ...] | None:
    shapely = sys.modules["shapely"]
    grid_size = float(shapely.get_precision(geometry))
    if not grid_size:
        return None
    # The points are on the grid already, and this mode keeps their order.
    floating = shapely.set_precision(geometry, 0, "pointwise")
    return shapely.set_precision, (floating, grid_size, "pointwise")


COMPLETIONS.add("shapely:BaseGeometry", _reduce, Needs("keep the precision of geometries", since="2.0"))
