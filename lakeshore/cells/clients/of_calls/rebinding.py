"""Give the recorders of clients to the modules that an earlier job has imported without them."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from types import FunctionType

from lakeshore.analysis.modules import loaded_own_modules, namespace_of
from lakeshore.base.integrations import registry
from lakeshore.cells.clients import standard
from lakeshore.cells.settings.base import RECORDERS


@contextlib.contextmanager
def with_recorders() -> Iterator[None]:
    """Let a module's ``from sqlite3 import connect`` mean the recorder of that function in the block."""
    recorders = {id(each.__dict__["__wrapped__"]): each for each in _recorders()}
    places = [
        (names, name, value)
        for names in (vars(sys.modules[module]) for module in loaded_own_modules())
        for name, value in list(names.items())
        if id(value) in recorders
    ]
    for names, name, original in places:
        names[name] = recorders[id(original)]
    try:
        yield
    finally:
        for names, name, original in places:
            if names.get(name) is recorders[id(original)]:
                names[name] = original


def _recorders() -> Iterator[FunctionType]:
    """Yield our replacements for the functions that create clients."""
    for package in (*standard.PATCHES, *filter(RECORDERS.for_module, registry.imported())):
        for value in list(namespace_of(sys.modules.get(package)).values()):
            is_wrapper = type(value) is FunctionType and "__wrapped__" in vars(value)
            if is_wrapper and str(value.__globals__.get("__name__")).startswith("lakeshore."):
                yield value
