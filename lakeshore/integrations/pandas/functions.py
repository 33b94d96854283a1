"""Find the columns of a pandas table, keep its attributes, and copy a table cheaply."""

import contextlib
import sys
from collections.abc import Iterator
from typing import Any

from lakeshore.functions.columns import is_array
from lakeshore.functions.completions import COMPLETIONS, Sender
from lakeshore.functions.layouts import LAYOUTS, Layout
from lakeshore.integrations.pandas.attributes import unlisted
from lakeshore.wire.large import LARGE


class _Blocks(Layout):
    def column_starts(self, obj: Any) -> Iterator[int]:
        with contextlib.suppress(AttributeError):  # it is not public, and without it a block stays whole
            for block in obj.blocks:
                values = getattr(block.values, "_ndarray", block.values)  # that of dates and times
                if is_array(values) and values.nbytes >= LARGE and values.flags.c_contiguous:
                    low = values.__array_interface__["data"][0]
                    column_bytes = values.shape[-1] * values.itemsize  # categories have only one dimension
                    yield from range(low, low + values.nbytes, column_bytes)


class _Tables(Layout):
    def copy(self, obj: Any) -> Any:
        major = int(sys.modules["pandas"].__version__.partition(".")[0])
        return obj.copy(deep=major < 3)  # pandas 3 copies on write


def _reduce_table(table: Any, sender: Sender) -> Any:
    attributes = unlisted(table, sender)
    if not attributes:
        return None
    from lakeshore.cells.pickling.reductions import with_state  # it would slow the first submit

    return with_state(table.__reduce_ex__(5), attributes)


COMPLETIONS.add("pandas:DataFrame", _reduce_table)
COMPLETIONS.add("pandas:Series", _reduce_table)
LAYOUTS.add("pandas.core.internals:BlockManager", _Blocks())
LAYOUTS.add("pandas:DataFrame", _Tables())
LAYOUTS.add("pandas:Series", _Tables())
