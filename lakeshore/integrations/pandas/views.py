"""Keep the views of pandas 2, in which a write to one table changes all tables that share its memory.

Without copy-on-write, a table is pickled with its own arrays, so they are shared and updated like any others.
A column also has a link to its frame, which it updates when it gets new values, and ``frame[label]`` returns
the same column until the frame's *item cache* is cleared.
See https://pandas.pydata.org/pandas-docs/version/2.2/user_guide/indexing.html#returning-a-view-versus-a-copy
"""

from __future__ import annotations

import functools
import operator
import pickle
import sys
import weakref
from collections import defaultdict
from collections.abc import Callable
from types import NoneType
from typing import Any, Final

from lakeshore.base.integrations import libraries
from lakeshore.cells import arrays
from lakeshore.cells.pickling.links import Link, Linking
from lakeshore.cells.pickling.picklers import Probe
from lakeshore.cells.pickling.reducers import Pickler
from lakeshore.cells.pickling.reductions import Call, state_of, with_state

MEMORY: Final = {
    ("pandas.core.arrays._mixins", "NDArrayBackedExtensionArray"): ("_ndarray",),
    ("pandas.core.arrays.masked", "BaseMaskedArray"): ("_data", "_mask"),
    ("pandas.arrays", "IntervalArray"): ("_left", "_right"),
    ("pandas.arrays", "ArrowExtensionArray"): (),
}
"""The extension arrays whose slices are views, with the attributes that hold their mutable data."""


def arrays_in(values: Any) -> list[Any] | None:
    """Return the NumPy arrays in the values of a block, or None if they are unknown."""
    if arrays.is_any_array(values):
        return [values] if type(values).__module__ == "numpy" else None
    for kind, names in MEMORY.items():
        if libraries.is_instance(values, *kind):
            return [array for name in names for array in arrays_in(getattr(values, name)) or ()]
    return None


def has_item_cache() -> bool:
    """Return whether this version of pandas can work without copy-on-write."""
    return str(sys.modules["pandas"].__version__).startswith(("1.", "2."))


def copies_on_write() -> bool:
    """Return whether pandas copies shared memory before it writes to it. The mode "warn" does not."""
    return not has_item_cache() or sys.modules["pandas"].get_option("mode.copy_on_write") is True


def reduce_table(table: Any, pickler: Pickler) -> Any:
    """Reduce a table to its own arrays. `NDFrame.copy` is avoided, since it clears the item cache."""
    reduced = reduction_of(table)
    is_usual = state_of(reduced).get("_mgr") is table._mgr
    if not is_usual:  # a subclass has a pickle of its own
        return reduced
    changed = {"_mgr": table._mgr.copy(deep=False), "attrs": dict(table.attrs)}
    label, reference = vars(table).get("_cacher") or (None, None)
    if id(table) in pickler.table.numbers and reference is not None:
        # This is for an update. `_preserve_column` replaces either class, and pandas could call both.
        changed["_cacher"] = (
            label,
            (sys.modules["pandas"].DataFrame if _has_missed_write(reference) else NoneType),
        )
    elif reference is not None and not isinstance(pickler, Probe):
        changed["_cacher"] = label, _absent_frame()  # digests do not depend on it
    return with_state(reduced, changed)


def reduce_values(values: Any, _: Pickler) -> Any:
    """Reduce an extension array without its cached properties, which merely reading it adds."""
    if copies_on_write():
        return None
    reduced = values.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    make, arguments, *rest = reduced
    return make, arguments, *map(_without_cache, rest[:1]), *rest[1:]


def _without_cache(state: Any) -> Any:
    if type(state) is tuple:  # as Cython makes it
        return tuple(map(_without_cache, state))
    if type(state) is dict:
        return {name: value for name, value in state.items() if name != "_cache"}
    return state


def _absent_frame() -> Call:
    """Return what loads in place of the weak reference to a frame that stays in this process.

    pandas calls the reference only when it writes to the column. It then gets an empty frame, which it leaves
    alone, and the dict records the call.
    """
    frames = Call(defaultdict, (sys.modules["pandas"].DataFrame,))
    return Call(functools.partial, (operator.getitem, frames, 0))


def _has_missed_write(reference: Any) -> bool:
    """Return whether pandas has tried to update an `_absent_frame`."""
    return type(reference) is functools.partial and bool(reference.args[0])


def _frame_of(column: Any) -> Any:
    _, reference = vars(column).get("_cacher") or (None, None)
    return reference() if type(reference) is weakref.ref else None


def _cache_of(frame: Any) -> dict[Any, Any]:
    cache: dict[Any, Any] = vars(frame).get("_item_cache", {})
    return cache


def _loaded_cache_of(frame: Any) -> Call:
    return Call(getattr, (frame, "_item_cache", {}))  # the other process may have pandas 3


def _links_of_column(column: Any) -> list[Link]:
    frame = _frame_of(column)
    if frame is None:
        return []
    label, _ = column._cacher
    calls = [Call(setattr, (column, "_cacher", (label, Call(weakref.ref, (frame,)))))]
    keys = [key for key, cached in _cache_of(frame).copy().items() if cached is column]
    calls += [Call(operator.setitem, (_loaded_cache_of(frame), key, column)) for key in keys]
    return [Link(column, frame, tuple(calls), is_mutual=bool(keys))]


def _links_of_frame(frame: Any) -> list[Link]:
    return [link for column in list(_cache_of(frame).values()) for link in _links_of_column(column)]


def _unlink_column(column: Any, is_result: bool) -> list[Call]:
    label, reference = vars(column).get("_cacher") or (None, None)
    # A job's column that has an `_absent_frame` leaves the notebook's column its frame.
    is_kept = reference is None or (type(reference) is not weakref.ref and is_result)
    return [] if is_kept else [Call(setattr, (column, "_cacher", (label, _absent_frame())))]


def _unlink_frame(frame: Any, _: bool) -> list[Call]:
    return [] if copies_on_write() else [Call(dict.clear, (_loaded_cache_of(frame),))]


def _preserve_column(column: Any) -> Callable[[], None]:
    link = vars(column).get("_cacher")

    def restore() -> None:
        _, reference = vars(column).get("_cacher") or (None, None)
        if link is None or reference is None:  # an operator such as `/=` has detached the column
            return
        column._cacher = link
        if reference is sys.modules["pandas"].DataFrame:
            column._maybe_update_cacher(verify_is_copy=False, inplace=True)  # the job could not do this

    return restore


def _preserve_frame(frame: Any) -> Callable[[], None]:
    cache = dict(_cache_of(frame))

    def restore() -> None:
        for label, column in cache.items():
            place = frame.columns.get_loc(label) if label in frame.columns else None
            is_current = type(place) is int and column.index is frame.index
            if is_current and _is_same_memory(column._values, frame._get_column_array(place)):
                _cache_of(frame)[label] = column

    return restore


def _is_same_memory(one: Any, other: Any) -> bool:
    ours, theirs = (list(map(_layout_of, arrays_in(values) or ())) for values in (one, other))
    return one is other or (bool(ours) and ours == theirs)


def _layout_of(array: Any) -> tuple[Any, ...]:
    return arrays.address_of(array), array.shape, array.strides, array.dtype


COLUMNS: Final = Linking(_links_of_column, _unlink_column, _preserve_column)
FRAMES: Final = Linking(_links_of_frame, _unlink_frame, _preserve_frame)


# Copy and reduce a table whose class may be a subclass for which pandas has no instructions. pandas copies
# such a subclass as a plain table, and pickles none of its attributes:
# https://pandas.pydata.org/docs/development/extending.html#subclassing-pandas-data-structures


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
