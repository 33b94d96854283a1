"""Reducers for type parameters, type aliases, forward references and sentinels."""

from __future__ import annotations

import contextlib
import functools
import gc
import sys
import typing
from collections.abc import Callable
from types import FunctionType, ModuleType
from typing import Any, Final

from cloudpickle import cloudpickle as engine

from lakeshore.analysis import intrinsics
from lakeshore.analysis.modules import is_own, names_installed_module, namespace_of
from lakeshore.analysis.primitives import SENTINEL
from lakeshore.functions import deferred
from lakeshore.functions.self_checks import SelfCheck

_ALIAS: Final[Any] = getattr(typing, "TypeAliasType", None)
_NO_DEFAULT: Final = getattr(typing, "NoDefault", None)
CHECK: Final = SelfCheck("save type aliases without evaluating them", intrinsics.trial)
_VARIANCES: Final = ("covariant", "contravariant", "infer_variance")


class NamedTypes:
    """Reduces the instances of the classes in `KINDS` for one pickler."""

    def __init__(self) -> None:
        # The pickler only recognizes a cycle through an evaluator if it gets the same one each time.
        self._fixed: dict[FunctionType, Callable[..., object]] = {}

    def reduce(self, obj: Any, *, is_local: bool) -> Any:
        """Return the reduction of an object: its name if a library exports it, and otherwise its parts.

        If it `is_local`, the pickle takes the code of its module along, instead of naming that module.
        """
        kind: Any = type(obj)
        if kind is typing.ForwardRef:
            return _reduce_forward_reference(obj)
        if kind is typing.ParamSpecArgs or kind is typing.ParamSpecKwargs:
            return getattr, (obj.__origin__, "args" if kind is typing.ParamSpecArgs else "kwargs")
        if kind is typing.TypeVar and not is_local and engine._lookup_module_and_qualname(obj, obj.__name__):
            return NotImplemented
        if not is_local and names_installed_module(obj.__module__) and _is_exported(obj):
            return obj.__name__
        if kind is typing.NewType:
            return kind, (obj.__name__, obj.__supertype__)
        if kind in SENTINEL:
            return functools.partial(kind, repr=repr(obj)), (obj.__name__,), _module_as_state(obj)
        if kind is _ALIAS:
            return self._reduce_alias(obj)
        if sys.version_info >= (3, 12):
            return self._reduce_parameter(obj)
        if kind is typing.TypeVar:
            return engine._make_typevar, engine._decompose_typevar(obj)
        return kind, (obj.__name__,)

    def _reduce_alias(self, alias: Any) -> Any:
        evaluators = _evaluators_in(alias)
        if not evaluators:
            make = functools.partial(_ALIAS, type_params=alias.__type_params__)
            return make, (alias.__name__, alias.__value__)
        value = self._portable(alias, "__value__", evaluators[0])
        return _intrinsic("TYPEALIAS"), ((alias.__name__, alias.__type_params__ or None, value),)

    def _reduce_parameter(self, parameter: Any) -> Any:
        kind: Any = type(parameter)
        evaluators = _evaluators_in(parameter)
        has_default = sys.version_info >= (3, 13) and parameter.has_default()
        default = None
        if has_default and evaluators:
            default = self._portable(parameter, "__default__", evaluators.pop())
        if evaluators:
            part = "constraints" if _has_constraints(parameter) else "bound"
            make = _intrinsic(f"TYPEVAR_WITH_{part.upper()}")
            arguments: tuple[Any, ...] = (
                parameter.__name__,
                self._portable(parameter, f"__{part}__", evaluators[0]),
            )
        elif default is not None:  # a constructor would set a default, which would take precedence
            make = _intrinsic(kind.__name__.upper())
            arguments = (parameter.__name__,)
        else:
            options: dict[str, Any] = {
                name: True for name in _VARIANCES if getattr(parameter, f"__{name}__", False)
            }
            if getattr(parameter, "__bound__", None) is not None:
                options["bound"] = parameter.__bound__
            if has_default:
                options["default"] = parameter.__default__
            make = functools.partial(kind, **options)
            arguments = parameter.__name__, *getattr(parameter, "__constraints__", ())
        if default is None:
            return make, arguments, _module_as_state(parameter)
        return make, arguments, default, None, None, _intrinsic("SET_TYPEPARAM_DEFAULT")

    def _portable(self, owner: object, attribute: str, evaluator: FunctionType) -> Callable[..., object]:
        """Return the evaluator to pickle for an attribute."""
        if evaluator not in self._fixed and evaluator.__globals__ is not vars(deferred):
            cached = []
            with contextlib.suppress(Exception):  # only another attribute has been evaluated
                cached = [getattr(owner, attribute)] if _has_cached_result(owner) else []
            for result in deferred.result_in_place_of(evaluator, cached):
                self._fixed[evaluator] = deferred.returning(result, like=evaluator)
        return self._fixed.get(evaluator, evaluator)


def _intrinsic(name: str) -> Callable[..., Any]:
    intrinsics.function_for(name)  # if this Python has none, fail while pickling instead of while loading
    return functools.partial(intrinsics.call, name)


def _is_exported(obj: Any) -> bool:
    return namespace_of(sys.modules.get(obj.__module__)).get(obj.__name__) is obj


def is_own_constant(obj: Any) -> bool:
    """Return whether an object is an alias or a sentinel that one of the user's modules defines."""
    is_constant = type(obj) is _ALIAS or type(obj) in SENTINEL
    return is_constant and is_own(sys.modules.get(obj.__module__)) and _is_exported(obj)


def is_hidden_base(cls: type) -> bool:
    """Return whether a class is the real base behind `typing.TypedDict`, whose name means a function."""
    is_candidate = cls.__name__ == "TypedDict" and names_installed_module(cls.__module__)
    return is_candidate and namespace_of(sys.modules[cls.__module__]).get("_TypedDict") is cls


def _module_as_state(obj: object) -> tuple[None, dict[str, str]]:
    """Return the state that restores ``__module__``, which a constructor takes from its caller."""
    return None, {"__module__": obj.__module__}


def _evaluators_in(obj: object) -> list[FunctionType]:
    """Return the evaluators of an alias or a parameter, that of a default last. Only 3.14 names them.

    Without them, the values are pickled, which fails for an undefined name or a recursive alias.
    """
    evaluators = [part for part in gc.get_referents(obj) if type(part) is FunctionType]
    return evaluators if evaluators and CHECK.passes() else []


def _has_cached_result(obj: object) -> bool:
    others = (type(obj), getattr(obj, "__type_params__", None), _NO_DEFAULT)
    parts = (part for part in gc.get_referents(obj) if type(part) not in (FunctionType, str, dict))
    return any(all(part is not other for other in others) for part in parts)


def _has_constraints(parameter: Any) -> bool:
    if sys.version_info >= (3, 14):
        return parameter.evaluate_constraints is not None
    try:
        return bool(parameter.__constraints__)
    except Exception:  # noqa: BLE001 - only the evaluator of constraints can have raised it
        return True


def _reduce_forward_reference(reference: Any) -> Any:
    """Omit the globals and the raw dictionary of a class. Python finds both through the owner."""
    make = functools.partial(
        typing.ForwardRef,
        module=reference.__forward_module__,
        is_argument=reference.__forward_is_argument__,
        is_class=reference.__forward_is_class__,
    )
    cells = reference.__cell__
    if type(cells) is dict:
        cells = {name: cell for name, cell in cells.items() if name in reference.__forward_arg__}
    owner = None if isinstance(reference.__owner__, ModuleType) else reference.__owner__
    slots = {"__owner__": owner, "__cell__": cells or None, "__extra_names__": reference.__extra_names__}
    return make, (reference.__forward_arg__,), (None, slots)


KINDS: Final[frozenset[Any]] = frozenset({
    typing.NewType, typing.TypeVar, typing.ParamSpec, typing.TypeVarTuple, _ALIAS, *SENTINEL,
    *((typing.ParamSpecArgs, typing.ParamSpecKwargs) if sys.version_info >= (3, 12) else ()),
    *((typing.ForwardRef,) if sys.version_info >= (3, 14) else ()),
})  # fmt: skip
"""The classes whose own pickles fail or lose something in this version of Python."""
