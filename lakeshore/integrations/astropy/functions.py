"""Keep the primary key of a table, without which ``table.loc`` fails."""

from __future__ import annotations

from typing import Any

from lakeshore.cells.pickling.additions import with_attributes
from lakeshore.cells.pickling.reductions import Reduction
from lakeshore.functions.attributes import assigned, picklable
from lakeshore.functions.completions import COMPLETIONS, Sender


def _reduce_table(table: Any, sender: Sender) -> Reduction | None:
    attributes = assigned(table, known=("columns", "formatter"))
    if all(value is None for value in attributes.values()):
        return None
    return with_attributes(table, picklable(table, attributes, sender))


COMPLETIONS.add("astropy.table:Table", _reduce_table)
