"""Pickle ``mp`` by name, since its precision travels as a setting. Its functions refer to it too."""

import sys
from typing import Any

from lakeshore.cells.pickling.reducers import REDUCERS, Pickler
from lakeshore.cells.pickling.reductions import Reduction


def _reduce_context(context: Any, _: Pickler) -> Reduction | None:
    mpmath = sys.modules["mpmath"]
    return (getattr, (mpmath, "mp")) if context is mpmath.mp else None


REDUCERS.add("mpmath:MPContext", _reduce_context)
