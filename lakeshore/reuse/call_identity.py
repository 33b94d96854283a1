"""Distinguish calls of the same name, so that a schedule is only replaced by an identical call."""

from __future__ import annotations

import contextlib
import inspect
import os
import sys
from functools import partial
from typing import Any

from lakeshore.cells.picklers import digest_of
from lakeshore.functions.body import BodyWrapper
from lakeshore.functions.capture import travels
from lakeshore.functions.source import inner_function
from lakeshore.functions.thunk import Thunk
from lakeshore.ids import new_id


def identify(call: Thunk) -> list[str]:
    """Return digests of a call's arguments, of the values bound to its function, and of its defaults.

    A part that cannot be hashed gets a unique string instead. The code of a named function is not hashed,
    so editing the function does not change the call's identity.
    """
    namespace, function = vars(sys.modules["__main__"]), inner_function(call.fn)
    defaults = file = None
    if function is not None and travels(function):
        names = function.__globals__
        defaults = function.__defaults__, function.__kwdefaults__
        file = os.path.realpath(names["__file__"]) if "__file__" in names else names.get("__session__")
    parts = (call.args, sorted(call.kwargs.items())), (_held(call.fn), file), defaults
    digests = (digest_of(part, namespace) for part in parts)
    return [digest.hex() if digest else new_id() for digest in digests]


def _held(fn: Any) -> Any:
    """Return the values that a callable holds: bound arguments, its instance, or its closure."""
    if isinstance(fn, BodyWrapper):
        return _held(fn.fn)
    if isinstance(fn, partial):
        return _held(fn.func), fn.args, sorted(fn.keywords.items())
    if inspect.ismethod(fn):
        return fn.__self__.__qualname__ if isinstance(fn.__self__, type) else fn.__self__
    if not inspect.isfunction(fn):
        return None if isinstance(fn, type) else fn
    if not _is_named_function(fn):
        return fn
    values = []
    for cell in fn.__closure__ or ():
        with contextlib.suppress(ValueError):  # an empty cell
            values.append(cell.cell_contents)
    return [value.__qualname__ if _is_named_function(value) else value for value in values]


def _is_named_function(value: object) -> bool:
    return inspect.isfunction(value) and value.__name__ != "<lambda>"
