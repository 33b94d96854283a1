"""mpmath's constants, which belong to the context ``mp``."""

import operator
import sys
from typing import Any

from lakeshore.functions.completions import COMPLETIONS, Sender


def _reduce_constant(constant: Any, _: Sender) -> tuple[Any, ...] | None:
    """Reduce a constant such as ``pi`` to its name, since its own pickle does not load."""
    mpmath = sys.modules["mpmath"]
    name = next((name for name, value in vars(mpmath.mp).items() if value is constant), None)
    return None if name is None else (operator.attrgetter(f"mp.{name}"), (mpmath,))


COMPLETIONS.add("mpmath.ctx_mp_python:_constant", _reduce_constant)
