"""Copy and reduce a table whose class may be a subclass for which pandas has no instructions.

pandas copies such a subclass as a plain table, and pickles none of its attributes:
https://pandas.pydata.org/docs/development/extending.html#subclassing-pandas-data-structures
"""

from __future__ import annotations

import pickle
import sys
from typing import Any

from lakeshore.cells.pickling.reductions import state_of, with_state


def _base_if_bare(table: Any) -> Any:
    """Return `DataFrame` or `Series` for a subclass of it that has no ``_constructor``, and else None."""
    pandas = sys.modules["pandas"]
    base = pandas.Series if isinstance(table, pandas.Series) else pandas.DataFrame
    kind = type(table)
    return base if kind is not base and kind._constructor is base._constructor else None


def shallow_copy(table: Any) -> Any:
    """Return a table of the same class that shares the memory of this one."""
    if _base_if_bare(table) is None:
        return table.copy(deep=False)
    twin = object.__new__(type(table))
    vars(twin).update(vars(table), _mgr=table._mgr.copy(deep=False))
    return twin


def reduction_of(table: Any) -> Any:
    """Reduce a table, with the attributes of a bare subclass."""
    reduced = table.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    state = state_of(reduced)
    base = _base_if_bare(table)
    if base is None or state.get("_mgr") is not table._mgr:  # the class may have a pickle of its own
        return reduced
    # The attributes of pandas itself are caches, or are in the state under another name.
    known = {*state, *dir(base), *base._internal_names_set, "_attrs"}
    return with_state(reduced, {name: value for name, value in vars(table).items() if name not in known})
