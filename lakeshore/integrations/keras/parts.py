"""Find the parts of an object of Keras, and decide whether its saved file can stand for it.

A file can be loaded with any version and backend. But it has only the configuration and the weights, and
shares nothing with other variables. All other objects are therefore pickled by their attributes.
"""

from __future__ import annotations

import importlib
import pickle
import sys
import weakref
from collections.abc import Iterable, Mapping
from types import FunctionType
from typing import Any, Final

from lakeshore.analysis.modules import names_installed_module
from lakeshore.base.integrations import libraries

SAVEABLE: Final = "keras.src.saving.keras_saveable"
_CONTAINERS: Final = (list, tuple, dict)
_MOST_ITEMS: Final = 1000
"""A longer container holds data, and is not searched."""
_OF_OTHER_MODELS: Final = ("_inbound_nodes", "_outbound_nodes")

_exact: Final[weakref.WeakValueDictionary[int, Any]] = weakref.WeakValueDictionary()
"""The objects that were pickled or loaded by attributes, and whose parts another process may share.

The key is the `id` of the ``__dict__``. A model that was updated from a file shares that with the loaded
copy, to which its parts still refer."""


def backend() -> str:
    """Return the name of the backend."""
    return str(importlib.import_module("keras").config.backend())


def is_of_keras(kind: type) -> bool:
    """Return whether a class or one of its bases belongs to Keras."""
    return any(str(base.__module__).startswith("keras.src.") for base in kind.__mro__)


def parts_of(roots: Iterable[Any], without: Mapping[str, Any] | None = None) -> dict[int, Any]:
    """Return the objects of Keras and the functions that some values lead to, by `id`.

    `without` is the ``__dict__`` of an object at which the search stops. The order of the parts enters stored
    digests through `custom_code`, and `analysis.search` would find them in another order.
    """
    parts = {}
    seen = set()
    todo = list(roots)
    while todo:
        obj = todo.pop()
        kind = type(obj)
        if id(obj) in seen:
            continue
        seen.add(id(obj))
        if issubclass(kind, _CONTAINERS):
            base: Any = next(base for base in _CONTAINERS if issubclass(kind, base))
            if base.__len__(obj) <= _MOST_ITEMS:
                todo += dict.values(obj) if base is dict else base.__iter__(obj)
        elif kind is FunctionType:
            parts[id(obj)] = obj
        elif is_of_keras(kind) and libraries.attributes_of(obj) is not without:
            parts[id(obj)] = obj
            attributes = libraries.attributes_of(obj)
            todo += [value for name, value in attributes.items() if name not in _OF_OTHER_MODELS]
    return parts


def custom_code(parts: Iterable[Any]) -> list[Any]:
    """Return the user's classes and functions among the parts of a model."""
    found = {}
    for part in parts:
        code = part if type(part) is FunctionType else type(part)
        home = part.__globals__.get("__name__") if code is part else code.__module__
        if not names_installed_module(home):
            found[id(code)] = code
    return list(found.values())


def is_exact(obj: object) -> bool:
    """Return whether `needs_attributes` has been true for an object, here or where it came from."""
    return id(vars(obj)) in _exact


def original_of(obj: object) -> Any:
    """Return the object that an exact one stands for, which is usually itself."""
    return _exact[id(vars(obj))]


def needs_attributes(obj: Any, namespace: Mapping[str, Any]) -> bool:
    """Return whether a saved file would lose something of an object. This then holds for its parts too."""
    if is_exact(obj):
        return True
    parts = parts_of([obj])
    saveable = {
        key: each for key, each in parts.items() if libraries.is_instance(each, SAVEABLE, "KerasSaveable")
    }
    is_complete = (
        isinstance(obj, sys.modules["keras"].Model) and obj.built and not custom_code(parts.values())
    )
    if is_complete and not any(map(is_exact, saveable.values())) and not _is_shared(obj, saveable, namespace):
        return False
    for each in saveable.values():
        _exact.setdefault(id(vars(each)), each)
    return True


def _is_shared(model: Any, parts: Mapping[int, Any], namespace: Mapping[str, Any]) -> bool:
    """Return whether a variable has a part of a model, or is a model that contains it."""
    variables = [value for name, value in list(namespace.items()) if not str(name).startswith("_")]
    others = parts_of(variables, without=vars(model))
    if not others.keys().isdisjoint([*parts, *map(id, model.weights)]):
        return True
    inner = (layer for each in others.values() for layer in libraries.attributes_of(each).get("_layers", ()))
    return any(layer is model for layer in inner)


def blank(kind: type, made_with: str) -> Any:
    """Make an object without attributes. This bypasses ``__new__``, which wraps methods."""
    if made_with != backend():
        raise pickle.UnpicklingError(
            f"the {kind.__name__} was made with the backend {made_with}, but Keras uses {backend()} here. "
            "Set KERAS_BACKEND in the notebook before importing Keras"
        )
    obj: object = object.__new__(kind)
    _exact[id(vars(obj))] = obj
    return obj
