"""Keep the records of a notebook's statements, grouped by the executions of its cells."""

from __future__ import annotations

import ast
import linecache
import re
import weakref
from collections import deque
from collections.abc import Collection, Mapping
from types import CodeType
from typing import Any, Final

from lakeshore.analysis.syntax import first_line_of, source_of
from lakeshore.cell_jobs.reuse.history.outlines import Outlines
from lakeshore.cell_jobs.reuse.history.records import (
    FAILED,
    STATE,
    Executed,
    Execution,
    literal_of,
    packed_states,
)
from lakeshore.cell_jobs.reuse.statement import Statement
from lakeshore.cells.settings import process_settings

MOST_STATEMENTS: Final = 5000
"""How many statements and cells are kept. Older ones are inferred from IPython's history."""
_OUTPUT: Final = re.compile(r"_{1,3}|_\d+|Out")


def generator_resource(module: str) -> str:
    """Return the resource for the global generator of a module."""
    return STATE + process_settings.generator_label(module)


def labelled(states: Mapping[str, Any]) -> dict[str, Any]:
    """Return the states of generators by the names of their settings."""
    return {process_settings.generator_label(module): state for module, state in states.items()}


class History:
    """The executions of one shell, the oldest first.

    Attributes
    ----------
    cleared : set of str
        The directories that statements have removed with all their content. Each is a resource.
    """

    def __init__(self, shell: Any) -> None:
        self.executions: deque[Execution] = deque()
        self.cleared: set[str] = set()
        self.outlines = Outlines(shell)
        self.current = Execution(0, None, "")
        self._shell = shell
        self._displayed: set[str] = set()  # what the latest statement without results has read
        self._last: tuple[ast.stmt, Executed] | None = None
        self._result: weakref.ref[Any] | None = None

    def enter(self, result: Any, code: CodeType, statement: Statement) -> Executed:
        """Return an empty record for a statement. `result` is IPython's record of its cell."""
        trees = statement.trees[-1:]
        line = first_line_of(trees[0]) if trees else 1
        if result is not None and (self._result is None or self._result() is not result):
            self._result = weakref.ref(result)
            self._last = None
            id = getattr(result.info, "cell_id", None)
            count = result.execution_count or self.current.count
            self.current = Execution(count, id if isinstance(id, str) else None, result.info.raw_cell)
            self.current.first_line = line
            if self.executions and self.executions[-1].count == count and not self.executions[-1].is_observed:
                self.current = self.executions[-1]  # a recovered kernel continues this cell
            elif not result.info.silent:
                self._append(self.current)
        if not trees:
            return Executed(self.current.count, line, "...", obstacle="has no source")
        # The durable kernel runs a statement in several pieces, with save points among them.
        if self._last is None or self._last[0] is not trees[0]:
            source = source_of(trees[0], linecache.getlines(code.co_filename))
            self._last = trees[0], Executed(self.current.count, line, source)
        return self._last[1]

    def add_earlier(self, cells: list[Execution]) -> None:
        """Add the cells that ran before the first statement was entered. A load stays after its cell."""
        self.executions = deque(sorted([*cells, *self.executions], key=lambda each: each.count))
        self.outlines = Outlines(self._shell)  # those cells may have changed what a load has outlined

    def _append(self, execution: Execution) -> None:
        self.executions.append(execution)
        n_kept = sum(1 + len(each.statements) for each in self.executions)
        while n_kept > MOST_STATEMENTS:
            n_kept -= 1 + len(self.executions.popleft().statements)

    def add(self, record: Executed, load: Execution | None = None) -> None:
        """Add a statement to the running cell, or else to a `load`, unless it cannot matter."""
        values = self._shell.user_ns
        if (
            any(map(_OUTPUT.fullmatch, record.reads - record.writes - record.may_change))
            and not record.is_block
        ):
            record.reads |= self._displayed
            record.obstacle = "reads the output of another cell"
        elif not record.writes:
            self._displayed = record.reads
        for name in record.writes & values.keys():
            if literal := literal_of(values[name]):
                record.after[name] = literal
        statements = (load or self.current).statements
        may_matter = (
            record.writes
            or record.may_change
            or record.effect
            or record.calls_for_effect
            or record.obstacle == FAILED
            or record.is_block
        )
        if may_matter and record not in statements[-1:]:
            statements.append(record)
            if load is not None:
                self._append(load)

    def note_results(self, record: Executed, assigned: Collection[str], changed: Collection[str]) -> None:
        """Record the variables that a job has assigned and changed."""
        record.assigns.update(assigned)
        record.changes.update(changed)
        aliases = (self.outlines.sharing(changed) | self.outlines.linked(changed)) - record.writes
        record.changes.update(filter(self.outlines.has_changed, aliases))
        record.changes.update(name for name in aliases if self.outlines.of(name).is_cut)
        self.outlines.forget({*assigned, *changed})


def note_states(record: Executed, before: Mapping[str, Any], after: Mapping[str, Any]) -> None:
    """Record that a statement has changed the settings or generators in `after`, given by their labels."""
    record.before |= packed_states({label: before[label] for label in after if label in before})
    record.after |= packed_states(after)
    record.changes.update(STATE + label for label in after)
