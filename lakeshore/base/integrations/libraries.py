"""Look at the libraries in `sys.modules` without importing them, and without trusting what is there.

An entry may be None, a module that loads on first use, a stub, or a proxy that raises for every attribute.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any


def attributes_of(obj: object) -> Mapping[str, Any]:
    """Return the ``__dict__`` of any object, such as a proxy that a package puts in its own place."""
    try:
        names: Mapping[str, Any] = object.__getattribute__(obj, "__dict__")
    except Exception:  # noqa: BLE001 - the ``__dict__`` of a proxy is a property, which may raise anything
        return {}
    return names


def loaded(name: str) -> Any:
    """Return a module if it is completely imported, otherwise None."""
    module = sys.modules.get(name)
    if type(module).__module__ == "importlib.util":  # a `LazyLoader` restores the class when it loads
        return None
    spec = attributes_of(module).get("__spec__")
    if attributes_of(spec).get("_initializing"):  # another thread is importing it
        return None
    return module


def version_of(name: str) -> str | None:
    """Return the ``__version__`` of a loaded module, or None."""
    version: Any = attributes_of(sys.modules.get(name)).get("__version__")
    return version if issubclass(type(version), str) else None


def is_instance(obj: object, module: str, name: str) -> bool:
    """Return whether `obj` is an instance of a library's class, without asking it for its ``__class__``."""
    kind = attributes_of(sys.modules.get(module)).get(name)
    return isinstance(kind, type) and issubclass(type(obj), kind)


def is_active_bar(obj: object) -> bool:
    """Return whether `obj` is a tqdm bar that cannot be loaded. A disabled bar has no stream, and can."""
    return is_instance(obj, "tqdm.std", "tqdm") and "fp" in vars(obj)
