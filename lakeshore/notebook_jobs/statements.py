"""Split a cell of a saved notebook into statements, with the names that each one reads and binds."""

from __future__ import annotations

import ast
import contextlib
import re
import warnings
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from lakeshore.analysis.dynamic import REACHES_NAMES
from lakeshore.analysis.name_flow import NameFlow
from lakeshore.analysis.parsing import WORD, parse_cell
from lakeshore.analysis.scopes import FUNCTIONS, as_module, bindings, has_star_import, leaves_unbound
from lakeshore.base.text import parse_literal

ANY_NAME: Final = "*"
"""A wildcard for all names, used if the code does not show which names it reads or binds."""
_READ_ANY: Final = REACHES_NAMES | {"get_ipython"}
_ASSIGNMENT: Final = re.compile(r"([^\W\d]\w*)\s*(?:<-|=)\s*(.+?)[L;]?\s*(?:#[^'\"]*)?")
"""The assignment of a constant in R, Julia, MATLAB and similar languages."""


@dataclass(frozen=True, slots=True)
class Statement:
    """One statement at the top level of a cell.

    Attributes
    ----------
    reads : frozenset of str
        The names that it reads when it runs.
    binds : tuple of str
        The names that it may give a value, in source order.
    replaces : frozenset of str
        The names that it binds on every path, assuming that a loop runs at least once.
    later : dict
        The names that each function or class that it defines reads when it is used.
    node : ast.stmt or None
        None for code that cannot be parsed.
    """

    reads: frozenset[str]
    binds: tuple[str, ...] = ()
    replaces: frozenset[str] = frozenset()
    later: dict[str, frozenset[str]] = field(default_factory=dict)
    node: ast.stmt | None = None


@lru_cache(maxsize=1024)  # each job of a sweep asks again
def statements(source: str, *, is_python: bool) -> tuple[Statement, ...]:
    """Return the statements of a code cell. In other languages, only assignments of constants are parsed."""
    if not is_python:
        return tuple(map(_of_line, source.splitlines()))
    tree = parse_cell(source)
    if tree is not None:
        # The notebook's kernel reports the errors and warnings of the compiler.
        with contextlib.suppress(SyntaxError, RecursionError), warnings.catch_warnings(action="ignore"):
            return tuple(map(_of_node, tree.body))
    return (_of_text(source),)


def _of_text(text: str) -> Statement:
    """Return a statement for code that is not understood, in which any word may be a variable."""
    return Statement(frozenset(WORD.findall(text)))


def _of_line(line: str) -> Statement:
    if line.lstrip().startswith("#"):
        return Statement(frozenset())
    match = _ASSIGNMENT.fullmatch(line)
    if match is not None:
        with contextlib.suppress(ValueError):
            value = parse_literal(match[2])
            if isinstance(value, (bool, int, float, str)):
                return _of_node(ast.Assign([ast.Name(match[1], ast.Store())], ast.Constant(value)))
    return _of_text(line)


def _of_node(node: ast.stmt) -> Statement:
    module = as_module(node)
    flow = NameFlow(module)
    binds = [name for name, nodes in bindings(module).items() if not all(map(leaves_unbound, nodes))]
    if has_star_import(module):
        binds.append(ANY_NAME)
    reads = set(flow.free)
    replaces = set(flow.assigned)
    match node:
        case ast.Assign(targets=[ast.Name()], value=ast.Lambda()):  # like a def, it runs only when it is used
            reads = set(flow.required)
        case ast.For(target=target):
            replaces.update(bindings(target))
    later = {}
    if any(isinstance(inner, (*FUNCTIONS, ast.Lambda)) for inner in ast.walk(node)):
        # Any of the new values may hold any of the functions.
        later = dict.fromkeys(binds, _with_wildcard(set(flow.free).union(*flow.later.values())))
    return Statement(_with_wildcard(reads), tuple(binds), frozenset(replaces), later, node)


def _with_wildcard(names: set[str]) -> frozenset[str]:
    if names & _READ_ANY:
        return frozenset({*names, ANY_NAME})
    return frozenset(names)
