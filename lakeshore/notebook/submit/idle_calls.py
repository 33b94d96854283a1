"""Find the calls whose value a cell only shows, stores or discards.

Such a call does nothing if it returns a generator or a coroutine. Any use that this module does not know
counts as running the value, so a cell that consumes its generator is never affected.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping
from types import FunctionType
from typing import Any, Final, Literal

from lakeshore.analysis.bytecode import globals_read
from lakeshore.analysis.cell_names import magic_of
from lakeshore.analysis.dynamic import REACHES_NAMES
from lakeshore.analysis.name_flow import free_names
from lakeshore.analysis.parsing import WORD
from lakeshore.analysis.scopes import DEFINITIONS, as_module, bindings, loads
from lakeshore.analysis.syntax import called_name
from lakeshore.notebook.submit.callees import Callees
from lakeshore.notebook.submit.hints import local_work

Use = Literal["shown", "run"]
"""The cell shows or discards a value, or may run it."""
_PRINTS: Final = frozenset({"debug", "display", "info", "pprint", "print", "warning"})
_SHOWS: Final = _PRINTS | {"format", "len", "repr", "result_of", "str", "type"}
"""Functions that do not iterate over their arguments."""
_FETCHES: Final = frozenset({"get", "next", "pop", "popleft", "setdefault"})
"""Functions that return an existing value, which the cell may well want to drop."""
_DEFERRED: Final = (*DEFINITIONS, ast.Lambda, ast.GeneratorExp)


def _nodes(node: ast.AST) -> Iterator[tuple[ast.AST, ast.AST]]:
    """Yield each node that runs at the top level of a cell, with its parent, in source order."""
    for child in () if isinstance(node, _DEFERRED) else ast.iter_child_nodes(node):
        yield child, node
        yield from _nodes(child)


class IdleCalls:
    """Follows the value of each call through a cell."""

    def __init__(self, tree: ast.Module, namespace: Mapping[str, Any], callees: Callees) -> None:
        self._namespace = namespace
        self._callees = callees
        self._bound = bindings(tree)
        self._parents = dict(_nodes(tree))
        self._last = tree.body[-1]

    def find(self) -> Iterator[ast.Call]:
        """Yield the calls whose value is not run, unless the cell goes on to run the same function."""
        calls = [node for node in self._parents if isinstance(node, ast.Call) and not self._shows(node)]
        for index, call in enumerate(calls):
            repeats = {other for other in calls[index + 1 :] if called_name(other) == called_name(call)}
            uses = self._uses(call, 0, ())
            is_idle = uses == {"shown"} or (not uses and not self._has_work_after(call, repeats))
            if (
                is_idle
                and called_name(call) not in _FETCHES
                and not any("run" in self._uses(other, 0, ()) for other in repeats)
            ):
                yield call

    def _has_work_after(self, call: ast.Call, repeats: set[ast.Call]) -> bool:
        """Return whether the cell goes on to a loop, a training, a function of the user's, or a result.

        A generator that is never read is then a spare, and not the purpose of the cell.
        """
        position = call.lineno, call.col_offset
        statements = (node for node in self._parents if isinstance(node, ast.stmt))
        later = [each for each in statements if (each.lineno, each.col_offset) > position]
        made = {node for node, _ in _nodes(as_module(*later)) if isinstance(node, ast.Call)}
        own = (each for each in made - repeats if self._callees.is_users(each.func))
        calls_user = not all(map(self._callees.is_lazy, own))
        has_result = isinstance(self._last, ast.Expr) and not isinstance(self._last.value, ast.Call)
        return calls_user or has_result or (not repeats and local_work(later, "") is not None)

    def _uses(self, node: ast.AST, depth: int, followed: tuple[str, ...]) -> set[Use]:
        """Return the uses of a value that is `depth` containers deep in `node`."""
        match parent := self._parents[node]:
            case ast.Expr() | ast.FormattedValue() | ast.BinOp(left=ast.Constant(), op=ast.Add() | ast.Mod()):
                return {"shown"}
            case ast.Call(func=callee) if callee is not node and self._shows(parent):
                return {"shown"}
            case ast.List() | ast.Tuple() | ast.Dict() | ast.ListComp() | ast.DictComp():
                return self._uses(parent, depth + 1, followed)
            case ast.IfExp() | ast.keyword(arg=str()):
                return self._uses(parent, depth, followed)
            case ast.Assign(targets=[target]) | ast.AnnAssign(target=target):
                return self._uses_as(target, depth, followed)
            case ast.Call(func=ast.Attribute(value=target, attr="append")) if self._is_a(target, "list"):
                return self._uses_as(target, depth + 1, followed)
            case ast.Attribute(attr="append") | ast.Subscript(ctx=ast.Store()) if depth:
                return set()
            case ast.For(target=target) | ast.comprehension(target=target) if depth:
                return self._uses_as(target, depth - 1, followed)
            case ast.Subscript(value=owner) | ast.Attribute(value=owner, attr="id") if (
                owner is node and not depth
            ):
                return {"shown"}  # this fails for a generator
        return {"run"}

    def _uses_as(self, target: ast.expr, depth: int, followed: tuple[str, ...]) -> set[Use]:
        """Return the uses of a value that is assigned to `target`, after the `followed` variables."""
        # A DataFrame, or the slice of a list, would consume a generator.
        if isinstance(target, ast.Subscript) and self._is_a(target.value, "dict"):
            return self._uses_as(target.value, depth + 1, followed)
        if isinstance(target, ast.Tuple) and depth:
            return {use for item in target.elts for use in self._uses_as(item, depth - 1, followed)}
        if not isinstance(target, ast.Name) or target.id in followed:
            return {"run"}
        followed = (*followed, target.id)
        return {use for node in self._parents for use in self._uses_by(node, depth, followed)}

    def _uses_by(self, node: ast.AST, depth: int, followed: tuple[str, ...]) -> set[Use]:
        """Return how a node uses the last of the `followed` variables, even without naming it."""
        name = followed[-1]
        match node:
            case ast.Name(ctx=ast.Load()) if node.id == name:
                return self._uses(node, depth, followed)
            case ast.Name() if type(function := self._namespace.get(node.id)) is FunctionType:
                return {"run"} if name in globals_read(function.__code__) else set()
            case ast.Call() if (magic := magic_of(node)) and name in WORD.findall(
                f"{magic.arguments} {magic.body}"
            ):
                return {"shown" if magic.name in ("", "lakeshore") else "run"}
            case ast.stmt() if isinstance(node, DEFINITIONS) and name in loads(node):
                mention = ast.parse(node.name).body  # what a definition reads counts only where it is used
                return {"run"} if name in free_names(as_module(node, *mention)) else set()
            case ast.Lambda() | ast.GeneratorExp() if name in loads(node):
                return {"run"}
        return {"run"} if isinstance(node, ast.Name) and node.id in REACHES_NAMES else set()

    def _shows(self, call: ast.Call) -> bool:
        """Return whether a call only shows its arguments, or takes them as the ids of jobs."""
        match call.func:
            case ast.Attribute(
                value=owner, attr="cancel" | "logs" | "result" | "status" | "stream" | "tag" | "why"
            ):
                return self._is_a(owner, "SyncQueue") or self._is_a(owner, "Queue")
            case ast.Attribute(value=owner) if not isinstance(owner, ast.Constant):
                return called_name(call) in _PRINTS - {"display", "print"}  # other methods may be the user's
        return called_name(call) in _SHOWS and not self._callees.is_users(call.func)

    def _is_a(self, node: ast.expr, kind: str) -> bool:
        """Return whether an expression is a literal, a call or a variable of the class with this name."""
        if isinstance(node, ast.Name) and node.id not in self._bound:
            return type(self._namespace.get(node.id)).__name__ == kind
        values = self._bound[node.id] if isinstance(node, ast.Name) else [node]
        return all((called_name(value) or type(value).__name__.lower()) == kind for value in values)
