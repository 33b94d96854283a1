"""Sorts the string literals of compiled code by how the code uses them, to tell paths from other words."""

from __future__ import annotations

import dis
import functools
import re
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from types import CodeType
from typing import Final

from lakeshore.analysis.bytecode import ATTRIBUTE_LOADS, all_codes, instructions, string_literals

MOST_FIELDS: Final = 4
"""A sequence of up to this length may be a record, such as a path and its label."""
_ITERATIONS: Final = ("LIST_EXTEND", "GET_ITER")
_JOINS: Final = frozenset({"join", "joinpath", "Path", "PurePath"})
_TAKE_LABELS: Final = frozenset({"drop", "groupby", "set_index", "sort_values", "title", "xlabel", "ylabel"})
"""Common methods to which a word is a label, and not the name of a directory."""
_TAKE_TEXT: Final = frozenset({"replace", "split", "strip", "lstrip", "rstrip", "startswith", "endswith"})
"""Methods to which ``..`` is punctuation."""
_HERE: Final = r"(?:cwd|getcwd|abspath \.|Path(?: \.)? (?:resolve|absolute))(?: resolve| absolute)?"
"""The words of an expression for the working directory."""
_LOOKUPS: Final = ("_SUBSCR", "COMPARE_OP", "CONTAINS_OP")
_SEQUENCES: Final = ("BUILD_LIST", "BUILD_SET")
_NULL_FOLLOWS_FUNCTION: Final = sys.version_info >= (3, 13)


@dataclass(slots=True)
class Literals:
    """The literals of some code. A string that is used in several ways is in several sets.

    Attributes
    ----------
    values : set of str
        The strings that are assigned, returned or passed on. A key, as in ``row["name"]``, is none, and
        neither is a string that is only compared, or a parent directory that is added to `sys.path`.
    appended : set of str
        Those of them that continue something, as in ``root / "data"`` or ``os.path.join(root, "data")``.
    lists : list
        The strings of each list, tuple or set.
    parents : set of str
        The directories above that are written without dots, such as ``..`` for ``Path.cwd().parent``.
    """

    values: set[str] = field(default_factory=set)
    appended: set[str] = field(default_factory=set)
    lists: list[list[str]] = field(default_factory=list)
    parents: set[str] = field(default_factory=set)


@functools.lru_cache(maxsize=2048)
def literals_of(code: CodeType) -> Literals:
    """Return the literals of code and of the code within it. The result is shared, so do not change it."""
    found = Literals()
    of_user = string_literals(code)
    for each in all_codes(code):
        _sort(instructions(each), of_user, found)
    return found


def _sort(steps: Sequence[dis.Instruction], of_user: frozenset[str], found: Literals) -> None:
    """Find the role of each instruction by its index, and then add the strings to `found`."""
    joined: set[int] = set()  # within a join, after its start
    components: set[int] = set()  # whole arguments of a join
    imported_from: set[int] = set()  # added to `sys.path`
    listed: set[int] = set()  # items of a short list
    words: set[int] = set()  # printed, or used as labels
    for index, step in enumerate(steps):
        name = _name_loaded(step)
        if name in _JOINS:
            arguments = _arguments(steps, index)
            joined.update(arguments if name == "joinpath" else arguments[1:])
            components.update(_direct(steps, arguments))
        elif name == "print":
            words.update(_direct(steps, _arguments(steps, index)))
        elif name in _TAKE_LABELS and step.opname in ATTRIBUTE_LOADS:
            # It may be a plain attribute before a path, as in `plot(config.title, "data/a.csv")`.
            arguments = _direct(steps, _arguments(steps, index))
            words.update(each for each in arguments if str(steps[each].argval).isidentifier())
        elif name in _TAKE_TEXT and step.opname in ATTRIBUTE_LOADS:
            arguments = _direct(steps, _arguments(steps, index))
            words.update(each for each in arguments if steps[each].argval == "..")
        elif name in ("append", "insert") and _name_loaded(steps[index - 1]) == "path":
            imported_from.update(_arguments(steps, index))
        elif step.opname in _SEQUENCES:  # a list of one or two items is not stored as one constant
            items = range(index - step.argval, index)
            if all(steps[item].opname == "LOAD_CONST" for item in items):
                listed.update(items)
                _add_list(tuple(steps[item].argval for item in items), of_user, found)

    found.parents |= _parents_in([step for index, step in enumerate(steps) if index not in imported_from])
    skipped = listed | words
    for index, step in enumerate(steps[:-1]):
        consumer = steps[index + 1]
        if step.opname != "LOAD_CONST" or index in skipped or _is_lookup(consumer):
            continue
        if isinstance(step.argval, tuple) and consumer.opname not in _ITERATIONS:
            _add_tuple(step.argval, of_user, found)
        elif isinstance(step.argval, (tuple, frozenset)):
            _add_list(tuple(step.argval), of_user, found)
        elif step.argval in of_user and (index not in imported_from or step.argval.strip("./")):
            parts = _parts_of_path(steps, index, components)
            skipped.update(parts)
            text = "/".join(steps[part].argval for part in parts)
            found.values.add(text)
            if index in joined or _operator(consumer) in ("/", "+", "/=", "+="):
                found.appended.add(text)
    found.values.update(of_user.intersection(step.argval for step in steps if step.opname == "RETURN_CONST"))


def _parents_in(steps: Sequence[dis.Instruction]) -> set[str]:
    """Return `Literals.parents`, from the names and constants in the order of the source."""
    named = (step.argval for step in steps if step.opname.startswith(("LOAD_", "STORE_")))
    words = (word for each in named for word in (each if type(each) is tuple else [each]))
    text = " ".join(str(word) or "." for word in words if type(word) is str or word in range(10))
    variables = set(re.findall(rf"\b{_HERE} (\w+)", text)) - {"parent", "parents"}
    here = rf"\b(?:{'|'.join([_HERE, *variables])})(?!\w)"
    upward = re.findall(rf"{here}(?: parent\b)+|(?:dirname (?:os )?(?:path )?)+{here}|(?:os pardir ?)+", text)
    levels = {len(re.findall(r"\b(?:parent|dirname|pardir)\b", each)) for each in upward}
    levels.update(int(index) + 1 for index in re.findall(rf"{here} parents (\d)", text))
    return {"/".join([".."] * level) for level in levels if level}


def _parts_of_path(steps: Sequence[dis.Instruction], first: int, components: set[int]) -> list[int]:
    """Return the indexes of the strings that form one path, as in ``Path("..", "data") / "a.csv"``."""
    parts = [first]
    is_path = "Path" in map(_name_loaded, steps[max(0, first - 2) : first])
    is_operand = False
    for index in range(first + 1, len(steps) - 1):
        step = steps[index]
        if _operator(step) == "/" or (is_path and step.opname in ("PRECALL", "CALL")):
            is_operand = True
            is_path = is_path and step.opname == "PRECALL"
            continue
        if step.opname != "LOAD_CONST" or type(step.argval) is not str:
            break
        continues = _operator(steps[index + 1]) == "/" if is_operand else {first, index} <= components
        if not continues:
            break
        parts.append(index)
    return parts


def _add_list(items: tuple[object, ...], of_user: frozenset[str], found: Literals) -> None:
    texts = [item for item in items if isinstance(item, str) and item in of_user]
    if texts:
        found.lists.append(texts)
    for item in items:
        if isinstance(item, tuple):
            _add_tuple(item, of_user, found)


def _add_tuple(items: tuple[object, ...], of_user: frozenset[str], found: Literals) -> None:
    """Add a tuple. Its strings are separate values if it is a record, or has a function's defaults."""
    texts = [item for item in items if isinstance(item, str)]
    if len(items) <= MOST_FIELDS or len(texts) < len(items):
        found.values.update(of_user.intersection(texts))
    _add_list(items, of_user, found)


def _name_loaded(step: dis.Instruction) -> object:
    is_name = step.opname.startswith("LOAD_") and step.opname != "LOAD_CONST"
    return step.argval if is_name else None


def _operator(step: dis.Instruction) -> str | None:
    return step.argrepr if step.opname == "BINARY_OP" else None


def _is_lookup(step: dis.Instruction) -> bool:
    return step.opname.endswith(_LOOKUPS) or _operator(step) == "[]"  # the latter since Python 3.14


def _arguments(steps: Sequence[dis.Instruction], function: int) -> list[int]:
    """Return the indexes of the instructions between the one that loads a function and its call."""
    indexes: list[int] = []
    depth = 0
    for index in range(function + 1, len(steps)):
        step = steps[index]
        if step.opname == "PUSH_NULL" and not indexes and _NULL_FOLLOWS_FUNCTION:
            continue
        depth += dis.stack_effect(step.opcode, step.arg, jump=False)
        if depth <= 0:
            break
        indexes.append(index)
    return indexes


def _direct(steps: Sequence[dis.Instruction], arguments: list[int]) -> list[int]:
    """Return those of a call's `_arguments` whose values reach the call, and not an inner expression."""
    stack: list[int] = []
    for index in arguments:
        step = steps[index]
        effect = dis.stack_effect(step.opcode, step.arg, jump=False)
        if effect > 0:
            stack += [index] * effect
        elif step.opname != "KW_NAMES":  # its result replaces its operands
            stack[effect - 1 :] = [index]
    return stack
