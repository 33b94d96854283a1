"""Show a library's `__init_subclass__` or metaclass what a by-value class declares.

A pickle creates a class first and sets its attributes afterwards, since they may refer to the class. But
libraries such as Flax read and register a class while it is being created. An *outline* is as much of the
class's body as cannot refer to it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
from collections.abc import Callable, Mapping
from types import FunctionType
from typing import Any, Final, TypedDict

from lakeshore.analysis.modules import is_standard_or_ours, loaded_class, names_installed_module
from lakeshore.analysis.primitives import ATOMS
from lakeshore.functions import reducers
from lakeshore.functions.source import annotations_of

_MOST_ITEMS: Final = 1000
_MOST_LEVELS: Final = 3
_WRAPPERS: Final[dict[str, Any]] = {"classmethod": classmethod, "staticmethod": staticmethod}


class Outline(TypedDict):
    """The outline of a class. Stored pickles have it as a plain dict.

    Attributes
    ----------
    fields : dict
        For each field of a dataclass, the arguments of `dataclasses.field`.
    methods : dict
        For each method, the name of its type.
    """

    constants: dict[str, Any]
    annotations: dict[str, Any]
    fields: dict[str, dict[str, Any]]
    methods: dict[str, str]


def has_imported_hook(cls: type) -> bool:
    """Return whether creating a class runs the code of a module outside the standard library."""
    owners = [reducers.hook_owner(cls.__bases__), *reducers.active_metaclasses(type(cls))]
    modules = {str(owner.__module__) for owner in owners if owner is not None}
    return any(name != "__main__" and not is_standard_or_ours(name) for name in modules)


def outline_of(cls: type, attributes: Mapping[str, Any]) -> Outline:
    """Return the outline of a class whose pickle has these attributes."""
    # A hook may have left a private flag, by which it would skip the new class.
    declared = {
        name: value
        for name, value in attributes.items()
        if not name.startswith("_") or (type(value) is str and not name.startswith("__"))
    }
    annotations = annotations_of(cls)
    fields = {}
    if "__dataclass_fields__" in vars(cls):
        own = [field for field in dataclasses.fields(cls) if field.name in annotations]
        annotations = {field.name: field.type for field in own}  # without those of a `ClassVar`
        for field in own:
            metadata = _constants(field.metadata)
            fields[field.name] = {"init": field.init, "kw_only": field.kw_only, "metadata": metadata}
    return Outline(
        constants=_constants(declared),
        annotations=dict.fromkeys(annotations, object) | _constants(annotations),
        fields=fields,
        methods={name: type(each).__name__ for name, each in attributes.items() if _is_method(name, each)},
    )


def _is_method(name: str, value: Any) -> bool:
    """Return whether an attribute is a method from the class's body, and not one that a hook has made."""
    if name.startswith("__") and name not in ("__init__", "__call__"):
        return False
    if type(value) not in (FunctionType, classmethod, staticmethod):
        return False
    function = inspect.unwrap(value)
    if type(function) is not FunctionType:
        return False
    return not function.__code__.co_qualname.endswith(f"<locals>.{name}")


def _constants(values: Mapping[str, Any]) -> dict[str, Any]:
    copies = {}
    for name, value in values.items():
        with contextlib.suppress(TypeError):
            copies[_copy(name)] = _copy(value)
    return copies


def _copy(value: Any, level: int = 0) -> Any:
    """Copy a small, plain value, which a hook may then change. Raise `TypeError` for any other."""
    kind = type(value)
    if kind in ATOMS:
        return value
    is_installed_class = issubclass(kind, type) and names_installed_module(value.__module__)
    if is_installed_class and loaded_class(value.__module__, value.__qualname__) is value:
        return value
    if kind not in (tuple, list, set, frozenset, dict) or len(value) > _MOST_ITEMS or level > _MOST_LEVELS:
        raise TypeError
    items = value.items() if kind is dict else value
    return kind(_copy(item, level + 1) for item in items)


def make_from(outline: Outline, make: Callable[[dict[str, Any]], type]) -> type:
    """Create a class by passing a body to `make`. Return it without that body, for the pickle to fill."""

    def forwarding(name: str) -> Callable[..., Any]:
        def forward(*args: Any, **kwargs: Any) -> Any:
            method = vars(cls)[name]
            return getattr(method, "__func__", method)(*args, **kwargs)

        forward.__name__ = name
        return forward

    body = {"__annotations__": outline["annotations"], **outline["constants"]}
    for name, kind in outline["methods"].items():  # a hook may keep a method, and call it later
        method = forwarding(name)
        body[name] = _WRAPPERS[kind](method) if kind in _WRAPPERS else method
    for name, arguments in outline["fields"].items():
        # With a default for each field, they are valid in any order.
        body[name] = dataclasses.field(default=outline["constants"].get(name), **arguments)
    cls = make(body)
    for name in body.keys() & vars(cls).keys():
        type.__delattr__(cls, name)
    return cls
