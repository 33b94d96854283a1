"""Keep a spare copy of a writer from storing its state, or deleting its file, when it is dropped."""

from __future__ import annotations

import ctypes
import tempfile
from collections.abc import Iterable
from types import FunctionType
from typing import Any

from lakeshore.analysis.parts import attributes_of_class


def disarm(objects: Iterable[Any]) -> None:
    """Ensure that dropping some objects runs none of their finalizers. They are freed as usual.

    Python finalizes an object only once, so each is finalized now, with a method that does nothing:
    https://docs.python.org/3/c-api/lifecycle.html#c.PyObject_CallFinalizer
    """
    for obj in objects:
        if type(obj) is tempfile.TemporaryDirectory and "_finalizer" in vars(obj):
            obj._finalizer.detach()  # type: ignore[attr-defined]
        elif type(obj) is tempfile._TemporaryFileWrapper and "_closer" in vars(obj):
            obj._closer.delete = False
        owner = next((each for each in type(obj).__mro__ if "__del__" in attributes_of_class(each)), object)
        if type(attributes_of_class(owner).get("__del__")) is FunctionType:
            _finalize_without_effect(obj, owner)


def _finalize_without_effect(obj: object, owner: Any) -> None:
    usual = attributes_of_class(owner)["__del__"]
    # Another instance may be dropped meanwhile.
    type.__setattr__(owner, "__del__", lambda each: each is obj or usual(each))
    try:
        ctypes.pythonapi.PyObject_CallFinalizer(ctypes.py_object(obj))
    finally:
        type.__setattr__(owner, "__del__", usual)
