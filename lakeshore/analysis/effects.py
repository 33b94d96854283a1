"""Reads from the bytecode of one top-level statement what running it does to the variables."""

from __future__ import annotations

from types import CodeType
from typing import NamedTuple

from lakeshore.analysis.bytecode import GLOBAL_LOADS, arguments_of, instructions, nested_codes


class Effects(NamedTuple):
    """What a statement does.

    Attributes
    ----------
    loads, stores : frozenset of str
        The globals that the statement itself reads, and those that it assigns.
    later : frozenset of str
        The globals that the functions and classes within it read or assign.
    """

    loads: frozenset[str]
    stores: frozenset[str]
    later: frozenset[str]


def effects_of(code: CodeType) -> Effects:
    """Return the effects of a statement that was compiled as a module."""
    inner = list(nested_codes(code))
    stores = frozenset(arguments_of([code], {"STORE_NAME", "STORE_GLOBAL"}))
    return Effects(
        loads=frozenset(arguments_of([code], GLOBAL_LOADS)),
        stores=stores,
        later=frozenset(arguments_of(inner, GLOBAL_LOADS | {"STORE_GLOBAL"})),
    )


def only_loads_and_calls(code: CodeType) -> bool:
    """Return whether a statement has no operators, attributes, assignments or branches, as ``f(x)``."""
    allowed = (
        "RESUME",
        "LOAD_NAME",
        "LOAD_CONST",
        "PUSH_NULL",
        "PRECALL",
        "CALL",
        "PRINT_EXPR",
        "POP_TOP",
        "RETURN_",
    )
    return all(step.opname.startswith(allowed) for step in instructions(code))
