"""Observe what one plain statement reads and writes."""

from __future__ import annotations

import ast
import contextlib
import os
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any, Final

from lakeshore.analysis import bytecode
from lakeshore.analysis.cell_names import timed_body
from lakeshore.analysis.mutations import Intent
from lakeshore.analysis.scopes import as_module
from lakeshore.analysis.syntax import called_name
from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.registry import package_of
from lakeshore.cell_jobs.reuse.history.leftovers import Leftovers
from lakeshore.cell_jobs.reuse.history.outlines import checksum_of
from lakeshore.cell_jobs.reuse.history.recorder import History, generator_resource, note_states
from lakeshore.cell_jobs.reuse.history.records import (
    ANY_FILE,
    ENVIRONMENT,
    FAILED,
    FILE,
    FOLDERS,
    MODULE,
    OF_PROGRAMS,
    OWN_MODULES,
    Executed,
    packed_states,
)
from lakeshore.cell_jobs.reuse.history.written import add_written, growing_dicts, may_log, written_effect
from lakeshore.cell_jobs.reuse.statement import Statement
from lakeshore.cell_jobs.reuse.step import Step
from lakeshore.cells.settings import process_settings
from lakeshore.tracking import accesses, native
from lakeshore.tracking.activity import Activity
from lakeshore.tracking.outside import SENDS, Outside

_MOST_FILES: Final = 100
_GENERATOR: Final = re.compile(r"[Gg]enerator$|^Random(State)?$")
_REQUESTS: Final = frozenset({"create", "request", "put", "patch", "delete", "send"})
"""Methods that raise no event if their client still has a connection."""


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
        self, record: Executed, statement: Statement, step: Step, history: History, values: dict[str, Any]
    ) -> None:
        self._record = record
        self._statement = statement
        self._step = step
        self._outlines = outlines = history.outlines
        self._cleared = history.cleared
        self._n_module_items = self._count_module_items()
        self._values = values
        self._names = set(values)
        self._folder = str(Path.cwd())
        self._leftovers = Leftovers(record, self._folder)
        self._intent = Intent(statement.trees, step.reach.trees())
        self._globals = set[str]().union(*map(bytecode.globals_assigned, step.reach.codes))
        self._ids = {name: id(values.get(name)) for name in self._globals}
        self._mutable = set() if step.is_read_only else outlines.mutable(step.reach.variables)
        self._mutable |= growing_dicts(self._intent, values) & step.reach.variables.keys()
        large = (
            name for name in self._intent.passed & self._mutable if not step.reach.variables[name].is_small
        )
        self._checksums = {name: checksum_of(values[name]) for name in large if outlines.of(name).is_data}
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
        self._leftovers.on_access(access, subject)
        if access == "setting" and not self._step.reach.words.isdisjoint(
            ("environ", "putenv", "env", "set_env")
        ):
            self._record.assigns.add(ENVIRONMENT + subject)

    def finish(self, activity: Activity, generators: Collection[str], *, has_failed: bool) -> None:
        """Complete the record, once the step has been recorded."""
        record = self._record
        record.is_block = timed_body(as_module(*self._statement.trees)) is not None
        self._add_reads()
        self._add_variables(has_failed=has_failed)
        self._add_files(activity)
        self._leftovers.finish()
        self._add_states()
        if has_failed:
            record.obstacle = FAILED
            record.may_change.clear()
            return
        record.effect = record.effect or written_effect(self._intent, self._values, is_observed=True)
        add_written(record, self._intent, self._values, list(map(generator_resource, generators)))
        if self._step.is_read_only and not may_log(record, self._values):  # such as `df.head()`
            record.calls_for_effect = False
        if 0 < len(activity.written) <= _MOST_FILES and not self._intent.calls_in_branch:
            record.may_change.discard(ANY_FILE)  # its files are known
        kinds = (kind for found in self._step.reach.surveys for kind in found.kinds.values())
        homes = (getattr(kind, "__module__", "") for kind in kinds)
        if self._intent.calls & _REQUESTS and any(home in ("socket", "ssl") for home in homes):
            self._note_effect(SENDS)
        if self._intent.calls & {"input", "getpass"}:
            record.obstacle = "asks for input"
        if self._count_module_items() != self._n_module_items:
            record.obstacle = "has already changed a list in one of your modules"
        if activity.written and self._intent.calls & {"move", "rename"}:
            record.obstacle = "has already moved files"
        self._add_folders(activity)

    def _count_module_items(self) -> int:
        return sum(len(value) for value, _ in self._step.reach.own_data.values() if type(value) is list)

    def _add_folders(self, activity: Activity) -> None:
        """Connect the statements that fill a directory with the one that has emptied it."""
        record = self._record
        removes = "rmtree" in self._intent.calls
        may_fill = bool(self._cleared and record.may_change & {FOLDERS, ANY_FILE})
        texts = self._step.reach.texts() if removes or may_fill else set()
        named = {os.path.normpath(Path(self._folder, text)) + os.sep for text in texts}
        for folder in self._cleared:
            if any(path.startswith(folder) for path in (*activity.written, *named)):
                record.changes.add(FILE + folder)
        if removes:
            inner = {path for path in named if Path(self._folder) in Path(path).parents}
            self._cleared |= inner
            record.assigns.update(FILE + folder for folder in inner)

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
        # With another value, it may take numbers from a generator that it has not used here.
        record.may_change.update(name for name in kept if _GENERATOR.search(type(values[name]).__name__))
        if not assigned:  # a call for its effects, of which a sample may show nothing
            record.may_change.update(
                name for name in kept if self._step.is_unchanged(name) is None and outlines.of(name).is_data
            )
        former = outlines.sharing(self._mutable - kept) - kept - assigned
        outlines.forget(assigned - kept)
        record.changes |= self._changed(kept, targets)
        record.changes.update(filter(outlines.has_changed, former))
        if not has_failed:  # the new value of a variable in a loop may have the `id` of its old one
            record.changes |= outlines.mutable(stores - assigned)
        record.assigns |= assigned
        record.sampled = {name for name in self._checksums if self._checksums[name] is None} - record.writes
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
            if checksum := self._checksums.get(name):
                is_equal = None if checksum == checksum_of(self._values[name]) else False
            if is_equal and not (name in targets and outlines.of(name).has_hidden_parts):
                continue
            if outlines.has_changed(name):
                is_seen[name] = True
                continue
            only_reads = self._statement.only_assigns or self._step.is_read_only
            may_hide = outlines.of(name).is_cut and not only_reads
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
        changed = [label for label in after if not process_settings.is_equal(before.get(label), after[label])]
        if not self._intent.seeds:  # the flags that are set together with a seed do not depend on it
            record.changes.update(MODULE + package_of(process_settings.find(label)[0]) for label in changed)
        note_states(record, before, {label: after[label] for label in changed})
