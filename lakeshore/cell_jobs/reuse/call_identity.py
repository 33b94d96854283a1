"""Distinguish calls of the same name, so that a schedule is only replaced by an identical call."""

from __future__ import annotations

import inspect
import os
import sys
from functools import partial
from typing import Any

from lakeshore.analysis.parts import closure_of
from lakeshore.cells.pickling.picklers import call_digest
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
    function = inner_function(call.fn)
    defaults = None
    file = None
    if function is not None and travels(function):
        defaults = (function.__defaults__, function.__kwdefaults__)
        file = _file_of(function)
    arguments = (call.args, sorted(call.kwargs.items()))
    bound = (_held(call.fn), file)
    return [_digest(part) for part in (arguments, bound, defaults)]


def _digest(part: object) -> str:
    digest = call_digest(part, vars(sys.modules["__main__"]))
    if digest is None:
        return new_id()
    return digest.hex()


def _file_of(function: Any) -> Any:
    """Return the script or the notebook that defines a function, since each may have its own ``main``."""
    names = function.__globals__
    if "__file__" in names:
        return os.path.realpath(names["__file__"])
    return names.get("__session__")


def _held(fn: Any) -> Any:
    """Return the values that a callable holds: bound arguments, its instance, or its closure."""
    if isinstance(fn, BodyWrapper):
        return _held(fn.fn)
    if isinstance(fn, partial):
        return _held(fn.func), fn.args, sorted(fn.keywords.items())
    if inspect.ismethod(fn):
        owner = fn.__self__
        return owner.__qualname__ if isinstance(owner, type) else owner
    if isinstance(fn, type):
        return None
    if not _is_named_function(fn):  # a callable object, or a lambda, which only its code identifies
        return fn
    values = closure_of(fn).values()
    return [value.__qualname__ if _is_named_function(value) else value for value in values]


def _is_named_function(value: object) -> bool:
    return inspect.isfunction(value) and value.__name__ != "<lambda>"
