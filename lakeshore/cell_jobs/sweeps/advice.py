"""Name the statements of earlier cells that belong in a swept cell.

A job runs only the swept cell, so what an earlier cell has built from the value stays as it is. The kernel's
inputs are searched by name. That only words a message, and never decides what a job runs.
"""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterator
from types import ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.parsing import parse_source
from lakeshore.analysis.scopes import DEFINITIONS, as_module, bindings, loads
from lakeshore.analysis.top_values import Path, assigned_values, name_of, path_of, starts_with, top_values
from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.text import nearest, one_line, some

_QUOTED_CHARACTERS: Final = 80


class _Statement(NamedTuple):
    """An unindented statement of a cell, and the execution count of that cell."""

    cell: int
    node: ast.stmt

    def title(self) -> str:
        """Return how a message names the statement, without showing a credential."""
        source = ast.unparse(self.node)
        if is_possible_credential("", source):
            return f"line {self.node.lineno} of cell {self.cell}"
        return f"`{one_line(source, _QUOTED_CHARACTERS)}` (cell {self.cell})"


def how_to_assign(shell: Any, cell: ast.Module, path: Path, written: str) -> str:
    """Return what to change in a cell that does not assign a path at its top."""
    is_adjusted = any(_adjusts(statement, path) for statement in cell.body)
    if path[0] in bindings(cell) and not is_adjusted:
        return f"Assign `{written}` on an unindented line of its own, before the cell's first loop."
    assignment, uses = _since_assignment(shell, path)
    if assignment is None:
        hint = nearest(name_of(path), [name_of(each.path) for each in top_values(cell)])
        fix = f"Add the line `{written} = ...` at the top of this cell, and the statements that depend on it."
        return f"{fix}{hint}"
    known = set(map(ast.dump, cell.body))
    titles = [each.title() for each in uses if ast.dump(each.node) not in known]
    such_as = f", such as {some(titles)}" if titles else ""
    return (
        f"Move {assignment.title()} to the top of this cell, with the statements that depend on it{such_as}."
    )


def unswept_uses(shell: Any, cell: ast.Module, path: Path, read: Collection[str]) -> str | None:
    """Return a warning if an earlier cell has used a path together with one of the `read` variables."""
    namespace = shell.user_ns
    data = {name for name in read if not issubclass(type(namespace.get(name)), ModuleType)} - {path[0]}
    known = set(map(ast.dump, cell.body))
    titles = [
        each.title()
        for each in _since_assignment(shell, path)[1]
        if ast.dump(each.node) not in known and data & {*loads(each.node), *bindings(as_module(each.node))}
    ]
    if not titles:
        return None
    return (
        f"the jobs do not repeat {some(titles)}, which used the notebook's own `{name_of(path)}`. Move a "
        "statement into this cell if each job needs it"
    )


def _since_assignment(shell: Any, path: Path) -> tuple[_Statement | None, list[_Statement]]:
    """Return the last statement that has assigned a path or its owner, and the later ones that name it."""
    uses: dict[str, _Statement] = {}
    for statement in _latest_first(shell, str(path[0])):
        node = statement.node
        assigned = (each.path for each in assigned_values(as_module(node)))
        if any(starts_with(path, each) for each in assigned) and not _adjusts(node, path):
            return statement, list(reversed(uses.values()))
        if not isinstance(node, DEFINITIONS) and _reads(node, path):  # a function reads it when it is called
            uses.setdefault(ast.dump(node), statement)
    return None, list(reversed(uses.values()))


def _adjusts(node: ast.stmt, path: Path) -> bool:
    """Return whether a statement computes a path from its former value, as ``lr *= 2`` does."""
    if isinstance(node, ast.AugAssign):
        return path_of(node.target) == path
    return any(each.path == path and _reads(each.node, path) for each in assigned_values(as_module(node)))


def _reads(node: ast.AST, path: Path) -> bool:
    """Return whether some code reads a path, a part of it, or the whole of its owner."""
    found = path_of(node)
    if found is None:
        return any(_reads(child, path) for child in ast.iter_child_nodes(node))
    is_stored = isinstance(getattr(node, "ctx", None), ast.Store)
    return not is_stored and (starts_with(found, path) or starts_with(path, found))


def _latest_first(shell: Any, word: str) -> Iterator[_Statement]:
    """Yield the statements of the plain cells that contain a word."""
    cells = shell.history_manager.input_hist_parsed
    for count in reversed(range(len(cells))):
        tree = parse_source(cells[count]) if word in cells[count] else None
        yield from (_Statement(count, node) for node in reversed(tree.body if tree else ()))
