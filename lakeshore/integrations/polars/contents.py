"""The size of data frames and series."""

import math
from typing import Any

from lakeshore.analysis.parts import CONTENTS, Contents
from lakeshore.integrations.polars.objects import object_columns


def _size_bytes(data: Any) -> float:
    return math.inf if object_columns(data) else data.estimated_size()


for _name in ("DataFrame", "Series"):
    CONTENTS.add(f"polars:{_name}", Contents(_size_bytes))
