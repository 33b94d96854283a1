"""Pickle archives and the subclasses of arrays. `lakeshore.cells.arrays` pickles plain arrays."""

from __future__ import annotations

import sys
from typing import Any

from lakeshore.cells.opened import reducers as opened
from lakeshore.cells.pickling.reducers import REDUCERS, Pickler
from lakeshore.cells.pickling.reductions import Reduction


def _reduce_subclass(array: Any, _: Pickler) -> Reduction | None:
    """Reduce an array whose own pickle would no longer share its memory."""
    kind = type(array)
    # `numpy.ma.masked` is a singleton, and the subclasses of other libraries have their own pickles.
    if not str(kind.__module__).startswith("numpy") or kind.__name__ == "MaskedConstant":
        return None
    plain = sys.modules["numpy"].ndarray
    return view, (plain.view(array, plain), kind, dict(vars(array)))


def view(plain: Any, kind: type, attributes: dict[str, Any]) -> Any:
    """Rebuild an instance of a subclass as a view of a plain array."""
    rebuilt = plain.view(kind)
    vars(rebuilt).update(attributes)
    return rebuilt


def _reduce_npz(archive: Any, pickler: Pickler) -> Reduction | None:
    source = opened.source_of_file(pickler, getattr(archive.zip, "fp", None))
    if source is None:
        return None
    options = {"allow_pickle": archive.allow_pickle, **(archive.pickle_kwargs or {})}
    return opened.open_with, ("numpy", "load", source, options)


REDUCERS.add("numpy:matrix", _reduce_subclass)
REDUCERS.add("numpy:recarray", _reduce_subclass)
REDUCERS.add("numpy.ma:MaskedArray", _reduce_subclass)
opened.add_reader("numpy:NpzFile", _reduce_npz)
