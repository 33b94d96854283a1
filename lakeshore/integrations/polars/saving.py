"""Announce the memory that saving a table needs. Its state is a copy, which the pickle copies again."""

from lakeshore.cells.pickling import passes
from lakeshore.kernel.saving.features import LEAN_REDUCERS

for _name in ("polars:DataFrame", "polars:Series"):
    LEAN_REDUCERS.add(_name, lambda table, *_: passes.step(3 * table.estimated_size()))
