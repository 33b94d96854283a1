"""Record what each statement of a notebook reads and writes."""

from __future__ import annotations

import ast
import contextlib
import linecache
import os
import re
import weakref
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from types import CodeType
from typing import Any, Final

from lakeshore.analysis import bytecode
from lakeshore.analysis.cell_names import timed_body
from lakeshore.analysis.mutations import Intent
from lakeshore.analysis.scopes import as_module
from lakeshore.analysis.syntax import called_name, first_line_of, source_of
from lakeshore.cells.settings import process_settings
from lakeshore.integrations import libraries
from lakeshore.reuse.history.outlines import Outlines
from lakeshore.reuse.history.records import (
    ANY_FILE,
    ENVIRONMENT,
    FAILED,
    FILE,
    OF_PROGRAMS,
    OWN_MODULES,
    STATE,
    Executed,
    Execution,
    literal_of,
    packed_states,
)
from lakeshore.reuse.history.written import add_written, written_effect
from lakeshore.reuse.statement import Statement
from lakeshore.reuse.step import Step
from lakeshore.tracking import accesses, native
from lakeshore.tracking.activity import Activity
from lakeshore.tracking.outside import SENDS, Outside

MOST_STATEMENTS: Final = 5000
"""How many statements and cells are kept. Older ones are inferred from IPython's history."""
_MOST_FILES: Final = 100
_REQUESTS: Final = frozenset({"create", "request", "put", "patch", "delete", "send"})
"""Methods that raise no event if their client still has a connection."""
_OUTPUT: Final = re.compile(r"_{1,3}|_\d+|Out")


def generator_resource(module: str) -> str:
    """Return the resource for the global generator of a module."""
    return STATE + process_settings.generator_label(module)


def labelled(states: Mapping[str, Any]) -> dict[str, Any]:
    """Return the states of generators by the names of their settings."""
    return {process_settings.generator_label(module): state for module, state in states.items()}


class History:
    """The executions of one shell, the oldest first."""

    def __init__(self, shell: Any) -> None:
        self.executions: deque[Execution] = deque()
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


def _settings() -> dict[str, Any]:
    """Return the settings of libraries that affect results."""
    found = {}
    for label, setting in process_settings.of_imported().items():
        if setting.affects_results and label != process_settings.SET_UP:
            with contextlib.suppress(Exception):  # a job reports a setting that cannot be read or sent
                value = setting.get(libraries.loaded(process_settings.find(label)[0]))
                packed_states({label: value})
                found[label] = value
    return found


class Observation:
    """One plain statement. Create it before the statement runs, and call `finish` afterwards."""

    def __init__(
        self, record: Executed, statement: Statement, step: Step, outlines: Outlines, values: dict[str, Any]
    ) -> None:
        self._record = record
        self._statement = statement
        self._step = step
        self._outlines = outlines
        self._values = values
        self._names = set(values)
        self._folder = str(Path.cwd())
        self._intent = Intent(statement.trees, step.reach.trees())
        self._globals = set[str]().union(*map(bytecode.globals_assigned, step.reach.codes))
        self._ids = {name: id(values.get(name)) for name in self._globals}
        self._mutable = set() if step.is_read_only else outlines.mutable(step.reach.variables)
        self._roots = {name: outlines.of(name).root for name in self._mutable}
        self._settings = _settings() if statement.may_configure or "configures" in step.traits else {}

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Observe the statement's effects during the block."""
        outside = Outside(self._note_effect, self._folder)
        with contextlib.ExitStack() as stack:
            stack.enter_context(accesses.watching_events(outside.on_event))
            stack.enter_context(accesses.watching(outside.on_access))
            stack.enter_context(accesses.watching(self._note_access))
            for listener in (outside.on_event, outside.on_access, self._note_access):
                accesses.skip_reads(listener)
            if any("save" in name for name in self._intent.calls):  # the patches take too long for all
                stack.enter_context(native.reporting())
            yield

    def _note_effect(self, effect: str) -> None:
        self._record.effect = self._record.effect or effect

    def _note_access(self, access: accesses.Access, subject: str) -> None:
        if access == "setting" and not self._step.reach.words.isdisjoint(("environ", "putenv")):
            self._record.assigns.add(ENVIRONMENT + subject)

    def finish(self, activity: Activity, generators: Collection[str], *, has_failed: bool) -> None:
        """Complete the record, once the step has been recorded."""
        record = self._record
        record.is_block = timed_body(as_module(*self._statement.trees)) is not None
        self._add_reads()
        self._add_variables(has_failed=has_failed)
        self._add_files(activity)
        self._add_states()
        if has_failed:
            record.obstacle = FAILED
            record.may_change.clear()
            return
        record.effect = record.effect or written_effect(self._intent, self._values, is_observed=True)
        add_written(record, self._intent, self._values, list(map(generator_resource, generators)))
        if 0 < len(activity.written) <= _MOST_FILES and not self._intent.calls_in_branch:
            record.may_change.discard(ANY_FILE)  # its files are known
        kinds = (kind for found in self._step.reach.surveys for kind in found.kinds.values())
        if self._intent.calls & _REQUESTS and any(kind.__module__ in ("socket", "ssl") for kind in kinds):
            self._note_effect(SENDS)
        if self._intent.calls & {"input", "getpass"}:
            record.obstacle = "asks for input"

    def _add_reads(self) -> None:
        record = self._record
        reach = self._step.reach
        record.reads.update(reach.variables)
        record.indirect = record.reads - self._statement.reads
        record.indirect.update(*(bytecode.globals_read(code) & record.reads for code in reach.codes))
        for definition in (each for found in reach.surveys for each in found.definitions):
            # An instance has the attributes of its class.
            name = definition.__name__ if issubclass(type(definition), type) else ""
            if self._values.get(name) is definition:
                record.indirect.update({name} - record.reads)
        record.reads |= record.indirect
        if reach.own_data or reach.own_code:
            record.reads.add(OWN_MODULES)
        if not reach.words.isdisjoint(("environ", "getenv")):
            record.reads.update(
                {ENVIRONMENT + text for text in reach.literals if text in os.environ} - record.assigns
            )

    def _add_variables(self, *, has_failed: bool) -> None:
        record = self._record
        values = self._values
        outlines = self._outlines
        stores = self._statement.stores | self._intent.assigned_globals
        assigned = {name for name in self._names ^ values.keys() if not str(name).startswith("_")}
        assigned.update(self._step.assigned)
        assigned.update(name for name in self._ids if id(values.get(name)) != self._ids[name])
        # `x += 1` and `x = x.to(device)` may change the object that the name keeps.
        kept = {name for name in outlines.mutable(self._mutable) if id(values[name]) == self._roots[name]}
        targets = self._intent.targets & self._mutable
        record.may_change |= (
            stores | targets | outlines.linked(targets) | outlines.sharing(targets | (kept & assigned))
        )
        former = outlines.sharing(self._mutable - kept) - kept - assigned
        outlines.forget(assigned - kept)
        record.changes |= self._changed(kept, targets)
        record.changes.update(filter(outlines.has_changed, former))
        if not has_failed:  # the new value of a variable in a loop may have the `id` of its old one
            record.changes |= outlines.mutable(stores - assigned)
        record.assigns |= assigned
        results = outlines.mutable(record.writes)
        outlines.link(
            results & (assigned | self._mutable),
            outlines.mutable(self._step.reach.variables),
            assigned - kept,
        )
        kinds = set[int]().union(*(outlines.of(name).kinds for name in results))
        classes = {name for name in self._mutable if self._roots[name] in kinds}
        record.shares = outlines.sharing(results) | outlines.linked(results) | classes

    def _changed(self, names: set[str], targets: set[str]) -> set[str]:
        """Return those of some variables that have changed in place, together with their aliases."""
        outlines = self._outlines
        is_seen = {}
        for name in names:
            is_equal = self._step.is_unchanged(name)
            if is_equal and not (name in targets and outlines.of(name).has_hidden_parts):
                continue
            if outlines.has_changed(name):
                is_seen[name] = True
                continue
            may_hide = outlines.of(name).is_cut and not self._statement.only_assigns
            if (
                is_equal is False
                or name in targets
                or may_hide
                or hasattr(type(self._values[name]), "__next__")
            ):
                is_seen[name] = False
        return set(is_seen).union(*(outlines.changed_with(name, is_seen=is_seen[name]) for name in is_seen))

    def _add_files(self, activity: Activity) -> None:
        record = self._record
        record.reads.update(FILE + path for path in list(activity.read)[:_MOST_FILES])
        if "savefig" in self._intent.calls:  # a job would lack the figure, and replace the picture
            return
        for path in sorted(activity.written)[:_MOST_FILES]:
            written = record.assigns if path in activity.replaced else record.changes
            written.add(FILE + path)
        if activity.read:
            record.reads |= {ANY_FILE, OF_PROGRAMS}
        if len(activity.written) > _MOST_FILES:
            record.may_change.add(ANY_FILE)
        if any(path.startswith(self._folder) for path in (*activity.read, *activity.written)):
            record.folder = self._folder

    def _add_states(self) -> None:
        record = self._record
        match self._statement.trees:
            case [ast.Expr(value=ast.Call() as call)] if called_name(call).endswith(("seed", "seeds")):
                if all("seed" in name for name in self._intent.calls):
                    record.assigns |= record.seeded  # the former state does not matter
        before = self._settings
        after = _settings() if before else {}
        changed = (label for label in after if not process_settings.is_equal(before.get(label), after[label]))
        note_states(record, before, {label: after[label] for label in changed})
