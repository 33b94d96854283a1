"""Reads the frame of a suspended generator, and builds a generator that continues from such a frame.

A frame is a position in the code, the local variables, and a stack with the iterators of the open `for` loops
and the ``__exit__`` methods of the open `with` blocks. The new generator has the same instructions behind a
prologue that puts these values in place and jumps to the `yield`. Nothing before that `yield` runs again.

Python cannot copy or pickle a generator. Running it again up to the same item would repeat its side effects
and random numbers. Rewriting generator functions as classes would miss those of libraries, and slow down all
others. Writing the new frame's memory would depend on much more of its layout than a prologue does.

Wrong bytecode crashes the interpreter, so call this module only after `suspended_trial` has passed in another
process. A generator that is running, or whose `yield` is an argument of a call, cannot be read.

See https://github.com/python/cpython/tree/3.15/InternalDocs for frames, exception tables and line tables.
"""

from __future__ import annotations

import ctypes
import dis
import functools
import gc
import inspect
import opcode
from collections.abc import Callable, Iterable, Iterator
from types import CellType, CodeType, FunctionType, GeneratorType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.bytecode import exception_handlers

_Stack = tuple[bool, ...]
"""For each slot of a stack, whether it is the *index slot* of a loop.

Since Python 3.15, each `for` and `yield from` takes two slots. They have an iterator and nothing, or else a
built-in sequence and the index of its next item. The garbage collector reports only the first slot.
"""

_UNIT: Final = 2
"""The bytes of one instruction. Jumps and tables count in these units."""
_JUMPS: Final = frozenset(dis.hasjrel)
_NEVER_CONTINUE: Final = ("RETURN_VALUE", "RETURN_CONST", "RAISE_", "RERAISE", "JUMP_FORWARD", "JUMP_BACK")
_NO_LINE: Final = b"\xf8"
"""The entry of a line table for one unit without a location."""
_TAG_BITS: Final = 2
_INTEGER_TAG: Final = 0b11
"""The lowest bits of a slot that has a number instead of an address (``pycore_stackref.h`` in CPython)."""


class Unreadable(Exception):
    """The frame of a generator cannot be read. The message says why."""


class Position(NamedTuple):
    """Where a generator is suspended, and which values its frame has there.

    Attributes
    ----------
    offset : int or None
        The offset of its `yield` in bytes, or None if the generator has not started.
    slots : tuple of int
        The indexes of the local variables that are set.
    depth : int
        The number of values on the stack, without its index slots.
    is_handling : bool
        Whether the `yield` is in a block that handles an exception.
    """

    code: CodeType
    offset: int | None
    slots: tuple[int, ...]
    depth: int
    is_handling: bool


class Frame(NamedTuple):
    """The state of a suspended generator. A variable that inner functions share is given as its cell."""

    function: Callable[..., Any]
    position: Position
    variables: dict[str, Any]
    stack: list[Any]
    handled: BaseException | None

    def values(self) -> list[Any]:
        """Return the values in the order in which the prologue takes them."""
        values = list(self.variables.values())
        if self.position.is_handling:
            values.append(self.handled)
        values.append(None)  # for the `yield` that `fill` runs
        return values + self.stack[::-1]


class _Origin(NamedTuple):
    """The last constant of a continuation's code."""

    code: CodeType
    prologue_bytes: int


def read(generator: GeneratorType[Any, Any, Any]) -> Frame:
    """Return the frame of a generator that has not finished, without running it."""
    if generator.gi_running:
        raise Unreadable("it is running")
    code = generator.gi_code
    frame: Any = generator.gi_frame
    offset = _offset_of_yield(code, frame.f_lasti) if generator.gi_suspended else None
    origin = code.co_consts[-1] if code.co_consts else None
    if type(origin) is _Origin:
        code = origin.code
        offset = _original_offset(offset, origin)
    names = _variable_names(code)
    shared = {*code.co_cellvars, *code.co_freevars}
    assigned = _assigned_in(frame)
    # An unstarted generator has already created its cells.
    slots = tuple(slot for slot, name in enumerate(names) if name in assigned or name in shared)
    layout = _stack_at(code, offset)
    depth = layout.count(False)

    # Only the garbage collector sees the stack. It visits the function, the code, each variable that is
    # set, the stack, and the exception that is being handled (``_PyFrame_Traverse`` in CPython).
    visited = gc.get_referents(generator)
    start = next(n for n, obj in enumerate(visited) if type(obj) is FunctionType)
    function, _, *values = visited[start:]
    variables = {names[slot]: value for slot, value in zip(slots, values, strict=False)}
    stack, handled = _split_stack(values[len(slots) :], depth)
    if any(type(variables.get(name)) is not CellType for name in shared):
        raise Unreadable("its variables cannot be read")
    if any(layout):
        _make_iterators(stack, layout, _raw_stack(generator, len(names), len(layout)))
    position = Position(code, offset, slots, depth, is_handling=handled is not None)
    return Frame(function, position, variables, stack, handled)


def variables_among(position: Position, values: list[Any]) -> dict[str, Any]:
    """Return the `Frame.variables`, given the frame's position and the result of `Frame.values`."""
    names = _variable_names(position.code)
    return {names[slot]: value for slot, value in zip(position.slots, values, strict=False)}


def _offset_of_yield(code: CodeType, last: int) -> int:
    """Return the offset of the `yield`. Since Python 3.13, a frame points at the instruction after it."""
    instructions = code.co_code
    for offset in (last, last - _UNIT):
        if dis.opname[instructions[offset]] == "YIELD_VALUE":
            return offset
    raise Unreadable("its position cannot be read")


def _original_offset(offset: int | None, origin: _Origin) -> int | None:
    if offset is None:
        raise Unreadable("it has not been restored yet")
    if offset < origin.prologue_bytes:
        return None
    return offset - origin.prologue_bytes


def _variable_names(code: CodeType) -> list[str]:
    """Return the names of a frame's slots. An argument that is also a cell has one slot."""
    own = dict.fromkeys((*code.co_varnames, *code.co_cellvars))
    if not own.keys().isdisjoint(code.co_freevars):
        raise Unreadable("a comprehension in it hides a variable of the enclosing function")
    return [*own, *code.co_freevars]


def _assigned_in(frame: Any) -> set[str]:
    variables = frame.f_locals
    names = set(variables)
    if type(variables) is dict:  # before Python 3.13, the frame keeps this copy, and so its values, alive
        variables.clear()
    return names


def _split_stack(values: list[Any], depth: int) -> tuple[list[Any], BaseException | None]:
    """Separate the stack from the exception, which may also be None or absent."""
    if len(values) == depth + 1:
        return values[:-1], values[-1]
    # An unfinished call leaves an empty slot on the stack, which the garbage collector skips.
    may_end_with_exception = any(
        last is None or issubclass(type(last), BaseException) for last in values[-1:]
    )
    if len(values) != depth or may_end_with_exception:
        raise Unreadable("its `yield` is part of a larger expression")
    return values, None


def _raw_stack(generator: object, n_variables: int, depth: int) -> list[int]:
    """Return the words of a generator's stack. Its variables and its stack follow its basic size."""
    start = id(generator) + GeneratorType.__basicsize__
    return list((ctypes.c_size_t * (n_variables + depth)).from_address(start))[n_variables:]


def _make_iterators(stack: list[Any], layout: _Stack, words: list[int]) -> None:
    """Replace each sequence that a loop reads by its index with an iterator at that index."""
    for slot, word in enumerate(words):
        if layout[slot] and word & _INTEGER_TAG == _INTEGER_TAG:
            place = layout[:slot].count(False) - 1
            stack[place] = iter(stack[place])
            stack[place].__setstate__(word >> _TAG_BITS)


def _stack_at(code: CodeType, offset: int | None) -> _Stack:
    """Return the stack of a generator that waits at a `yield`, or that has not started."""
    if offset is None:  # since Python 3.15, a generator expression starts with its iterator on the stack
        return _stacks(code)[_start_of(code)]
    return _stacks(code)[offset][:-1]  # the yielded value has left the stack


@functools.lru_cache(maxsize=256)
def _stacks(code: CodeType) -> dict[int, _Stack]:
    """Return the stack before each instruction, by its offset."""
    instructions = list(dis.get_instructions(code))
    indexes = {instruction.offset: n for n, instruction in enumerate(instructions)}
    handlers = {
        offset: entry for entry in exception_handlers(code) for offset in range(entry.start, entry.end)
    }
    todo: list[tuple[int, _Stack]] = [(0, ())]
    stacks: dict[int, _Stack] = {}
    while todo:
        offset, stack = todo.pop()
        if offset in stacks:
            continue
        stacks[offset] = stack
        index = indexes[offset]
        step = instructions[index]
        if entry := handlers.get(offset):
            todo.append((entry.target, _resized(stack, entry.depth) + (False,) * (entry.lasti + 1)))
        if step.opcode in _JUMPS:
            todo.append((step.argval, _after(step, stack, jump=True)))
        if not step.opname.startswith(_NEVER_CONTINUE):
            todo.append((instructions[index + 1].offset, _after(step, stack, jump=False)))
    return stacks


def _after(step: dis.Instruction, stack: _Stack, *, jump: bool) -> _Stack:
    if step.opname == "RETURN_GENERATOR":  # before Python 3.13, its effect omits the first value that is sent
        return (*stack, False)
    effect = dis.stack_effect(step.opcode, step.arg, jump=jump)
    if step.opname == "GET_ITER":
        return stack + (True,) * effect
    if step.opname == "SWAP":  # a `return` within a loop moves its value below the iterator
        swapped = list(stack)
        swapped[-1], swapped[-step.argval] = stack[-step.argval], stack[-1]
        return tuple(swapped)
    return _resized(stack, len(stack) + effect)


def _resized(stack: _Stack, depth: int) -> _Stack:
    return stack[:depth] + (False,) * (depth - len(stack))


def _start_of(code: CodeType) -> int:
    """Return the offset at which a new generator continues, after ``RETURN_GENERATOR`` and ``POP_TOP``."""
    return _first(code, "RETURN_GENERATOR") + 2 * _UNIT


def _first(code: CodeType, *names: str) -> int:
    return next(step.offset for step in dis.get_instructions(code) if step.opname in names)


def blank(position: Position, namespace: dict[str, Any]) -> GeneratorType[Any, Any, Any]:
    """Return a generator for `fill`. It exists before its values do, since they may refer to it.

    The position must come from the same version of Python.
    """
    original = position.code
    prologue = _prologue(position)
    code = original.replace(
        co_code=prologue + original.co_code,
        co_consts=(*original.co_consts, _Values(), _Origin(original, len(prologue))),
        co_linetable=_NO_LINE * (len(prologue) // _UNIT) + original.co_linetable,
        co_exceptiontable=_exception_table(exception_handlers(original), shift=len(prologue)),
        co_stacksize=original.co_stacksize + _count_of_values(position) + 1,
        co_argcount=min(original.co_argcount, 1),  # `super()` needs the first argument
        co_posonlyargcount=0,
        co_kwonlyargcount=0,
        co_flags=original.co_flags & ~(inspect.CO_VARARGS | inspect.CO_VARKEYWORDS),
    )
    closure = tuple(CellType() for _ in code.co_freevars)
    function = FunctionType(code, namespace, closure=closure)
    generator: GeneratorType[Any, Any, Any] = function(*[None] * code.co_argcount)
    return generator


def fill(generator: GeneratorType[Any, Any, Any], values: list[Any]) -> None:
    """Give a `blank` generator the result of `Frame.values`. This runs only the prologue and one `yield`."""
    generator.gi_code.co_consts[-2].items = values
    next(generator)


class _Values:
    """The constant from which a prologue takes its values. It does not keep them alive afterwards."""

    items: list[Any]

    def __iter__(self) -> Iterator[Any]:
        items = self.items
        del self.items
        return iter(items)


def _count_of_values(position: Position) -> int:
    return len(position.slots) + position.is_handling + 1 + position.depth


def _prologue(position: Position) -> bytes:
    code = position.code
    steps = [
        code.co_code[: _first(code, "RETURN_GENERATOR", "RESUME")],  # these instructions create the cells
        *map(_instruction, ("RETURN_GENERATOR", "POP_TOP", "RESUME")),
        _instruction("LOAD_CONST", len(code.co_consts)),
        _instruction("UNPACK_SEQUENCE", _count_of_values(position)),
        *(_instruction("STORE_FAST", slot) for slot in position.slots),
    ]
    if code.co_argcount and 0 not in position.slots:
        steps.append(_instruction("DELETE_FAST", 0))
    if position.is_handling:
        steps += map(_instruction, ("PUSH_EXC_INFO", "POP_TOP", "POP_TOP"))
    steps += _empty_index_slots(_stack_at(code, position.offset))
    if position.offset is None:
        # The generator waits at a `yield` of the prologue, so that it can be read like any other.
        body = _start_of(code) + len(_instruction("RESUME"))
        steps += [_bare_yield(), _instruction("JUMP_FORWARD", body // _UNIT)]
    else:
        steps.append(_instruction("JUMP_FORWARD", position.offset // _UNIT))
    return b"".join(steps)


def _empty_index_slots(layout: _Stack) -> Iterator[bytes]:
    """Yield the instructions that insert the index slots into a stack whose top is the value to yield."""
    for slot, is_index in enumerate(layout):
        if is_index:
            n_above = layout[slot:].count(False) + 1
            yield _instruction("PUSH_NULL")
            yield from (_instruction("SWAP", distance) for distance in range(n_above + 1, 1, -1))


def _instruction(name: str, argument: int = 0) -> bytes:
    *extensions, last = argument.to_bytes(4).lstrip(b"\0") or b"\0"
    prefix = b"".join(bytes([dis.EXTENDED_ARG, byte]) for byte in extensions)
    return prefix + bytes([dis.opmap[name], last]) + bytes(_UNIT * _cache_units(name))


def _cache_units(name: str) -> int:
    """Return how many empty units must follow an instruction. Before Python 3.13, the table is a list."""
    table = opcode._inline_cache_entries  # type: ignore[attr-defined]
    return int(table[dis.opmap[name]] if isinstance(table, list) else table.get(name, 0))


def _bare_yield() -> bytes:
    """Return the instructions that yield the top of the stack, and drop the value that is sent back."""
    return _instruction("YIELD_VALUE") + _instruction("RESUME", 1) + _instruction("POP_TOP")


def _exception_table(handlers: Iterable[Any], shift: int) -> bytes:
    table = bytearray()
    for entry in handlers:
        first = len(table)
        table += _varint((entry.start + shift) // _UNIT)
        table += _varint((entry.end - entry.start) // _UNIT)
        table += _varint((entry.target + shift) // _UNIT)
        table += _varint(entry.depth << 1 | entry.lasti)
        table[first] |= 0x80  # this marks the start of an entry
    return bytes(table)


def _varint(number: int) -> bytes:
    """Encode a number in groups of six bits, the highest first. The seventh bit says that more follow."""
    groups = [number & 0x3F]
    while number := number >> 6:
        groups.append(number & 0x3F | 0x40)
    return bytes(reversed(groups))
