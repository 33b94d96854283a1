"""Reads from bytecode what code does to objects that it reaches by a dotted name, such as a library."""

from __future__ import annotations

import dis
import functools
import itertools
import sys
from collections.abc import Iterator, Sequence
from types import CodeType
from typing import Final, NamedTuple

from lakeshore.analysis.bytecode import (
    Dotted,
    Read,
    instructions,
    is_function,
    last_variable,
    line_of,
    reads_in,
)

_ATTRIBUTE_CHANGES: Final = frozenset({"STORE_ATTR", "DELETE_ATTR"})
_ITEM_CHANGES: Final = frozenset({"STORE_SUBSCR", "DELETE_SUBSCR"})
_CALLS: Final = frozenset({"CALL", "CALL_KW", "CALL_FUNCTION_EX"})
_SETTERS: Final = frozenset({"setattr", "delattr", "__dict__", "vars"})


class BareCall(NamedTuple):
    """A call outside any loop whose result is discarded. `arguments` are the variables that it reads."""

    function: Dotted
    arguments: tuple[Dotted, ...]
    line: int


class SideEffects(NamedTuple):
    """What one code object does, without the code within it.

    Attributes
    ----------
    assigned : tuple of Dotted
        The attributes that it assigns or deletes.
    with_new_items : tuple of Dotted
        The containers of which it assigns or deletes an item.
    attribute_names : frozenset of str
        The names of all attributes that it may assign, on any object except ``self``.
    """

    assigned: tuple[Dotted, ...]
    with_new_items: tuple[Dotted, ...]
    attribute_names: frozenset[str]
    calls: tuple[BareCall, ...]


@functools.lru_cache(maxsize=4096)
def side_effects_of(code: CodeType) -> SideEffects:
    """Return the side effects of `code` itself."""
    steps = instructions(code)
    reads = reads_in(code)
    assigned = list(_assigned(steps, reads))
    if is_function(code):  # at the top level of a cell, such a call is repeated instead
        assigned += _set_by_name(steps, reads)
    return SideEffects(
        assigned=tuple(assigned),
        with_new_items=tuple(_with_new_items(steps, reads)),
        attribute_names=_attribute_names(code, steps),
        calls=tuple(_bare_calls(steps, reads)),
    )


def _assigned(steps: Sequence[dis.Instruction], reads: Sequence[Read]) -> Iterator[Dotted]:
    for name, _, end in reads:
        following = steps[end]
        if following.opname == "COPY" and steps[end + 1].opname == "LOAD_ATTR":  # as in ``a.b += 1``
            following = steps[end + 1]
        elif following.opname not in _ATTRIBUTE_CHANGES:
            continue
        yield name._replace(attributes=(*name.attributes, following.argval))


def _set_by_name(steps: Sequence[dis.Instruction], reads: Sequence[Read]) -> Iterator[Dotted]:
    """Yield the attributes in calls such as ``setattr(Image, "MAX_IMAGE_PIXELS", None)``."""
    for function, owner in itertools.pairwise(reads):
        key = steps[owner.end]
        if str(function.name) == "setattr" and key.opname == "LOAD_CONST" and type(key.argval) is str:
            yield owner.name._replace(attributes=(*owner.name.attributes, key.argval))


def _with_new_items(steps: Sequence[dis.Instruction], reads: Sequence[Read]) -> Iterator[Dotted]:
    by_start = {read.start: read for read in reads}
    for index, step in enumerate(steps):
        if step.opname in _ITEM_CHANGES:
            container = by_start.get(_start_of_operands(steps, index, 2))
            if container is not None:
                yield container.name


def _start_of_operands(steps: Sequence[dis.Instruction], index: int, count: int) -> int:
    """Return the index at which the last `count` operands of an instruction begin to be computed."""
    while index > 0 and count > 0:
        index -= 1
        count -= dis.stack_effect(steps[index].opcode, steps[index].arg, jump=False)
    return index


def _attribute_names(code: CodeType, steps: Sequence[dis.Instruction]) -> frozenset[str]:
    names = set()
    for index, step in enumerate(steps):
        if step.opname in _ATTRIBUTE_CHANGES and last_variable(steps[index - 1]) != "self":
            names.add(step.argval)
    if not _SETTERS.isdisjoint(code.co_names):
        for constant in code.co_consts:
            items = constant if type(constant) is tuple else (constant,)
            names.update(item for item in items if type(item) is str and item.isidentifier())
    return frozenset(names)


def _bare_calls(steps: Sequence[dis.Instruction], reads: Sequence[Read]) -> Iterator[BareCall]:
    loops = _loops(steps)
    for index, step in enumerate(steps):
        if step.opname != "POP_TOP" or steps[index - 1].opname not in _CALLS:
            continue
        if any(step.offset in loop for loop in loops) or _leaves_block(steps, index):
            continue
        start = _start_of_operands(steps, index, 1)
        if steps[start].opname == "PUSH_NULL":
            start += 1
        within = [read for read in reads if start <= read.start < index]
        if within and within[0].start == start:
            names = [read.name for read in within]
            yield BareCall(names[0], tuple(names[1:]), line_of(step))


def _leaves_block(steps: Sequence[dis.Instruction], index: int) -> bool:
    """Return whether a discarded result is that of ``__exit__(None, None, None)``."""
    before = [step for step in steps[max(0, index - 5) : index - 1] if step.opname != "PRECALL"]
    return [(step.opname, step.argval) for step in before[-3:]] == 3 * [("LOAD_CONST", None)]


def _loops(steps: Sequence[dis.Instruction]) -> list[range]:
    """Return the offsets of the instructions in each loop."""
    if sys.version_info >= (3, 12):  # exception handlers are at the end, and jump back from there
        steps = list(itertools.takewhile(lambda step: step.opname != "PUSH_EXC_INFO", steps))
    jumps = [step for step in steps if "JUMP_BACKWARD" in step.opname]
    # That kind of jump waits for a coroutine.
    return [range(jump.argval, jump.offset) for jump in jumps if not jump.opname.endswith("NO_INTERRUPT")]
