"""The contents of arrays. The garbage collector knows neither their items nor their bases."""

from __future__ import annotations

import math
import pickle
import sys
from typing import Any

from lakeshore.analysis.parts import CONTENTS, SAMPLE_ITEMS, Contents, Replace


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


def _sample(array: Any) -> object:
    plain = sys.modules["numpy"].asarray(array)
    step = plain.size // SAMPLE_ITEMS + 1
    while math.gcd(step, plain.size or 1) > 1:  # it would skip some columns entirely
        step += 1
    return plain.shape, plain.flat[::step].tobytes()


_ARRAY = Contents(
    lambda array: _read(array, "nbytes"), _items, lambda array: _read(array, "base"), _replace, _sample
)
CONTENTS.add("numpy:ndarray", _ARRAY)
CONTENTS.add("numpy:memmap", _ARRAY._replace(size_bytes=lambda _: math.inf))
CONTENTS.add("numpy.random:Generator", Contents(sample=lambda rng: pickle.dumps(rng.bit_generator.state)))
CONTENTS.add(
    "numpy.random:RandomState", Contents(sample=lambda rng: pickle.dumps(rng.get_state(legacy=False)))
)
