"""Save a large buffer once, however many arrays are slices of it."""

from __future__ import annotations

import sys
from typing import Any

from lakeshore.cells.pickling.table import Table
from lakeshore.kernel.saving.features import LEAN_REDUCERS, SINGLETONS
from lakeshore.kernel.undo.features import FROZEN
from lakeshore.wire.large import LARGE


def _reduce_buffer(buffer: Any, _: Table, known: dict[Any, Any]) -> Any:
    if buffer.size < LARGE // 16 or not buffer.is_cpu or "numpy" not in sys.modules:
        return None
    array = known.setdefault((buffer.address, buffer.size), sys.modules["numpy"].frombuffer(buffer, "u1"))
    return sys.modules["pyarrow"].py_buffer, (array,)


LEAN_REDUCERS.add("pyarrow:Buffer", _reduce_buffer)
SINGLETONS.add("pyarrow:DataType", value=True)
FROZEN.add("pyarrow.lib:_PandasConvertible", value=True)  # the base of arrays and tables
