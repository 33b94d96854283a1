"""Continue a `numpy.errstate` block, so that leaving it restores what was set before."""

from __future__ import annotations

import contextvars
import importlib
import sys
from typing import Any

from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.cells.resume.features import CLASSES, REDUCERS, Usage


def _reduce_errstate(manager: Any) -> Rebuild | None:
    token = getattr(manager, "_token", None)  # since NumPy 2, the earlier state is in a context variable
    if token is None:
        return None
    context = contextvars.Context()
    if token.old_value is not token.MISSING:
        context.run(token.var.set, token.old_value)
    return Rebuild(_entered_errstate, (context.run(sys.modules["numpy"].geterr),))


def _entered_errstate(before: dict[str, str]) -> Any:
    numpy = importlib.import_module("numpy")
    current = numpy.seterr(**before)
    manager = numpy.errstate()
    manager.__enter__()
    numpy.seterr(**current)
    return manager


CLASSES.add("numpy:errstate", Usage.MANAGER)
CLASSES.add("numpy.random:Generator", Usage.RANDOM)
CLASSES.add("numpy.random:RandomState", Usage.RANDOM)
CLASSES.add("numpy:generic", Usage.CONSTANT)
REDUCERS.add("numpy:errstate", _reduce_errstate)
