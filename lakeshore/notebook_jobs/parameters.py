"""Find a notebook's parameters as papermill does: the names that the cells tagged ``parameters`` assign."""

from __future__ import annotations

import ast
import contextlib
import keyword
import re
import warnings
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from inspect import Parameter, Signature
from typing import Any, Final

from lakeshore.analysis.dynamic import REACHES_NAMES
from lakeshore.analysis.name_flow import NameFlow
from lakeshore.analysis.parsing import WORD, parse_cell
from lakeshore.analysis.scopes import (
    FUNCTIONS,
    as_module,
    bindings,
    has_star_import,
    leaves_unbound,
    own_nodes,
)
from lakeshore.analysis.syntax import assigned_pairs
from lakeshore.base.text import parse_literal

DEFAULTS: Final = "parameters"
"""The tag of a cell that assigns the defaults."""
INJECTED: Final = "injected-parameters"
"""The tag of a cell that assigns the values of one run."""
_NUMBER: Final = "int | float"
_CLASSES: Final = ("bool", "int", "float", "str", "list", "tuple", "set", "dict", "Path", "date", "datetime")
_SAME_CLASS: Final = ("home", "cwd", "resolve", "expanduser", "absolute", "today", "now")
"""Methods of those classes that return an instance of them."""
ANY_NAME: Final = "*"
"""A wildcard for all names, used if the code does not show which names it reads or binds."""
_READ_ANY: Final = REACHES_NAMES | {"get_ipython"}
_ASSIGNMENT: Final = re.compile(r"([^\W\d]\w*)\s*(?:<-|=)\s*(.+?)[L;]?\s*(?:#[^'\"]*)?")
"""The assignment of a constant in R, Julia, MATLAB and similar languages."""


class Code(str):
    """The source of an annotation or a non-literal default. Stored jobs refer to this class by name."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def language_of(notebook: Mapping[str, Any]) -> str:
    """Return the language of a notebook's code. The default is Python."""
    metadata = notebook["metadata"]
    found = metadata.get("kernelspec", {}).get("language") or metadata.get("language_info", {}).get("name")
    return str(found or "python")


def is_python(notebook: Mapping[str, Any]) -> bool:
    """Return whether a notebook's code is Python."""
    return language_of(notebook).lower() == "python"


def has_tag(cell: Mapping[str, Any], tag: str) -> bool:
    """Return whether a cell has a tag."""
    return tag in cell["metadata"].get("tags", ())


def statements_of(notebook: Mapping[str, Any], cell: Mapping[str, Any]) -> tuple[Statement, ...]:
    """Return the statements of a cell, or none if the cell is not executed."""
    runs = cell["cell_type"] == "code" and not has_tag(cell, "skip-execution")
    return statements(cell["source"], is_python=is_python(notebook)) if runs else ()


def injection_index(notebook: Mapping[str, Any]) -> int:
    """Return where to inject parameters: over an earlier run's, after the first defaults, or at the top."""
    for tag, offset in ((INJECTED, 0), (DEFAULTS, 1)):
        for index, cell in enumerate(notebook["cells"]):
            if has_tag(cell, tag):
                return index + offset
    return 0


def signature_of(notebook: Mapping[str, Any]) -> Signature:
    """Return the notebook's parameters as those of a function, with their defaults and annotations.

    If the cells of defaults assign no variable or cannot be fully parsed, any name is accepted.
    """
    tagged = [cell for cell in notebook["cells"] if has_tag(cell, DEFAULTS)]
    each = [statement for cell in tagged for statement in statements_of(notebook, cell)]
    parsed = [statement.node for statement in each if statement.node is not None]
    nodes = list(own_nodes(as_module(*parsed)))
    defaults: dict[str, Any] = {name: Code("...") for statement in each for name in statement.binds}
    inferred: dict[str, str | None] = {}
    for name, value in (pair for node in nodes for pair in _assignments(node)):
        try:
            default = ast.literal_eval(value)
            inferred[name] = None
        except (ValueError, TypeError):
            default = Code(ast.unparse(value))
            inferred[name] = _class_of(value)
        if default is not None or isinstance(defaults[name], Code):  # None says less about the type
            defaults[name] = default
    annotations = inferred | {
        node.target.id: ast.unparse(node.annotation)
        for node in nodes
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name)
    }
    parameters = [
        Parameter(
            name,
            Parameter.KEYWORD_ONLY,
            default=default,
            annotation=Code(text) if (text := annotations.get(name)) else Parameter.empty,
        )
        for name, default in defaults.items()
        if name != ANY_NAME and not keyword.iskeyword(name)
    ]
    has_variables = any(isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store) for node in nodes)
    is_complete = is_python(notebook) and len(parsed) == len(each) and ANY_NAME not in defaults
    if not (has_variables and is_complete):
        rest = DEFAULTS
        while rest in defaults:
            rest += "_"
        parameters.append(Parameter(rest, Parameter.VAR_KEYWORD))
    return Signature(parameters)


def _assignments(node: ast.AST) -> list[tuple[str, ast.expr]]:
    """Return ``(name, expression)`` for each name that an assignment binds to a separate expression."""
    return [(target.id, value) for target, value in assigned_pairs(node) if isinstance(target, ast.Name)]


def _class_of(node: ast.expr) -> str | None:
    """Return the type of an expression if its source makes it evident, as in ``Path("data")``."""
    match node:
        case ast.Constant(value=bool()) | ast.Compare() | ast.UnaryOp(op=ast.Not()):
            return "bool"
        case ast.Constant(value=int() | float()):
            return _NUMBER
        case ast.Constant(value=str()) | ast.JoinedStr():
            return "str"
        case ast.List() | ast.ListComp():
            return "list"
        case ast.Call(func=ast.Attribute(value=base, attr=name)) if name in _SAME_CLASS:
            return _class_of(base if isinstance(base, ast.Call) else ast.Call(base, [], []))
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)) if name in _CLASSES:
            return name
        case ast.UnaryOp(operand=inner):
            return _class_of(inner)
        case ast.BinOp(left=left, right=right):
            first = _class_of(left)
            second = _class_of(right)
            keeps_class = first == second and first not in ("date", "datetime")  # these give a timedelta
            if first == "Path" or keeps_class:
                return first
        case ast.IfExp(body=one, orelse=other) if _class_of(one) == _class_of(other):
            return _class_of(one)
    return None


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
