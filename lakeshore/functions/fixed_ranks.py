"""Refuse a job with ranks whose code has already read its rank, in the process that submits it.

Scripts for torchrun often begin with ``RANK = int(os.environ.get("RANK", 0))``. A function that is sent by
value takes that 0 along, so every rank would do the work of rank 0, and the job would seem to succeed.
"""

from __future__ import annotations

import ast
import itertools
import linecache
import re
from collections.abc import Iterable, Mapping, Sequence
from types import ModuleType
from typing import Any, Final

from lakeshore.analysis import bytecode
from lakeshore.analysis.scopes import as_module, bindings, own_nodes
from lakeshore.analysis.syntax import parsed
from lakeshore.errors import CaptureError
from lakeshore.functions.capture import captured
from lakeshore.functions.source import inner_function

_VARIABLE: Final = "'(LOCAL_)?(RANK|WORLD_SIZE)'"
_READ: Final = re.compile(
    rf"(os\.)?(environ\[|environ\.get\(|getenv\(){_VARIABLE}|{_VARIABLE} (not )?in (os\.)?environ"
)


def check_function(fn: object, cell: Sequence[ast.stmt] = ()) -> None:
    """Check the globals of a function, and of the functions and modules that are sent with it.

    `cell` has the statements that the running cell of a notebook has executed so far.
    """
    values = list(captured(fn, (), {}))
    for function in filter(None, {inner_function(fn), *(each.user for each in values)}):
        check_names(bytecode.globals_captured(function.__code__), function.__globals__, cell)
    for each in values:
        if isinstance(each.value, ModuleType) and each.user is not None:
            check_names(bytecode.identifiers(each.user.__code__), vars(each.value))


def check_names(names: Iterable[str], namespace: Mapping[str, Any], cell: Sequence[ast.stmt] = ()) -> None:
    """Raise `CaptureError` if one of these variables of a module or a notebook depends on the rank."""
    file = namespace.get("__file__")
    fixed = _computed_from_rank(_statements_of(namespace, cell))
    if found := sorted(fixed.intersection(names)):
        raise CaptureError(
            f"`{found[0]}` depends on RANK or WORLD_SIZE, but {file or 'the notebook'} has computed it "
            "before the ranks exist, so every rank would get the same value. Compute it inside the function."
        )


def is_seeded_by_rank(fn: object) -> bool:
    """Return whether the last seed in a function's module or notebook is one like ``1337 + rank``."""
    function = inner_function(fn)
    statements = [] if function is None else _statements_of(function.__globals__)
    calls = [node for each in statements for node in own_nodes(as_module(each)) if isinstance(node, ast.Call)]
    seeds = [call for call in calls if "seed" in ast.unparse(call.func)]
    return bool(seeds) and _depends_on_rank(list(ast.walk(seeds[-1])), _computed_from_rank(statements))


def _statements_of(namespace: Mapping[str, Any], cell: Sequence[ast.stmt] = ()) -> list[ast.stmt]:
    file = namespace.get("__file__")
    sources = ["".join(linecache.getlines(file))] if file else namespace.get("_ih", ())
    # Parsing a long history takes time, so it begins with the first cell that may matter.
    relevant = itertools.dropwhile(lambda source: not re.search("RANK|WORLD_SIZE", source), sources)
    statements = [statement for source in relevant for statement in parsed(source)]
    return statements if file else [*statements, *cell]


def _computed_from_rank(statements: Iterable[ast.stmt]) -> set[str]:
    """Return the variables whose last assignment has read the rank, or another such variable."""
    fixed: set[str] = set()
    for statement in statements:
        executed = statement.body if isinstance(statement, ast.ClassDef) else [statement]
        nodes = list(own_nodes(as_module(*executed)))
        is_fixed = _depends_on_rank(nodes, fixed)
        assigned = set(bindings(as_module(statement)))
        fixed = fixed | assigned if is_fixed else fixed - assigned
    return fixed


def _depends_on_rank(nodes: Sequence[ast.AST], fixed: set[str]) -> bool:
    reads = (node for node in nodes if isinstance(node, (ast.Subscript, ast.Call, ast.Compare)))
    used = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)}
    return bool(used & fixed) or any(_READ.match(ast.unparse(node)) for node in reads)
