"""Pickle the tables and array subclasses whose own pickles would change how they share memory."""

from __future__ import annotations

import importlib
from typing import Any, Final

from lakeshore.integrations import libraries

_TABLES: Final = ("DataFrame", "Series")
_VIEWS: Final = (("numpy", "matrix"), ("numpy", "recarray"), ("numpy.ma", "MaskedArray"))


def reduce(obj: Any) -> Any:
    """Return the reduction of a pandas table, a masked array, a matrix or a record array. Else None."""
    if any(libraries.is_instance(obj, "pandas", name) for name in _TABLES):
        return _with_own_memory(obj).__reduce_ex__(5)
    kind = type(obj)
    # `numpy.ma.masked` is a singleton, and the subclasses of other libraries have their own pickles.
    if not str(kind.__module__).startswith("numpy") or kind.__name__ == "MaskedConstant":
        return None
    if any(libraries.is_instance(obj, *each) for each in _VIEWS):
        plain = importlib.import_module("numpy").ndarray
        return view, (plain.view(obj, plain), kind, dict(vars(obj)))
    return None


def _with_own_memory(table: Any) -> Any:
    """Copy a table, because pandas lets tables share memory until one is changed, and a pickle cannot say so.

    ``copy(deep=True)`` would merge the blocks and reorder their memory. Those decide whether ``to_numpy``
    returns a writable copy or a read-only view: https://pandas.pydata.org/docs/user_guide/copy_on_write.html
    """
    copy = table.copy(deep=False)
    manager = copy._mgr
    manager.blocks = tuple(map(_copy_of_block, manager.blocks))
    return copy


def _copy_of_block(block: Any) -> Any:
    if libraries.is_instance(block.values, "numpy", "ndarray"):
        return block.make_block_same_class(block.values.copy(order="K"))
    return block.copy(deep=True)


def view(plain: Any, kind: type, attributes: dict[str, Any]) -> Any:
    """Rebuild an instance of a subclass as a view of a plain array."""
    rebuilt = plain.view(kind)
    vars(rebuilt).update(attributes)
    return rebuilt
