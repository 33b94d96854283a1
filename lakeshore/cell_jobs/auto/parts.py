"""Divide a cell into the parts that run as jobs and the parts that run in the kernel.

A line that sets up the kernel, such as ``%pip install``, runs there by itself, so that the code around it
still runs as a job. Code that talks to the user stays in the kernel together with its neighbors, because they
usually handle its password or its widgets.
"""

from __future__ import annotations

import ast
import sys
from types import CodeType
from typing import Any, NamedTuple

from lakeshore.analysis.bytecode import last_line
from lakeshore.analysis.imports import modules_named_by
from lakeshore.analysis.scopes import as_module
from lakeshore.analysis.syntax import first_line_of
from lakeshore.cell_jobs.auto.needs import Names
from lakeshore.cell_jobs.auto.setup import Setup, switches_auto_on
from lakeshore.cell_jobs.client.status import show_remark


class Part(NamedTuple):
    """Consecutive statements that run in one place.

    Attributes
    ----------
    subject : str
        What a message calls them, such as "this cell".
    body : str or None
        The cell of their job, or None if they run in the kernel.
    reason : str or None
        Why they run in the kernel, unless that is obvious. It completes the words "because it".
    """

    subject: str
    last_line: int
    body: str | None = None
    reason: str | None = None

    def in_kernel(self, reason: str) -> Part:
        """Return the same statements as a part that runs in the kernel."""
        return self._replace(body=None, reason=reason)

    def explain(self, shell: Any) -> None:
        """Tell the user why the part runs in the kernel."""
        if self.reason is not None:
            show_remark(shell, f"{self.subject} runs in the notebook's kernel, because it {self.reason}")


class _Unit(NamedTuple):
    """A top-level statement, or several that share a line."""

    statements: list[ast.stmt]
    first_line: int
    last_line: int


class CellParts:
    """The parts of one cell. Each is chosen just before it runs, when the earlier ones have had effect."""

    def __init__(self, shell: Any, cell: str) -> None:
        python = shell.transform_cell(cell)
        tree = shell.compile.ast_parse(python)
        self._cell = cell
        self._lines = python.split("\n")
        self._units = _units_of(tree)
        self._names = Names(shell, tree)
        self._setup = Setup(shell, self._names)

    def starting_with(self, statement: CodeType, *, after: int) -> Part | None:
        """Return the part that a compiled statement starts, or None if it is not after the line `after`."""
        line = last_line(statement)
        rest = [unit for unit in self._units if unit.last_line >= line]
        if line <= after or not rest:
            return None

        # What precedes `%lakeshore auto QUEUE` ran in the kernel the first time, and does so every time.
        for unit in reversed(rest):
            if any(map(switches_auto_on, unit.statements)):
                return self._part([rest[0], unit])

        units = []
        for unit in rest:
            if self._setup.is_for_kernel(unit.statements):
                break
            units.append(unit)
        if not units:
            reason = self._setup.reason_to_mention(rest[0].statements)
            return self._part(rest[:1])._replace(reason=reason)

        part = self._part(units)
        statements = [statement for unit in units for statement in unit.statements]
        is_last = len(units) == len(rest)
        if not is_last and all(map(_imports_standard_modules, statements)):  # not worth a job of its own
            return part
        reason = self._names.need_of(as_module(*statements))
        if reason is not None:
            return part.in_kernel(reason)
        return part._replace(body=self._body(units))

    def _part(self, units: list[_Unit]) -> Part:
        first = units[0].first_line
        last = units[-1].last_line
        if self._is_whole(units):
            return Part("this cell", last)
        if first == last:
            return Part(f"line {first}", last)
        return Part(f"the code in lines {first} to {last}", last)

    def _is_whole(self, units: list[_Unit]) -> bool:
        return units[0] is self._units[0] and units[-1] is self._units[-1]

    def _body(self, units: list[_Unit]) -> str:
        if self._is_whole(units):
            return self._cell
        # Empty comments keep the line numbers. The lines themselves may set a credential.
        n_before = units[0].first_line - 1
        lines = ["#"] * n_before + self._lines[n_before : units[-1].last_line]
        if units[-1] is not self._units[-1]:
            lines.append("pass")  # only the value at the end of the cell is displayed
        return "\n".join(lines)


def _units_of(tree: ast.Module) -> list[_Unit]:
    units: list[_Unit] = []
    for statement in tree.body:
        first_line = first_line_of(statement)
        statements = [statement]
        if units and units[-1].last_line == first_line:
            previous = units.pop()
            first_line = previous.first_line
            statements = [*previous.statements, statement]
        units.append(_Unit(statements, first_line, statement.end_lineno or first_line))
    return units


def _imports_standard_modules(statement: ast.stmt) -> bool:
    if not isinstance(statement, (ast.Import, ast.ImportFrom)):
        return False
    return all(name.partition(".")[0] in sys.stdlib_module_names for name in modules_named_by(statement))
