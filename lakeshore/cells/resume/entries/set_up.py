"""Record how a script sets libraries up, like the statements of a cell, for the next attempt to repeat."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any

from lakeshore.analysis.scopes import DEFINITIONS
from lakeshore.analysis.tree_copies import copy_of
from lakeshore.cells import scripts
from lakeshore.cells.resume.nodes import FLOW, method_call, named
from lakeshore.cells.scripts import Script
from lakeshore.cells.set_up import recorder
from lakeshore.cells.set_up.statements import registrations_of


def contexts_for(script: Script) -> dict[ast.stmt, ast.expr]:
    """Return the `rewrite.Around` of a script. Its contexts come from `Entries.recording`."""
    entries = ast.Attribute(named(FLOW), "entries", ast.Load())
    return {each: method_call(entries, "recording", index) for index, each in enumerate(_candidates(script))}


def recording(index: int) -> AbstractContextManager[None]:
    """Return the context for one of those statements in the innermost script."""
    script = scripts.running[-1]
    statement = _candidates(script)[index]
    if isinstance(statement, DEFINITIONS):
        return recorder.recording_statement(statement, script.names)
    lambdas = _Lambdas(script)
    statement = lambdas.visit(copy_of(statement))
    return recorder.recording_statement(statement, script.names | lambdas.functions)


class _Lambdas(ast.NodeTransformer):
    """Replaces the lambdas in a call by variables. A repeated call would give them copies of the globals."""

    def __init__(self, script: Script) -> None:
        self.functions: dict[str, object] = {}
        self._script = script

    def visit(self, node: ast.AST) -> Any:
        if isinstance(node, (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)):
            return node
        if not isinstance(node, ast.Lambda):
            return self.generic_visit(node)
        if node.args.defaults or any(node.args.kw_defaults):  # they must not be evaluated twice
            return node
        name = f"lambda_{len(self.functions)}_of_script"
        code = compile(ast.Expression(node), self._script.file, "eval", dont_inherit=True)
        self.functions[name] = eval(code, self._script.names)  # noqa: S307 - it only defines the function
        return ast.copy_location(named(name), node)


def _candidates(script: Script) -> list[ast.stmt]:
    _, statements = script.statements
    return list(_run_once(statements))


def _run_once(statements: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the bare calls and the registered definitions that are outside loops and functions."""
    for statement in statements:
        if isinstance(statement, (ast.If, ast.Try)):
            yield from _run_once([*statement.body, *statement.orelse])
        elif _is_candidate(statement):
            yield statement


def _is_candidate(statement: ast.stmt) -> bool:
    if isinstance(statement, DEFINITIONS):
        return any(registrations_of(statement))
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call)
