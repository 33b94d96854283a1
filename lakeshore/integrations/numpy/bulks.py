"""Read NumPy's scalars without a Python call for each item."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lakeshore.cells.bulks.columns import CONVERTERS


def _converter_for(kind: type) -> Callable[[Any], object] | None:
    import numpy as np

    # A `timedelta64` is an integer, but also has a unit.
    if kind.__module__ != "numpy" or kind is np.timedelta64:
        return None
    if kind is np.str_:
        return str.encode
    if not issubclass(kind, (np.bool_, np.integer, np.float16, np.float32, np.float64)):
        return None
    return int if hasattr(kind, "__index__") else float


CONVERTERS.add("numpy:generic", _converter_for)
