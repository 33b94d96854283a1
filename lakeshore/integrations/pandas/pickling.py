"""Pickle each table with its own memory, unless pandas lets writes reach its views."""

from __future__ import annotations

from typing import Any, Final

from lakeshore.base.integrations.facts import Needs
from lakeshore.base.patching import report_once
from lakeshore.cells import arrays
from lakeshore.cells.pickling.links import LINKING
from lakeshore.cells.pickling.reducers import REDUCERS, TRUSTED, Pickler
from lakeshore.cells.pickling.reductions import with_state
from lakeshore.integrations.pandas import views
from lakeshore.integrations.pandas.attributes import unlisted


def _reduce(table: Any, pickler: Pickler) -> Any:
    return with_state(_reduce_data(table, pickler), unlisted(table, pickler))


def _reduce_data(table: Any, pickler: Pickler) -> Any:
    """Copy a table, because pandas lets tables share memory until one is changed, and a pickle cannot say so.

    ``copy(deep=True)`` would merge the blocks and reorder their memory. Those decide whether ``to_numpy``
    returns a writable copy or a read-only view: https://pandas.pydata.org/docs/user_guide/copy_on_write.html
    """
    if problem := _BLOCKS.problem("pandas", table):
        report_once(f"{problem}.")
        return table.copy().__reduce_ex__(5)
    if not views.copies_on_write():
        return views.reduce_table(table, pickler)
    copy = views.shallow_copy(table)
    manager = copy._mgr
    manager.blocks = tuple(_copy_of_block(block, pickler) for block in manager.blocks)
    return views.reduction_of(copy)


def _copy_of_block(block: Any, pickler: Pickler) -> Any:
    values = block.values
    is_like_copy = arrays.is_array(values) and values.flags.forc and values.flags.writeable
    if is_like_copy and pickler.table.is_for_one_pass:
        view = values.view()  # it has the same pickle as a copy
        pickler.table.unshared[id(view)] = view
        return block.make_block_same_class(view)
    if arrays.is_any_array(values):
        return block.make_block_same_class(values.copy(order="K"))
    return block.copy(deep=True)


_BLOCKS: Final = Needs(
    "keep the memory layout of tables",
    ["pandas.core.internals.blocks:Block.make_block_same_class"],
    attributes=["_mgr.blocks"],
)
TRUSTED.add("pandas:ExtensionDtype", value=True)
REDUCERS.add("pandas:DataFrame", _reduce)
REDUCERS.add("pandas:Series", _reduce)
REDUCERS.add("pandas.api.extensions:ExtensionArray", views.reduce_values)
LINKING.add("pandas:DataFrame", views.FRAMES)
LINKING.add("pandas:Series", views.COLUMNS)
