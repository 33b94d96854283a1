"""Takes code objects apart, in order to pickle, hash or compare them."""

from __future__ import annotations

from operator import attrgetter
from types import CodeType
from typing import Any, Final

_before_file: Final = attrgetter(
    "co_argcount", "co_posonlyargcount", "co_kwonlyargcount", "co_nlocals", "co_stacksize", "co_flags",
    "co_code", "co_consts", "co_names", "co_varnames",
)  # fmt: skip
_after_file: Final = attrgetter(
    "co_name", "co_qualname", "co_firstlineno", "co_linetable", "co_exceptiontable", "co_freevars",
    "co_cellvars",
)  # fmt: skip
_hashed: Final = attrgetter(
    "co_code", "co_consts", "co_names", "co_varnames", "co_freevars", "co_flags", "co_argcount",
    "co_exceptiontable",
)  # fmt: skip
_compared: Final = attrgetter("co_code", "co_names", "co_varnames", "co_freevars", "co_flags")


def constructor_arguments(code: CodeType, file: str) -> tuple[Any, ...]:
    """Return the arguments from which `CodeType` builds a copy of `code` with another file name."""
    return (*_before_file(code), file, *_after_file(code))


def function_content(code: CodeType) -> tuple[Any, ...]:
    """Return what determines a function's behavior, for a pickler to hash: not its name, file or lines.

    Stored digests depend on these fields and their order.
    """
    content: tuple[Any, ...] = _hashed(code)
    return content


def is_same_code(a: Any, b: Any) -> bool:
    """Return whether two code objects, or two of their constants, are equal apart from line numbers."""
    if type(a) is not type(b):
        return False
    if isinstance(a, CodeType):
        return _compared(a) == _compared(b) and is_same_code(a.co_consts, b.co_consts)
    if isinstance(a, tuple):
        return len(a) == len(b) and all(map(is_same_code, a, b))
    if isinstance(a, (int, frozenset)):  # a long integer has no `repr`, and that of a set has no fixed order
        return bool(a == b)
    return repr(a) == repr(b)  # because 0.0 == -0.0


def is_top_level(code: CodeType) -> bool:
    """Return whether code is that of a module or a cell. Colab's IPython 7.34 changes a cell's `co_name`."""
    return code.co_qualname == "<module>"
