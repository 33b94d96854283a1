"""Reads from the bytecode of one top-level statement what running it does to the variables."""

from __future__ import annotations

from collections.abc import Sequence
from types import CodeType
from typing import Final, NamedTuple

from lakeshore.analysis.bytecode import GLOBAL_LOADS, Instruction, arguments_of, instructions, nested_codes

LOOKING_BUILTINS: Final = frozenset(
    {"print", "display", "repr", "str", "len", "type", "id", "float", "int", "round"}
)
"""Builtins that do not modify their arguments."""
_CALLS: Final = frozenset({"CALL", "CALL_KW", "CALL_FUNCTION_EX"})
_CHANGING: Final = frozenset({
    "STORE_ATTR", "STORE_SUBSCR", "STORE_SLICE", "DELETE_ATTR", "DELETE_SUBSCR", "GET_ITER",
    "UNPACK_SEQUENCE", "UNPACK_EX", "LIST_EXTEND", "CONTAINS_OP", "BEFORE_WITH", "LOAD_SPECIAL",
    "GET_AWAITABLE",
})  # fmt: skip
"""Instructions that change an object, or may advance an iterator."""
_MORE_THAN_ASSIGNING: Final = frozenset({"FOR_ITER", "POP_TOP", "STORE_SUBSCR", "STORE_ATTR"})
"""Instructions of a loop, of a discarded result, and of an assignment to a part of an object."""


class Effects(NamedTuple):
    """What a statement does. The stored digests of a variable's origin depend on each field.

    Attributes
    ----------
    loads, stores : frozenset of str
        The globals that the statement itself reads, and those that it assigns.
    later : frozenset of str
        The globals that the functions and classes within it read or assign.
    only_assigns : bool
        Whether its purpose is to assign variables, as opposed to a loop or a call for its side effects.
    only_looks : bool
        Whether it changes no object, provided that no variable hides one of `LOOKING_BUILTINS`.
    """

    loads: frozenset[str]
    stores: frozenset[str]
    later: frozenset[str]
    only_assigns: bool
    only_looks: bool


def effects_of(code: CodeType) -> Effects:
    """Return the effects of a statement that was compiled as a module."""
    steps = instructions(code)
    inner = list(nested_codes(code))
    stores = frozenset(arguments_of([code], {"STORE_NAME", "STORE_GLOBAL"}))
    does_more = any(step.name in _MORE_THAN_ASSIGNING for step in steps)
    return Effects(
        loads=frozenset(arguments_of([code], GLOBAL_LOADS)),
        stores=stores,
        later=frozenset(arguments_of(inner, GLOBAL_LOADS | {"STORE_GLOBAL"})),
        only_assigns=bool(stores) and not does_more,
        only_looks=not inner and _only_looks(steps),
    )


def _only_looks(steps: Sequence[Instruction]) -> bool:
    n_calls = 0
    n_looking = 0
    for step in steps:
        is_in_place = step.name == "BINARY_OP" and step.argument.endswith("=")
        if is_in_place or step.name in _CHANGING:
            return False
        if step.name in _CALLS:
            n_calls += 1
        elif step.name in GLOBAL_LOADS and step.argument in LOOKING_BUILTINS:
            n_looking += 1
    return n_calls == n_looking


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
    return all(step.name.startswith(allowed) for step in instructions(code))
