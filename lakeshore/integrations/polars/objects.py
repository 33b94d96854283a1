"""Find the columns of Python objects, for which older versions of polars panic and print to stderr."""

from __future__ import annotations

import sys
from typing import Any


def object_columns(data: Any) -> list[str]:
    """Return the names of the columns with the dtype `Object` in a data frame or a series."""
    polars = sys.modules["polars"]
    schema = data.schema if isinstance(data, polars.DataFrame) else {data.name: data.dtype}
    return [name for name, dtype in schema.items() if dtype == polars.Object]
