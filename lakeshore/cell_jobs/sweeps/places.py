"""Read and replace a part of a notebook's variable, such as ``cfg.lr``, even if its owner is frozen."""

from __future__ import annotations

from collections.abc import Callable, Mapping, MutableMapping
from typing import Any

from lakeshore.analysis.top_values import Path
from lakeshore.cells.parameters import attributes_of


class NoSuchPart(LookupError):
    """Raised for a path that leads to nothing, or to something that cannot be replaced."""


def value_at(namespace: dict[str, Any], path: Path) -> Any:
    """Return the value at a path, or raise `NoSuchPart`."""
    if not path:
        return namespace
    owner = value_at(namespace, path[:-1])
    step = path[-1]
    if _has_item(owner, step):
        return owner[step]
    if isinstance(step, str) and len(path) > 1 and hasattr(owner, step):
        return getattr(owner, step)
    raise NoSuchPart


def _has_item(owner: Any, step: str | int) -> bool:
    if isinstance(owner, Mapping):
        return step in owner
    is_sequence = hasattr(type(owner), "__getitem__") and hasattr(type(owner), "__len__")
    return is_sequence and isinstance(step, int) and step < len(owner)


def _fields_of(owner: Any) -> tuple[str, ...]:
    return getattr(owner, "_fields", ()) if isinstance(owner, tuple) else ()


def _put(namespace: dict[str, Any], path: Path, value: Any) -> None:
    """Replace the value at a path in place, so that all objects that share its owner get it too."""
    owner = value_at(namespace, path[:-1])
    step = path[-1]
    if step in _fields_of(owner):
        _put(namespace, path[:-1], owner._replace(**{str(step): value}))
    elif type(owner) is tuple and isinstance(step, int):
        _put(namespace, path[:-1], (*owner[:step], value, *owner[step + 1 :]))
    else:
        try:
            _set(owner, step, value)
        except Exception:  # noqa: BLE001 - a setter may raise anything
            raise NoSuchPart from None


def _is_attribute(owner: Any, step: str | int) -> bool:
    """Return whether an instance stores an attribute itself."""
    return not isinstance(owner, type) and step in attributes_of(owner)


def _set(owner: Any, step: str | int, value: Any) -> None:
    is_own = _is_attribute(owner, step)
    if is_own:
        object.__setattr__(owner, str(step), value)  # a frozen class only refuses in its own method
    # Some dicts have each entry as an attribute too.
    if isinstance(step, int) or (isinstance(owner, MutableMapping) and (step in owner or not is_own)):
        owner[step] = value
    elif not is_own:
        setattr(owner, step, value)


def swap(namespace: dict[str, Any], path: Path, value: Any) -> Callable[[], None]:
    """Put a value at a path, and return the function that undoes this."""
    step = path[-1]
    is_new = len(path) == 1 and step not in namespace
    old = None if is_new else value_at(namespace, path)
    was_own = step in _own_attributes(value_at(namespace, path[:-1]))
    _put(namespace, path, value)

    def undo() -> None:
        if is_new:
            del namespace[str(step)]
            return
        _put(namespace, path, old)
        owner = value_at(namespace, path[:-1])
        if not was_own and step in _own_attributes(owner):  # the value was that of its class
            delattr(owner, str(step))

    return undo


def _own_attributes(owner: Any) -> Mapping[str, Any]:
    return vars(owner) if isinstance(owner, type) else attributes_of(owner)
