"""The contents of arrays. The garbage collector knows neither their items nor their bases."""

from __future__ import annotations

import math
import sys
from typing import Any

from lakeshore.analysis.parts import CONTENTS, Contents, Replace


def _read(array: Any, name: str) -> Any:
    """Return an attribute, even if a subclass overrides it."""
    return getattr(sys.modules["numpy"].ndarray, name).__get__(array)


def _items(array: Any) -> Any:
    dtype = _read(array, "dtype")
    if not dtype.hasobject or dtype.kind == "T":  # variable-width strings are not Python objects
        return ()
    plain = sys.modules["numpy"].asarray(array)
    return [item for field in dtype.names for item in _items(plain[field])] if dtype.names else plain.flat


def _replace(array: Any, replace: Replace) -> None:
    if array.dtype.kind == "O" and array.ndim == 1:
        for index, item in enumerate(replace(array) or ()):
            array[index] = item


_ARRAY = Contents(lambda array: _read(array, "nbytes"), _items, lambda array: _read(array, "base"), _replace)
CONTENTS.add("numpy:ndarray", _ARRAY)
CONTENTS.add("numpy:memmap", _ARRAY._replace(size_bytes=lambda _: math.inf))
