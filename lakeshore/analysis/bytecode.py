"""Reads the names and strings that compiled code uses.

Instructions change with each Python version. Only the modules of this package know their names.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from dis import Bytecode, Instruction, get_instructions, hasname
from types import CodeType
from typing import Any, Final, NamedTuple

GLOBAL_LOADS: Final = frozenset({"LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"})
"""Instructions that may read a global. In a class body, the last two look in the class first."""
ATTRIBUTE_LOADS: Final = frozenset({"LOAD_ATTR", "LOAD_METHOD"})
_READS: Final = GLOBAL_LOADS | {"DELETE_GLOBAL"}
_SKIP_CLASS: Final = frozenset({"LOAD_GLOBAL", "DELETE_GLOBAL"})
_VARIABLE_LOADS: Final = (*GLOBAL_LOADS, "LOAD_FAST", "LOAD_DEREF", "LOAD_CLASSDEREF", "LOAD_FROM_DICT_OR_")
_LOCAL_LOADS: Final = ("LOAD_FAST", "LOAD_DEREF", "STORE_FAST_LOAD_FAST")
_RUN_AT_ONCE: Final = ("<listcomp>", "<setcomp>", "<dictcomp>", "<genexpr>", "<generic parameters of ")
"""The names of the functions that the compiler creates and immediately calls."""
_TAKE_NAMES: Final = frozenset({"IMPORT_NAME", "CALL_KW"})
"""Instructions whose last operand is a constant with identifiers, rather than a value of the user's."""
_SHORT_CONSTANTS: Final = frozenset({"LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT"})
_NAMED_OPCODES: Final = frozenset(hasname)
_WITH_NAME: Final = frozenset({
    *GLOBAL_LOADS, *ATTRIBUTE_LOADS, "LOAD_SUPER_ATTR", "IMPORT_NAME", "IMPORT_FROM",
    "STORE_NAME", "STORE_GLOBAL", "STORE_ATTR", "DELETE_NAME", "DELETE_GLOBAL", "DELETE_ATTR",
})  # fmt: skip
"""The known instructions whose argument is the name of a global, an attribute or a module."""
_SET_BY_COMPILER: Final = frozenset({"__doc__", "__qualname__", "__static_attributes__"})


@functools.lru_cache(maxsize=128)  # decoding is slow, and callers ask several questions in a row
def instructions(code: CodeType) -> tuple[Instruction, ...]:
    """Return the instructions of `code` itself, without the prefixes that only extend an argument.

    Each that loads a constant is named ``LOAD_CONST``. An unknown one that has a name is taken for
    ``LOAD_NAME``, since it may read a global.
    """
    return tuple(_normalized(step) for step in get_instructions(code) if step.opname != "EXTENDED_ARG")


def _normalized(step: Instruction) -> Instruction:
    if step.opname in _SHORT_CONSTANTS:
        return step._replace(opname="LOAD_CONST")
    if step.opcode in _NAMED_OPCODES and step.opname not in _WITH_NAME:
        return step._replace(opname="LOAD_NAME")
    return step


def exception_handlers(code: CodeType) -> list[Any]:
    """Return the entries of the exception table of `code` itself."""
    return Bytecode(code).exception_entries  # type: ignore[attr-defined,no-any-return]


def line_of(step: Instruction) -> int:
    """Return the line of an instruction, or 0 if it has none."""
    return (step.positions and step.positions.lineno) or 0


def arguments_of(codes: Iterable[CodeType], names: Container[str]) -> tuple[Any, ...]:
    """Return the distinct arguments of the instructions that have one of these names, in order."""
    found: dict[Any, None] = {}
    for code in codes:
        for each in instructions(code):
            if each.opname in names:
                found[each.argval] = None
    return tuple(found)


def inner_codes(code: CodeType) -> list[CodeType]:
    """Return the code of the functions, classes and comprehensions that are directly within `code`."""
    return [constant for constant in code.co_consts if isinstance(constant, CodeType)]


def nested_codes(code: CodeType) -> Iterator[CodeType]:
    """Yield the code of all functions, classes and comprehensions within `code`, at any depth."""
    for inner in inner_codes(code):
        yield inner
        yield from nested_codes(inner)


def all_codes(code: CodeType) -> list[CodeType]:
    """Return `code` and all code within it."""
    return [code, *nested_codes(code)]


def is_function(code: CodeType) -> bool:
    """Return whether code has local variables, unlike a module or the body of a class."""
    return bool(code.co_flags & inspect.CO_OPTIMIZED)


def suspends(code: CodeType) -> bool:
    """Return whether running the code returns a generator or a coroutine."""
    return bool(code.co_flags & (inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR))


def positional_parameters(code: CodeType) -> tuple[str, ...]:
    """Return the names of a function's positional parameters."""
    return code.co_varnames[: code.co_argcount]


def local_names(code: CodeType) -> tuple[str, ...]:
    """Return the names of a function's parameters, and of its variables that no inner function uses."""
    return code.co_varnames


def named_parameters(code: CodeType) -> tuple[str, ...]:
    """Return the names of a function's parameters, without ``*args`` and ``**kwargs``."""
    return code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]


def closure_variables(code: CodeType) -> tuple[str, ...]:
    """Return the names of the cells in a function's ``__closure__``."""
    return code.co_freevars


def own_identifiers(code: CodeType) -> tuple[str, ...]:
    """Like `identifiers`, without the code within it."""
    return code.co_names


def returning(box: list[Any], like: CodeType) -> CodeType:
    """Return code that accepts any arguments, returns the item of `box`, and fits the closure of `like`."""
    cells = ", ".join(f"v{n}" for n in range(len(like.co_freevars)))
    make = eval(f"lambda {cells}: lambda *_, **__: ['box', {cells}][0][0]")  # noqa: S307 - no input
    stub: CodeType = make(*like.co_freevars).__code__
    return stub.replace(co_consts=tuple(box if each == "box" else each for each in stub.co_consts))


def identifiers(code: CodeType) -> frozenset[str]:
    """Return the names of all globals, attributes and imports in code and the code within it."""
    return frozenset(name for each in all_codes(code) for name in each.co_names)


@functools.lru_cache(maxsize=4096)
def globals_read(code: CodeType) -> frozenset[str]:
    """Return the globals whose current value code, or the code within it, may read or delete."""
    return frozenset(arguments_of(all_codes(code), _READS))


class Dotted(NamedTuple):
    """A variable and the attributes that follow it, as in ``torch.nn.Linear``."""

    variable: str
    attributes: tuple[str, ...]
    is_local: bool

    def __str__(self) -> str:
        return ".".join((self.variable, *self.attributes))


class Read(NamedTuple):
    """A dotted name. It starts at the instruction with the index `start`, and ends before `end`."""

    name: Dotted
    start: int
    end: int


@functools.lru_cache(maxsize=1024)  # each plain statement needs them twice
def reads_in(code: CodeType) -> Sequence[Read]:
    """Return each variable that `code` itself loads, with the attributes that it then reads."""
    steps = instructions(code)
    reads = []
    for start, step in enumerate(steps):
        is_local = step.opname.startswith(_LOCAL_LOADS)
        if not is_local and step.opname not in GLOBAL_LOADS:
            continue
        end = start + 1
        while steps[end].opname in ATTRIBUTE_LOADS:
            end += 1
        attributes = tuple(each.argval for each in steps[start + 1 : end])
        reads.append(Read(Dotted(last_variable(step), attributes, is_local), start, end))
    return reads


def last_variable(step: Instruction) -> str:
    """Return the variable that an instruction loads last. Since Python 3.13, it may load two."""
    return str(step.argval[-1] if type(step.argval) is tuple else step.argval)


@functools.lru_cache(maxsize=1024)
def dotted_reads(code: CodeType) -> tuple[tuple[str, ...], ...]:
    """Return each global that `code` itself reads, followed by its attributes, as in ``os.path.join``."""
    names = (read.name for read in reads_in(code) if not read.name.is_local)
    return tuple(dict.fromkeys((name.variable, *name.attributes) for name in names))


def operands_after(code: CodeType, name: str) -> set[str]:
    """Return the strings and names that directly follow a name, as in ``name[x]`` or ``name.get(x)``."""
    found: set[str] = set()
    for each in all_codes(code):
        steps = instructions(each) if name in each.co_names else ()
        for index, step in enumerate(steps):
            if step.argval == name:
                following = steps[index + 1 : index + 3]
                found.update(later.argval for later in following if type(later.argval) is str)
    return found


def only_indexes_result(code: CodeType, function: str) -> bool:
    """Return whether a global function is only used as in ``f().get``, ``f()[key]`` or ``key in f()``."""
    for each in all_codes(code):
        steps = [step for step in instructions(each) if step.opname not in ("PUSH_NULL", "PRECALL")]
        for index, step in enumerate(steps):
            if step.opname in GLOBAL_LOADS and step.argval == function and not _indexes(steps[index + 1 :]):
                return False
    return True


def _indexes(steps: list[Instruction]) -> bool:
    """Return whether instructions call a function without arguments, and look up one key in its result."""
    if steps[0].opname != "CALL":
        return False
    first = steps[1]
    if first.opname == "CONTAINS_OP" or (first.opname in ATTRIBUTE_LOADS and first.argval == "get"):
        return True
    if not first.opname.startswith(("LOAD_CONST", *_VARIABLE_LOADS)):
        return False
    return steps[2].opname == "BINARY_SUBSCR" or (steps[2].opname, steps[2].argrepr) == ("BINARY_OP", "[]")


@functools.lru_cache(maxsize=1024)
def globals_assigned(code: CodeType) -> frozenset[str]:
    """Return the globals that a function, or the code within it, assigns with a `global` declaration."""
    return frozenset(arguments_of(all_codes(code), {"STORE_GLOBAL"}))


@functools.lru_cache(maxsize=1024)
def globals_captured(code: CodeType) -> tuple[str, ...]:
    """Return the globals that are pickled with a by-value function: those it reads or assigns, in order."""
    return arguments_of(all_codes(code), _READS | {"STORE_GLOBAL"})


@functools.lru_cache(maxsize=1024)
def globals_required(code: CodeType) -> tuple[str, ...]:
    """Return the names that are certainly looked up among the globals and builtins when their line runs.

    Unlike `globals_read`, this leaves out what a class body may find among its own attributes.
    """
    # Python 3.14 evaluates annotations in a separate function, which is rarely called.
    codes = [each for each in all_codes(code) if each.co_name != "__annotate__"]
    return arguments_of(codes, {"LOAD_GLOBAL"})


@functools.lru_cache(maxsize=1024)
def globals_of_class_bodies(code: CodeType) -> tuple[str, ...]:
    """Return the part of `globals_read` that cloudpickle misses: what is read in the scope of a class."""
    scopes = all_codes(code) if is_function(code) else nested_codes(code)
    return arguments_of(scopes, _READS - _SKIP_CLASS)


@dataclass(slots=True)
class GlobalUses:
    """How a statement uses globals.

    Attributes
    ----------
    now : set of str
        What it reads before assigning it, also in comprehensions and the bodies of classes.
    later : set of str
        What the functions within it read when they are called.
    assigned : set of str
        What it assigns when it runs.
    in_annotations : set of str
        What its annotations read since Python 3.14. A decorator or a metaclass may evaluate them at once.
    """

    now: set[str] = field(default_factory=set)
    later: set[str] = field(default_factory=set)
    assigned: set[str] = field(default_factory=set)
    in_annotations: set[str] = field(default_factory=set)


def global_uses(code: CodeType) -> GlobalUses:
    """Return how a definition or expression, compiled as a module, uses globals. Branches are ignored."""
    uses = GlobalUses()
    _add_uses(code, uses, uses.assigned, runs_now=True)
    return uses


def _add_uses(code: CodeType, uses: GlobalUses, local: set[str], *, runs_now: bool) -> None:
    """Add the uses of one code object. `local` holds the names that its class or module has assigned."""
    for step in instructions(code):
        argument = step.argval
        if isinstance(argument, CodeType):
            if argument.co_name == "__annotate__" and runs_now:
                uses.in_annotations |= globals_read(argument) - local
            elif is_function(argument):
                is_called = argument.co_name.startswith(_RUN_AT_ONCE)
                _add_uses(argument, uses, local, runs_now=runs_now and is_called)
            else:
                _add_uses(argument, uses, set(), runs_now=runs_now)
        elif step.opname == "STORE_NAME":
            local.add(argument)
        elif step.opname == "STORE_GLOBAL" and runs_now:
            uses.assigned.add(argument)
        elif step.opname in _READS and (step.opname in _SKIP_CLASS or argument not in local):
            if not runs_now:
                uses.later.add(argument)
            elif argument not in uses.assigned:
                uses.now.add(argument)


def first_line_reading(code: CodeType, variable: str) -> int:
    """Return the number of the first line that reads a variable, or else of the code's first line."""
    lines = []
    for each in all_codes(code):
        for step in instructions(each):
            if not line_of(step) or not step.opname.startswith(_VARIABLE_LOADS):
                continue
            # Since Python 3.13, one instruction may load two local variables.
            loaded = step.argval if type(step.argval) is tuple else (step.argval,)
            if variable in loaded:
                lines.append(line_of(step))
    return min(lines, default=code.co_firstlineno)


@functools.lru_cache(maxsize=2048)
def string_literals(code: CodeType) -> frozenset[str]:
    """Return the strings that code, or the code within it, uses as values.

    This includes the items of a constant such as ``["a.csv", "b.csv"]``. It excludes docstrings, and the
    names of keyword arguments and of imported members.
    """
    found: set[str] = set()
    for each in all_codes(code):
        steps = instructions(each)
        for index in range(len(steps)):
            found.update(_strings_loaded(steps, index))
    return frozenset(found)


def string_constants(code: CodeType) -> frozenset[str]:
    """Return the strings in the constant tables of code: with docstrings, without the items of tuples.

    Stored digests depend on exactly this set. For any other purpose, use `string_literals`.
    """
    return frozenset(value for each in all_codes(code) for value in each.co_consts if type(value) is str)


@functools.lru_cache(maxsize=2048)
def strings_passed_to(code: CodeType, function: str) -> frozenset[str]:
    """Return the literals with which the first argument of a function or method of this name starts."""
    found: set[str] = set()
    for each in all_codes(code):
        if function not in (*each.co_names, *each.co_varnames, *each.co_freevars):
            continue
        steps = instructions(each)
        for index in range(len(steps)):
            # One instruction that prepares the call may stand between the function and its argument.
            before = steps[max(0, index - 2) : index]
            if any(step.argval == function for step in before):
                found.update(_strings_loaded(steps, index))
    return frozenset(found)


def _strings_loaded(steps: tuple[Instruction, ...], index: int) -> list[str]:
    """Return the strings of the user's that one instruction loads."""
    step = steps[index]
    if not step.opname.endswith("_CONST"):
        return []
    if index + 1 < len(steps):
        consumer = steps[index + 1]
        if consumer.opname in _TAKE_NAMES:
            return []
        if consumer.opname == "STORE_NAME" and consumer.argval in _SET_BY_COMPILER:
            return []
    return list(_strings_in(step.argval))


def _strings_in(constant: object) -> Iterator[str]:
    if type(constant) is str:
        yield constant
    elif isinstance(constant, (tuple, frozenset)):
        for item in constant:
            yield from _strings_in(item)
