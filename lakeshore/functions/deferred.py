"""Pickle the types that Python evaluates on first use, without evaluating them.

These are annotations since Python 3.14 (PEP 649), and the values of ``type`` statements and the bounds and
defaults of type parameters (PEP 695). The compiler makes a function for each, its *evaluator*. The names in
an evaluator may be undefined, may be lazy imports, or may lead back to its owner, so the pickle has the
evaluator instead of its result.
"""

from __future__ import annotations

import contextlib
import gc
import inspect
import sys
from collections.abc import Callable
from types import CellType, FunctionType
from typing import Any, Final, TypeGuard

from lakeshore.analysis import bytecode, parts
from lakeshore.analysis.lazy_imports import is_lazy

CLASS_ATTRIBUTES: Final = ("__annotate__", "__annotate_func__", "__annotations_cache__")
"""The keys under which a class has its annotations since Python 3.14. `annotation_state` replaces them."""
_VALUE: Final = 1
"""`annotationlib.Format.VALUE`."""
_CLASS_DICT: Final = "__classdict__"
"""The variable through which an evaluator in the body of a class reads the attributes of that class."""
_TYPE_MODULES: Final = frozenset({"builtins", "types", "typing", "typing_extensions", "collections.abc"})
"""The modules of the classes of classes, functions, modules, constants and typing constructs."""


def closure_of(function: FunctionType) -> tuple[CellType, ...] | None:
    """Return the closure to pickle. An evaluator gets only those attributes of its class that it names."""
    code = function.__code__
    if _CLASS_DICT not in bytecode.closure_variables(code):
        return function.__closure__
    index = bytecode.closure_variables(code).index(_CLASS_DICT)
    attributes = parts.closure_of(function).get(index, {})
    names = bytecode.identifiers(code).union(bytecode.closure_variables(code))
    cells = list(function.__closure__ or ())
    cells[index] = CellType({name: attributes[name] for name in sorted(names) if name in attributes})
    return tuple(cells)


def has_lazy_annotations(function: object) -> TypeGuard[FunctionType]:
    """Return whether a value is a function whose annotations would resolve a lazy import."""
    evaluator = getattr(function, "__annotate__", None) if type(function) is FunctionType else None
    return type(evaluator) is FunctionType and any(map(is_lazy, _inputs_of(evaluator)))


def without_annotations(function: FunctionType) -> FunctionType:
    """Return a copy of a function for code that would evaluate the annotations without needing them."""
    copy = FunctionType(
        function.__code__, function.__globals__, function.__name__, None, closure_of(function)
    )
    for name in ("__qualname__", "__module__", "__doc__", "__defaults__", "__kwdefaults__", "__dict__"):
        setattr(copy, name, getattr(function, name))
    return copy


def annotation_state(owner: Any, *, evaluates: bool = False) -> dict[str, Any]:
    """Return the attribute that gives a copy of a function or a class the same annotations.

    With `evaluates`, it has their values unless those are undefined or need a lazy import.
    """
    if sys.version_info < (3, 14) and isinstance(owner, type):
        # Reading the attribute would add it to the class, and so change the digest of each instance.
        return {"__annotations__": inspect.get_annotations(owner)}
    evaluator = getattr(owner, "__annotate__", None) if sys.version_info >= (3, 14) else None
    if type(evaluator) is not FunctionType:
        return {"__annotations__": owner.__annotations__}
    if evaluates and not any(map(is_lazy, _inputs_of(evaluator))):
        with contextlib.suppress(Exception):  # an annotation may raise anything
            return {"__annotations__": owner.__annotations__}
    values = result_in_place_of(evaluator, _evaluated_annotations(owner))
    return {"__annotations__": values[0]} if values else {"__annotate__": evaluator}


def generic_state(function: FunctionType) -> dict[str, Any]:
    """Return the attribute that gives a copy of a function the same type parameters, if it has any."""
    parameters = getattr(function, "__type_params__", ())
    return {"__type_params__": parameters} if parameters else {}


def _evaluated_annotations(owner: Any) -> list[Any]:
    """Return a list with the annotations that Python has cached, or an empty one."""
    if isinstance(owner, type):
        return [
            vars(owner)[key] for key in ("__annotations_cache__", "__annotations__") if key in vars(owner)
        ]
    others = {id(each) for each in (owner.__globals__, owner.__builtins__, owner.__kwdefaults__, vars(owner))}
    return [part for part in gc.get_referents(owner) if type(part) is dict and id(part) not in others]


def result_in_place_of(evaluator: FunctionType, cached: list[Any]) -> list[Any]:
    """Return a list with the result to pickle in place of an evaluator, or else an empty one.

    `cached` has the result that Python has kept, if any. That is needed if it was changed since, or if a name
    now means something else. A new result is used if the evaluator reads data, such as a connection.
    """
    inputs = _inputs_of(evaluator)
    reads_data = any(
        type(each).__module__ not in _TYPE_MODULES for each in inputs if not isinstance(each, type)
    )
    if any(map(is_lazy, inputs)) or not (cached or reads_data):
        return cached
    with contextlib.suppress(Exception):  # an annotation may raise anything
        result = evaluator(_VALUE) if sys.version_info >= (3, 14) else evaluator()  # PEP 749
        if reads_data:
            return cached or [result]
        if result == cached[0]:
            return []
    return cached


def _inputs_of(evaluator: FunctionType) -> list[Any]:
    names = evaluator.__globals__
    read = [names[name] for name in bytecode.globals_read(evaluator.__code__) if name in names]
    return [*read, *parts.closure_of(evaluator).values()]


def returning(value: object, like: FunctionType) -> Callable[..., object]:
    """Return an evaluator with a fixed result."""

    def evaluate(_format: int = _VALUE) -> object:
        return value

    # An alias takes these names from its evaluator.
    evaluate.__module__ = like.__module__
    evaluate.__code__ = evaluate.__code__.replace(co_qualname=like.__code__.co_qualname)
    evaluate.__qualname__ = like.__qualname__
    return evaluate
