"""Calls the functions with which compiled code creates type aliases and type parameters (PEP 695).

The public constructors only take values. These functions take evaluators, but only an instruction calls
them. See ``CALL_INTRINSIC_1`` and ``CALL_INTRINSIC_2`` in the documentation of `dis`.
"""

from __future__ import annotations

import dis
import functools
import pickle
import sys
from types import CodeType, FunctionType
from typing import Any, Final

from lakeshore.analysis.bytecode import all_codes, inner_codes, instructions

_EXAMPLES: Final = {
    "TYPEALIAS": "type A = int",
    "TYPEVAR": "type A[T] = T",
    "TYPEVARTUPLE": "type A[*T] = T",
    "PARAMSPEC": "type A[**T] = T",
    "TYPEVAR_WITH_BOUND": "type A[T: int] = T",
    "TYPEVAR_WITH_CONSTRAINTS": "type A[T: (int, str)] = T",
    "SET_TYPEPARAM_DEFAULT": "type A[T = int] = T",
}
"""A statement that calls each intrinsic function."""


@functools.cache
def function_for(name: str) -> FunctionType:
    """Return a function that passes its arguments to an intrinsic function, such as "TYPEALIAS".

    Raises `pickle.PicklingError` unless the compiler of this Python calls it in the expected way.
    """
    is_unary = "_" not in name
    source, operator = ("lambda a: -a", "UNARY_NEGATIVE") if is_unary else ("lambda a, b: a is b", "IS_OP")
    (template,) = inner_codes(_compile(source))
    old = next(step for step in instructions(template) if step.opname == operator)
    for code in all_codes(_compile(_EXAMPLES[name])):
        steps = instructions(code)
        for before, new, after in zip(steps, steps[1:], steps[2:], strict=False):
            if new.argrepr != f"INTRINSIC_{name}" or after.offset != new.offset + 2:
                continue
            # An alias is made from a tuple of its name, its parameters and its evaluator.
            has_operands = name != "TYPEALIAS" or (before.opname, before.arg) == ("BUILD_TUPLE", 3)
            if has_operands and dis.stack_effect(new.opcode, new.arg) == 1 - template.co_argcount:
                content = bytearray(template.co_code)
                content[old.offset : old.offset + 2] = code.co_code[new.offset : after.offset]
                return FunctionType(template.replace(co_code=bytes(content)), {"__name__": __name__})
    raise pickle.PicklingError("lakeshore cannot rebuild the type aliases and parameters of this Python")


def _compile(source: str) -> CodeType:
    return compile(source, "<lakeshore types>", "exec", dont_inherit=True)


def trial() -> None:
    """Create an alias and its parameters, and raise `ValueError` unless they have the right parts."""
    if sys.version_info < (3, 12):
        return
    bounded = call("TYPEVAR_WITH_BOUND", "T", lambda *_: int)
    constrained = call("TYPEVAR_WITH_CONSTRAINTS", "U", lambda *_: (int,))
    alias = call("TYPEALIAS", ("A", (bounded,), lambda *_: int))
    found = [bounded.__bound__, *constrained.__constraints__, alias.__value__]
    for name in ("TYPEVAR", "TYPEVARTUPLE", "PARAMSPEC") if sys.version_info >= (3, 13) else ():
        parameter = call(name, "V")
        call("SET_TYPEPARAM_DEFAULT", parameter, lambda *_: int)
        found.append(parameter.__default__)
    if set(found) != {int} or alias.__type_params__ != (bounded,):
        raise ValueError(f"expected only int, found {found!r}")


def call(name: str, *arguments: object) -> Any:
    """Call an intrinsic function. Stored pickles refer to this function by name."""
    return function_for(name)(*arguments)
