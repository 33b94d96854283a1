"""Compiles a user's function with further statements at its start."""

from __future__ import annotations

import functools
import inspect
from types import CodeType

from lakeshore.analysis import function_copies
from lakeshore.analysis.function_copies import Definition


@functools.lru_cache(maxsize=256)
def with_prologue(definition: Definition, prologue: str, file: str) -> CodeType | None:
    """Return code that can replace that of a function, or None if there is none.

    Parameters
    ----------
    prologue : str
        The source of the statements. In a call, ``{arguments}`` passes on all arguments of the function.
    file : str
        The file of the code, which the comparison of code objects in the cache would ignore.
    """
    code = definition.code
    statements = function_copies.on_first_line(prologue.format(arguments=_arguments_of(code)), code)
    try:
        new = function_copies.compile_with(definition, [*statements, *definition.node.body])
    except SyntaxError:
        return None
    return new if new.co_freevars == code.co_freevars else None


def _arguments_of(code: CodeType) -> str:
    named = inspect.getargs(code)  # unlike the source, it has the mangled names of a method's parameters
    arguments = named.args[: code.co_argcount]
    arguments += [f"*{named.varargs}"] if named.varargs else []
    arguments += [f"{name}={name}" for name in named.args[code.co_argcount :]]
    arguments += [f"**{named.varkw}"] if named.varkw else []
    return ", ".join(arguments)
