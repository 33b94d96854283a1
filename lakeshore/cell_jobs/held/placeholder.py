"""The object that a variable has until the notebook fetches its value."""

from __future__ import annotations

import math
import operator
import os
from collections.abc import Callable
from typing import Any, Final

from lakeshore.cells.descriptions import length_in, shape_in

DETAILS: Final = frozenset({"dtype", "dtypes", "ndim", "size", "nbytes", "device", "columns", "index"})
"""The attributes that variable views look for besides the shape. For them, a placeholder has none."""


class Placeholder:
    """Forwards every use to a value, which its `variables.Claim` fetches on first use."""

    __slots__ = ("__claim", "__weakref__")

    def __init__(self, claim: Any) -> None:
        object.__setattr__(self, "_Placeholder__claim", claim)

    def __getattribute__(self, name: str) -> Any:
        __tracebackhide__ = True
        claim = claim_of(self)
        if name.startswith("__reduce"):  # the value's own result would not match the type of this object
            return lambda *_: (operator.getitem, ((claim.resolve(),), 0))
        if (name in DETAILS or name in ("shape", "__len__")) and claim.is_asked_by_tool():
            return _recorded(claim.summary(), name)
        if name.startswith(("__", "_repr_", "_ipython_")) and claim.is_inspected():
            return object.__getattribute__(self, name)
        return getattr(claim.resolve(), name)

    def __repr__(self) -> str:
        claim = claim_of(self)
        return claim.describe() if claim.is_inspected() else repr(claim.resolve())

    def __str__(self) -> str:
        claim = claim_of(self)
        return claim.describe() if claim.is_inspected() else str(claim.resolve())

    def __len__(self) -> int:
        __tracebackhide__ = True
        claim = claim_of(self)
        length = length_in(claim.summary()) if claim.is_asked_by_tool() else None
        return len(claim.resolve()) if length is None else length

    def __dir__(self) -> list[str]:
        claim = claim_of(self)
        return [] if claim.is_inspected() else dir(claim.resolve())

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Call a function of PyTorch with the values of its arguments."""
        return function(
            *_resolved(args), **{name: _resolved(value) for name, value in (kwargs or {}).items()}
        )


def claim_of(placeholder: Placeholder) -> Any:
    """Return the `Claim` of a placeholder."""
    return object.__getattribute__(placeholder, "_Placeholder__claim")


def _recorded(summary: str, name: str) -> object:
    """Return an attribute of a value as the job has recorded it, or raise `AttributeError`."""
    if name == "shape" and shape_in(summary):
        return shape_in(summary)
    if name == "__len__" and length_in(summary) is not None:
        return lambda: length_in(summary)
    raise AttributeError(f"`{name}` is not known until a cell uses the variable")


def _resolved(value: Any) -> Any:
    if type(value) is Placeholder:
        return claim_of(value).resolve()
    if type(value) in (list, tuple):
        return type(value)(map(_resolved, value))
    return value


def _forwarded(operation: Callable[..., Any]) -> Callable[..., Any]:
    def forwarded(self: Placeholder, /, *args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        return operation(claim_of(self).resolve(), *args, **kwargs)

    return forwarded


def _reflected(operation: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    return lambda value, other: operation(other, value)


_BINARY: Final = (
    "add", "sub", "mul", "matmul", "truediv", "floordiv", "mod", "pow",
    "lshift", "rshift", "and", "or", "xor",
)  # fmt: skip
_OF_OPERATOR: Final = (
    "lt", "le", "eq", "ne", "gt", "ge", "neg", "pos", "abs", "invert", "index", "call",
    "getitem", "setitem", "delitem", "contains",
)  # fmt: skip
_OTHERS: Final[dict[str, Callable[..., Any]]] = {
    "setattr": setattr,
    "delattr": delattr,
    "bool": bool,
    "hash": hash,
    "iter": iter,
    "next": next,
    "reversed": reversed,
    "int": int,
    "float": float,
    "complex": complex,
    "bytes": bytes,
    "round": round,
    "trunc": math.trunc,
    "format": format,
    "divmod": divmod,
    "fspath": os.fspath,
    "enter": lambda value: value.__enter__(),
    "exit": lambda value, *error: value.__exit__(*error),
    "instancecheck": _reflected(isinstance),
    "subclasscheck": _reflected(issubclass),
}


def _add_operators() -> None:
    """Forward the special methods, which Python looks up on the type rather than on the object."""
    operations = dict(_OTHERS)
    for name in (*_OF_OPERATOR, *_BINARY, *(f"i{name}" for name in _BINARY)):
        operations[name] = getattr(operator, f"__{name}__")
    for name in _BINARY:
        operations[f"r{name}"] = _reflected(operations[name])
    for name, operation in operations.items():
        setattr(Placeholder, f"__{name}__", _forwarded(operation))


_add_operators()
