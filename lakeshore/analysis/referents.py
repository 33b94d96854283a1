"""What an object refers to according to the garbage collector, in a form that is safe to examine."""

from __future__ import annotations

import gc
import itertools
from typing import Any


def referents_of(kind: type, *objects: object) -> list[Any]:
    """Return what some instances of a class refer to. Use this if the caller reads the items of the results.

    A `zip_longest` keeps its sources in a tuple, with a null pointer for each exhausted one. Reading such an
    item crashes Python, so its tuples are replaced with their other items.
    """
    parts = gc.get_referents(*objects)
    if not issubclass(kind, itertools.zip_longest):
        return parts
    tuples = [part for part in parts if type(part) is tuple]
    return [part for part in parts if type(part) is not tuple] + gc.get_referents(*tuples)
