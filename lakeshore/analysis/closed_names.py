"""Finds the variables that only hold the closed resource of a ``with`` block, such as ``f`` or ``pool``."""

from __future__ import annotations

import ast
from collections.abc import Iterable


def closed_names(statements: Iterable[ast.stmt], running: ast.stmt) -> set[str]:
    """Return the targets of ``with`` that are used only within their blocks, none of which has `running`."""
    targets: set[str] = set()
    needed: set[str] = set()

    def visit(node: ast.AST, bound: frozenset[str]) -> None:
        if node is running:
            needed.update(bound)
        if isinstance(node, ast.Name) and node.id not in bound:
            needed.add(node.id)
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.GeneratorExp)):
            bound = frozenset()  # it may run after the block
        if not isinstance(node, ast.With):
            for child in ast.iter_child_nodes(node):
                visit(child, bound)
            return
        for item in node.items:
            visit(item.context_expr, bound)
            if isinstance(item.optional_vars, ast.Name):
                targets.add(item.optional_vars.id)
                bound |= {item.optional_vars.id}
        for statement in node.body:
            visit(statement, bound)

    for statement in statements:
        visit(statement, frozenset())
    return targets - needed
