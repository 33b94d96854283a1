"""Finds the modules that code imports, from its bytecode or from its syntax tree."""

from __future__ import annotations

import ast
import bisect
import dis
import functools
import importlib.util
from collections.abc import Sequence
from types import CodeType
from typing import Final, NamedTuple

from lakeshore.analysis.bytecode import all_codes, exception_handlers, instructions, strings_passed_to

_IMPORT_NAME: Final = dis.opmap["IMPORT_NAME"]
_IMPORT_ERRORS: Final = frozenset({"ImportError", "ModuleNotFoundError", "Exception"})
_BEFORE_MATCH: Final = ("LOAD_", "BUILD_", "NOP", "COPY", "SWAP")
"""Prefixes of the instructions with which an ``except`` clause evaluates its classes."""
_LONGEST_CLAUSE: Final = 40
"""The number of instructions in which the test of an ``except`` clause is searched."""


class Import(NamedTuple):
    """One module in an import statement.

    Attributes
    ----------
    module : str
        The name as written. That of a relative import starts with a dot.
    members : tuple of str
        The names after ``from module import``. Each may be an attribute or a submodule.
    is_optional : bool
        Whether the code has a fallback: the import is in a ``try`` with an ``except``, in that ``except``,
        or under `contextlib.suppress`. A ``lazy`` import is optional too, since it may never be used.
    """

    module: str
    members: tuple[str, ...] = ()
    is_optional: bool = False

    @property
    def is_relative(self) -> bool:
        """Whether the name is relative to the package of the importing code."""
        return self.module.startswith(".")

    def absolute(self, package: str | None) -> str:
        """Return the module's full name. Raise `ImportError` for a relative import outside a package."""
        return importlib.util.resolve_name(self.module, package)


@functools.lru_cache(maxsize=4096)
def all_imports(code: CodeType) -> tuple[Import, ...]:
    """Return the import statements of code and of all functions and classes within it."""
    return tuple(found for each in all_codes(code) for found in direct_imports(each))


def direct_imports(code: CodeType) -> list[Import]:
    """Return the import statements of `code` itself, without those of its functions and classes."""
    if _IMPORT_NAME not in code.co_code[::2]:  # much faster than decoding, and true for most functions
        return []
    steps = instructions(code)
    found = []
    for index, step in enumerate(steps):
        if step.opname == "IMPORT_NAME":
            # The two instructions before it load the number of leading dots, and the members or None.
            dots = "." * steps[index - 2].argval
            members = steps[index - 1].argval or ()
            is_optional = step.argrepr.endswith(" + lazy") or _has_fallback(code, steps, step.offset)
            found.append(Import(dots + step.argval, members, is_optional))
    return found


@functools.lru_cache(maxsize=4096)
def imported_variables(code: CodeType) -> dict[str, tuple[str, ...]]:
    """Return the module and the attributes that each absolute import of `code` assigns to a variable."""
    steps = instructions(code)
    found = {}
    module = ""
    attributes: list[str] = []
    for index, step in enumerate(steps):
        if step.opname == "IMPORT_NAME" and not steps[index - 2].argval:
            has_members = bool(steps[index - 1].argval)
            module = step.argval if has_members else step.argval.partition(".")[0]
        elif module and step.opname == "IMPORT_FROM":
            attributes.append(step.argval)
        elif module and step.opname.startswith("STORE_"):
            # Since Python 3.13, one instruction may store a variable and load another.
            variable = step.argval[0] if type(step.argval) is tuple else step.argval
            found[variable] = (module, *attributes)
            attributes = []
            if steps[index + 1].opname != "IMPORT_FROM":
                module = ""
    return found


def likely_imports(code: CodeType) -> list[Import]:
    """Return `all_imports`, and the literals that code passes to `importlib.import_module`.

    A literal may be only the start of a computed name. Use this where one module too many does no harm.
    """
    literals = sorted(strings_passed_to(code, "import_module"))
    return [*all_imports(code), *(Import(name) for name in literals if name[:1].isidentifier())]


def modules_named_by(node: ast.AST) -> list[str]:
    """Return the modules of an absolute import statement. For any other node, the list is empty."""
    match node:
        case ast.Import(names=aliases):
            return [alias.name for alias in aliases]
        case ast.ImportFrom(module=str(module), level=0):
            return [module]
    return []


def _has_fallback(code: CodeType, steps: Sequence[dis.Instruction], offset: int) -> bool:
    """Return whether an instruction is in a ``try`` that has an ``except``, or in that ``except``."""
    entries = exception_handlers(code)
    suppresses = "suppress" in code.co_names and not _IMPORT_ERRORS.isdisjoint(code.co_names)
    may_be_in_handler = True  # until the path leads through the start of a handler
    for _ in entries:  # follow an exception outwards, which passes each entry at most once
        entry = next((each for each in entries if each.start <= offset < each.end), None)
        if entry is None:
            break
        start = bisect.bisect_left(steps, entry.target, key=lambda step: step.offset)
        target = [step.opname for step in steps[start : start + _LONGEST_CLAUSE]]
        starts_handler = target[0] == "PUSH_EXC_INFO"
        if starts_handler and _catches(target[1:], suppresses=suppresses):
            return True
        if may_be_in_handler and target[:2] == ["COPY", "POP_EXCEPT"]:  # the cleanup of a handler
            return True
        may_be_in_handler = not starts_handler
        offset = entry.target
    return False


def _catches(handler: list[str], *, suppresses: bool) -> bool:
    """Return whether a handler may swallow the exception, unlike ``finally`` and most ``with`` blocks."""
    if handler[0] == "POP_TOP":  # a bare `except:`
        return True
    test = next((name for name in handler if not name.startswith(_BEFORE_MATCH)), "")
    if test == "WITH_EXCEPT_START":
        return suppresses
    return test in ("CHECK_EXC_MATCH", "CHECK_EG_MATCH")
