"""Stand-ins for the attributes and hooks that cannot be pickled, so that their module still can."""

from __future__ import annotations

import collections
import weakref
from collections.abc import Callable, Container, Iterator, Mapping
from typing import Any, Final, NamedTuple, NoReturn

from lakeshore.analysis.primitives import ATOMS
from lakeshore.cells.pickling.reducers import MODELS
from lakeshore.cells.pickling.reductions import Call, Reduction
from lakeshore.errors import CaptureError
from lakeshore.functions.capture import type_name

CanSend = Callable[[object], bool]
"""Returns whether a value can be pickled, assuming that the modules within it can."""

_CONTAINERS: Final = (collections.OrderedDict, dict, list, set, tuple)
_OPERATORS: Final = (
    "call", "bool", "len", "iter", "next", "contains", "getitem", "setitem", "delitem", "setattr", "delattr",
    "enter", "exit", "int", "float", "index", "lt", "le", "gt", "ge", "add", "radd", "sub", "rsub", "mul",
    "rmul", "truediv", "rtruediv", "matmul", "rmatmul",
)  # fmt: skip


class Unsent(NamedTuple):
    """Takes the place of a value in a pickle, and is loaded as a `LeftBehind`.

    Attributes
    ----------
    label : str
        What messages call the value.
    owner, key : object
        The module and the name of its attribute, or a table of hooks and the id of the hook.
    """

    label: str
    owner: object
    key: object


class LeftBehind:
    """The place of a value that exists only in another process. Using it raises `CaptureError`."""

    __slots__ = ("_key", "_label", "_owner")
    _key: object
    _label: str
    _owner: weakref.ref[Any] | None

    def __init__(self, label: str, owner: object = None, key: object = None) -> None:
        object.__setattr__(self, "_label", label)
        object.__setattr__(self, "_key", key)
        # A cycle would keep the module's memory on the GPU until the next garbage collection.
        object.__setattr__(self, "_owner", None if owner is None else weakref.ref(owner))

    def __repr__(self) -> str:
        return f"<left in another process: {self._label}>"

    def __reduce__(self) -> Reduction:
        return LeftBehind, (self._label,)

    def __getattr__(self, name: str) -> NoReturn:
        # Python and IPython look for optional protocols under such names. For any other name, an
        # AttributeError would let `hasattr` silently skip the value.
        if name.startswith("_"):
            raise AttributeError(name)
        self._refuse()

    def _refuse(self, *arguments: object, **keywords: object) -> NoReturn:
        raise CaptureError(
            f"{self._label} cannot be pickled, so it exists only in the process that created it. "
            "Create it again in this cell, or remove it from the module."
        )


for _operator in _OPERATORS:
    setattr(LeftBehind, f"__{_operator}__", LeftBehind._refuse)


def stand_ins(
    owner: object, attributes: dict[str, Any], can_send: CanSend, required: Container[str] = ()
) -> dict[str, Any]:
    """Return what to pickle in place of those attributes of a module or a tensor that cannot be sent."""
    changed: dict[str, Any] = {}
    for name, value in attributes.items():
        kind = type(value)
        if kind in ATOMS or (kind in _CONTAINERS and not value) or name in required:
            continue
        if kind is LeftBehind:
            changed[name] = _going_back(value, owner, name)
        elif not can_send(value):
            label = f"the attribute `{type(owner).__name__}.{name}` (a {type_name(value)})"
            changed[name] = Unsent(label, owner, name)
    return changed


def is_hook_table(table: collections.OrderedDict[Any, Any]) -> bool:
    """Return whether a dict is like those in which PyTorch keeps the hooks of modules and tensors."""
    has_hooks = table and all(type(key) is int and callable(hook) for key, hook in table.items())
    return bool(has_hooks and MODELS.active())


def hook_items(table: collections.OrderedDict[int, Any], can_send: CanSend) -> Iterator[tuple[int, Any]]:
    """Yield the items of a table of hooks, with a stand-in for each hook that cannot be pickled."""
    for key, hook in table.items():
        if type(hook) is LeftBehind:
            yield key, _going_back(hook, table, key)
        elif can_send(hook):
            yield key, hook
        else:
            name = getattr(hook, "__name__", type(hook).__name__)
            yield key, Unsent(f"the hook `{name}`", table, key)


def _going_back(stand_in: LeftBehind, owner: object, key: object) -> Call:
    """Return what a stand-in is pickled as. If it is still in its place, its owner keeps the real value."""
    is_in_place = stand_in._owner is not None and stand_in._owner() is owner and stand_in._key == key
    if is_in_place:
        return Call(own_value, (stand_in._label, owner, key))
    return Call(LeftBehind, (stand_in._label,))


def own_value(label: str, owner: object, key: object) -> Any:
    """Return the value that an existing object has for `key`, or a stand-in if the object is new."""
    values: Mapping[Any, Any] = owner if isinstance(owner, dict) else vars(owner)
    if key in values:
        return values[key]
    return LeftBehind(label, owner, key)


def left_behind_note(label: str, place: str) -> str:
    """Return the note for a value that stays in the `place` where it was created: a job or the notebook."""
    return f"{label} cannot be pickled, so it stayed in the {place}. The rest of the object was sent"
