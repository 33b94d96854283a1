"""Functions that the pickles of variables call to rebuild what plain pickle cannot."""

from __future__ import annotations

import _thread
import contextlib
import importlib
import io
import os
import pickle
import threading
import weakref
from collections.abc import Container
from contextvars import ContextVar
from types import CellType, CodeType, FunctionType, ModuleType
from typing import Any

from lakeshore.base.patching import Assigned
from lakeshore.cells.settings.base import loaded_functions
from lakeshore.shipping.moved_paths import moved

FUNCTION_ATTRIBUTES = ("__qualname__", "__module__", "__doc__", "__defaults__", "__kwdefaults__")

_kept_modules: ContextVar[Container[str] | None] = ContextVar("lakeshore_kept_modules", default=())


def function(code: CodeType, names: Any, name: str, closure: tuple[CellType, ...] | None) -> FunctionType:
    """Make a function whose globals are `names`: the namespace of the cell, or the name of a module."""
    if isinstance(names, str):
        names = vars(importlib.import_module(names))
    made = FunctionType(code, names, name, None, closure)
    loaded_functions.add(made)
    return made


def set_attributes(obj: object, attributes: dict[str, Any]) -> None:
    """Set attributes of a function, or of a module in the pickles of earlier releases."""
    is_module = isinstance(obj, ModuleType)
    if isinstance(obj, ModuleType) and is_kept(obj):
        return
    for name, value in attributes.items():
        if is_module and is_moved(value, vars(obj).get(name)):
            continue
        setattr(obj, name, value)


def set_dict(obj: object, attributes: dict[str, Any]) -> None:
    """Replace the attributes of an instance without calling its ``__setstate__``."""
    vars(obj).clear()
    vars(obj).update(attributes)


def is_moved(sent: object, own: object) -> bool:
    """Return whether a module has computed the host's counterpart of a path, typically from ``__file__``."""
    move = moved.get()
    if move is None or type(sent) is not str or type(own) is not str or not sent.startswith(os.sep):
        return False
    return own.startswith(os.sep) and os.path.relpath(sent, move.old) == os.path.relpath(own, move.new)


def keeping_modules(names: Container[str] | None = None) -> contextlib.AbstractContextManager[None]:
    """Prevent pickles that are loaded in the block from changing the globals of these modules, or of any."""
    return Assigned(_kept_modules, names)


def is_kept(module: ModuleType) -> bool:
    """Return whether `keeping_modules` protects a module."""
    names = _kept_modules.get()
    return names is None or module.__name__ in names


def cell() -> CellType:
    """Create an empty closure cell."""
    return CellType()


def set_cell(variable: CellType, content: list[Any]) -> None:
    """Set a closure cell to the single item of `content`, or clear it if `content` is empty."""
    if content:
        variable.cell_contents = content[0]
    else:
        variable.cell_contents = None  # so that there is something to delete
        del variable.cell_contents


def module(name: str) -> ModuleType:
    """Return a module by its name."""
    return importlib.import_module(name)


def constant(reference: str) -> Any:
    """Return a library's marker for ``"module:name"``, or its ``nan`` for the name of a module."""
    home, _, name = reference.partition(":")
    return getattr(module(home), name or "nan")


def module_global(home: str, name: str, kind: str) -> Any:
    """Return this process's instance of a library's singleton, such as ``rcParams``."""
    value = getattr(module(home), name, None)
    if type(value).__name__ != kind:
        raise pickle.UnpicklingError(
            f"cannot unpickle a reference to {home}.{name}: expected a {kind}, got {type(value).__name__}. "
            f"Check that the notebook and the worker use the same version of {home}"
        )
    return value


def adopted(home: str, name: str, copy: Any) -> Any:
    """Give a library's global container the items of a copy, and return it. Without one, return the copy."""
    with contextlib.suppress(ImportError):
        own: Any = vars(module(home)).get(name)
        if type(own) is type(copy) and not is_kept(module(home)):
            own.clear()
            own.extend(copy) if type(own) is list else own.update(copy)
            return own
    return copy


def sharing_instance(kind: Any, name: str) -> Any:
    """Make an instance whose attributes are those in the dict `name` of its class."""
    obj = object.__new__(kind)
    obj.__dict__ = getattr(kind, name)
    return obj


def attribute_dict(kind: Any) -> Any:
    """Make an empty dict whose items are its attributes, as after ``self.__dict__ = self``."""
    obj = dict.__new__(kind)
    object.__setattr__(obj, "__dict__", obj)
    return obj


def lock(reentrant: bool) -> Any:
    """Create a lock to replace one that was not held when it was pickled."""
    return _thread.RLock() if reentrant else _thread.allocate_lock()


def thread_local(attributes: dict[str, Any]) -> Any:
    """Make a `threading.local` with the attributes that the cell's thread saw."""
    local = threading.local()
    vars(local).update(attributes)
    return local


def weak(target: object, as_proxy: bool = False) -> Any:
    """Create a weak reference, which is dead if `target` is None."""
    make: Any = weakref.proxy if as_proxy else weakref.ref
    return make(set() if target is None else target)


def closed_file(name: object, mode: str, encoding: str | None) -> Any:
    """Make a closed file, such as the ``f`` that ``with open(...) as f`` leaves behind."""
    raw = io.FileIO(os.devnull, "r+")
    raw.name = name
    file: Any = io.BufferedRandom(raw)
    if encoding is not None:
        file = io.TextIOWrapper(file, encoding)
        file.mode = mode
    file.close()
    return file
