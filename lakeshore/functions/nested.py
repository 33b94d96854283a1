"""Bind a notebook's functions to the notebook, even within the pickles that libraries make themselves."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable, Iterator
from types import FunctionType
from typing import Any

import cloudpickle

from lakeshore.base.patching import Patches
from lakeshore.wire.codecs import LoadsAs


@contextlib.contextmanager
def sharing_globals() -> Iterator[None]:
    """Keep cloudpickle from giving these functions a copy of their globals, in this thread."""
    thread = threading.get_ident()

    def reduce(pickler: object, original: Callable[..., Any], function: FunctionType) -> Any:
        make, (code, names, *arguments), (attributes, slots), *rest = original(pickler, function)
        is_nested = type(pickler) is cloudpickle.Pickler and threading.get_ident() == thread
        if is_nested and function.__globals__ is vars(sys.modules["__main__"]):
            names = LoadsAs(vars, (sys.modules["__main__"],))
            slots["__globals__"] = {}
        return make, (code, names, *arguments), (attributes, slots), *rest

    with Patches() as patches:
        patches.add(
            lambda: cloudpickle.Pickler,
            "_dynamic_function_reduce",
            lambda original: lambda pickler, function: reduce(pickler, original, function),
        )
        yield
