"""Decide which earlier statements the jobs of a sweep repeat. See `lakeshore.cell_jobs.reuse.history`."""

from __future__ import annotations

import ast
import contextlib
import json
import os
import pathlib
from collections.abc import Collection, Mapping
from typing import Any, Final

from IPython.core.error import UsageError

from lakeshore.analysis.mutations import Intent
from lakeshore.analysis.parsing import WORD
from lakeshore.analysis.scopes import as_module, own_nodes
from lakeshore.analysis.top_values import Path, name_of
from lakeshore.base.text import some
from lakeshore.cell_jobs.client.code import Code, names_in
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.held.placeholder import Placeholder, claim_of
from lakeshore.cell_jobs.reuse.history.flow import Flow, Node, Source, Sweep
from lakeshore.cell_jobs.reuse.history.inferred import Completed
from lakeshore.cell_jobs.reuse.history.leftovers import changed_by, undoable
from lakeshore.cell_jobs.reuse.history.order import notebook_above
from lakeshore.cell_jobs.reuse.history.plan import Lost, Plan
from lakeshore.cell_jobs.reuse.history.recorder import labelled
from lakeshore.cell_jobs.reuse.history.records import (
    ANY_FILE,
    FILE,
    FOLDERS,
    OF_PROGRAMS,
    STATE,
    Executed,
    Execution,
    packed_states,
)
from lakeshore.cell_jobs.reuse.history.written import READS_FILES
from lakeshore.cell_jobs.reuse.late_effects import UNSEEN
from lakeshore.cell_jobs.reuse.reach import Reach
from lakeshore.cell_jobs.reuse.survey import CODE, survey
from lakeshore.cell_jobs.sweeps import places
from lakeshore.cell_jobs.sweeps.reach import ReachedVariables
from lakeshore.cell_jobs.sweeps.refusals import RUN_ALL, refusal, stale_cache, title_of
from lakeshore.cell_jobs.sweeps.sites import Sites
from lakeshore.cell_jobs.sweeps.uses import Kind, UseFinder
from lakeshore.cells import generators
from lakeshore.cells.pickling.input_digests import input_digest
from lakeshore.notebook.notes import listed
from lakeshore.notebook.origin import notebook_path

_QUICK_SECONDS: Final = 5.0
"""How long a statement may take that is only repeated so that `load` can bring its result."""
_MOST_OPTIONAL: Final = 200
_MOST_NAMED: Final = 20


class Upstream:
    """What precedes the cell of one sweep.

    Parameters
    ----------
    values : mapping
        The values of each swept path that the cell takes from the notebook.

    Raises
    ------
    UsageError
        If the jobs cannot equal Run All.
    """

    def __init__(
        self,
        shell: Any,
        code: Code,
        reach: ReachedVariables,
        values: Mapping[Path, list[Any]],
        *,
        repeats_effects: bool,
        shares_files: bool,
    ) -> None:
        self.repeats_effects = repeats_effects
        self._shares_files = shares_files
        self._namespace = shell.user_ns
        lineage = session_of(shell).lineage
        history = lineage.history
        self._missed_counts = lineage.missed_counts
        self._history = Completed(shell, history)
        self._states = packed_states(labelled(generators.states()))
        self._unsent = {name for name, value in self._namespace.items() if _is_only_in_worker(value)}
        found = Reach(self._namespace)
        found.literals.update(code.texts)
        found.add(reach.reads)
        found.add_evaluated()
        self._texts = found.texts()
        self._reads_files = any(map(READS_FILES.fullmatch, {*found.words, *WORD.findall(code.text)}))
        self._reads = {*code.reads, *reach.reads, *found.variables}
        self._reads.update(*reach.reads.values())
        if code.reads_any or reach.reads_any:
            self._reads.update(self._namespace, *map(WORD.findall, self._texts))
        # A global that the cell assigns before it calls the function that reads it is no input.
        early = names_in(shell, as_module(*reach.stand_ins(), *code.tree.body)).reads
        self._reads -= code.own.difference(code.reads, early)
        self._own = code.own | Intent(code.tree.body, found.trees()).assigned_globals

        running = history.current
        record = Executed(running.count, 1, code.text, reads=self._reads, is_block=True)
        cell = Execution(running.count, running.id, running.text, [record])
        roots = {str(path[0]) for path in values}
        self._notebook = notebook_above(cell, self._history.executions, roots, _saved_cells(shell))
        self.statements = self._notebook.statements
        for unseen in (each for each in self.statements if each.obstacle == UNSEEN):
            unseen.changes -= roots  # a guess must not move the swept value behind the statement that uses it
        sites = Sites(self.statements, self._namespace, history.outlines)
        self.sites = {path: sites.find(path) for path in values}
        self._added = {site.record for site in self.sites.values() if site.is_added}
        self._flow = Flow(self._history, self._notebook.statements, self._sweep(values))
        # A function that is built again may read other globals than the kernel's version.
        self._reads |= self._history.globals_of(filter(self._differs, self._reads)) - code.own
        self.plan = self._widest_plan()
        self.former_sizes = self._undoable(self._needed)

    def _sweep(self, values: Mapping[Path, list[Any]]) -> Sweep:
        sites: dict[Executed, frozenset[Path]] = {}
        for path, site in self.sites.items():
            sites[site.record] = sites.get(site.record, frozenset()) | {path}
        switches = frozenset(path for path in values if any(map(_is_switch, values[path])))
        return Sweep(sites, self._uses, switches)

    def _undoable(self, plan: Plan) -> dict[str, int | None]:
        """Return the former sizes of the paths that the dependent statements of a plan have written."""
        past = [record for each in self._history.executions for record in each.statements]
        paths = {path for node in plan.nodes if node.causes for path in node.record.left}
        repeated = {node.record for node in plan.nodes if node.causes or paths & node.record.left.keys()}
        sources = {record.source for record in repeated}
        former_runs = set(past).difference(self._notebook.statements)
        repeated.update(each for each in former_runs if each.source in sources and each.effect is None)
        return {} if self._shares_files else undoable(past, repeated)

    def _differs(self, name: str) -> bool:
        return name in self._flow.final and self._flow.final[name].version != self._flow.present.get(name)

    def _uses(self, record: Executed, path: Path) -> bool:
        """Return whether a statement may use an entry of a variable that it reads."""
        root = str(path[0])
        trees: list[ast.AST] = [record.tree()]
        is_redefined = any(self._history.is_redefined(name) for name in record.reads - {root})
        if is_redefined or record.obstacle or "get_ipython" in record.reads:
            return True
        if root in record.indirect:
            found = Reach(self._namespace)
            found.add(record.reads - {root})
            trees += found.trees()
            if root not in found.variables:  # it is the class of an instance, or a string names it
                return True
        finder = UseFinder(
            path, as_module(), self._namespace, lambda each: places.is_stored_data(self._namespace, each)
        )
        has_file = any(name.startswith(FILE) for name in record.writes)  # printing may go there
        return any(has_file or use.kind is not Kind.PRINTS for use in finder.uses_in(trees, root))

    def _is_wanted(self, name: str, source: Source) -> bool:
        """Return whether the cell may depend on a resource."""
        if name.isidentifier():
            return name in self._reads
        if name.startswith(STATE):
            return True
        if name == OF_PROGRAMS:
            return self._reads_files and bool(source.version.causes)
        is_named = name.startswith(FILE) and self._is_named(pathlib.Path(name.removeprefix(FILE)))
        if (
            source.writer is not None
            and source.writer.record.effect is not None
            and name not in (ANY_FILE, FOLDERS)
        ):
            return is_named and bool(source.version.causes)
        return bool(source.version.causes) or (is_named and self._differs(name))

    def _is_named(self, file: pathlib.Path) -> bool:
        return any(text.endswith(file.name) or text.rstrip("/") == str(file.parent) for text in self._texts)

    def _checked_plan(self, wanted: Collection[str], checked: Collection[Node] = ()) -> Plan:
        try:
            plan = Plan(self._flow, wanted, self._states, self._unsent)
        except Lost as error:
            record, name = error.args
            lost = f"`{name}` has changed since, and no cell above creates it"
            why = f"it {UNSEEN}" if record.obstacle == UNSEEN else lost  # its inputs are only a guess
            raise UsageError(
                f"--grid: each job would have to repeat {title_of(record)}, but {why}. {RUN_ALL}"
            ) from None
        for node in (each for each in plan.nodes if each not in checked):
            own = (node.record.reads - self._reads) & self._namespace.keys()
            inputs = {name: self._namespace[name] for name in own}
            reason = refusal(node.record, inputs, repeats_effects=self.repeats_effects)
            if reason is None and node.causes and node.record.looks_for_files:
                reason = stale_cache(node.record, self._notebook.statements, self._undoable(plan))
            if reason is not None:
                raise UsageError(f"--grid: {reason}")
        return plan

    def _widest_plan(self) -> Plan:
        """Return the plan for the cell, which also builds other dependent variables if that costs little."""
        wanted = {name for name, source in self._flow.final.items() if self._is_wanted(name, source)}
        plan = self._checked_plan(wanted | self._states.keys() | {str(path[0]) for path in self.sites})
        self._needed = plan
        for name in plan.outdated()[:_MOST_OPTIONAL]:
            if name in self._namespace and not name.startswith("_") and not plan.is_final(name):
                with contextlib.suppress(UsageError):
                    wider = self._checked_plan({*plan.wanted, name}, set(plan.nodes))
                    is_quick = all(_is_quick(node.record) for node in set(wider.nodes) - set(plan.nodes))
                    if is_quick and all(map(self._is_light, wider.inputs - plan.inputs)):
                        plan = wider
        return plan

    def _is_light(self, name: str) -> bool:
        value = self._namespace.get(name)
        return issubclass(type(value), CODE) or (survey(value).is_small and self._can_send(name))

    def _can_send(self, name: str) -> bool:
        value = self._namespace.get(name)
        return type(value) is Placeholder or input_digest(value, self._namespace) is not None

    def rebuild_unsent(self) -> bool:
        """Let the jobs also build the inputs that cannot be sent. Return whether there are new ones."""
        unsent = {name for name in self.plan.inputs - self._unsent if not self._can_send(name)}
        self._unsent |= unsent
        self.plan = self._widest_plan()
        return bool(unsent)

    def reaches_cell(self, path: Path) -> bool:
        """Return whether a value affects the cell through something that an earlier statement makes of it."""
        for name in self._needed.wanted:
            version, writer = self._flow.source_of(name)
            is_used = name in self._reads or not name.isidentifier()
            if (
                is_used
                and path in version.causes
                and writer
                and writer.record not in self._added
                and path != (name,)
            ):
                return True
        return False

    def built_before(self, path: Path) -> list[str]:
        """Return the cell's inputs that were created from an assignment before the swept one."""
        found: set[str] = set()
        for node in self._flow.nodes:
            record = node.record
            if record.obstacle is None and record.assigns:
                is_early = path[0] in record.reads and path not in node.causes and self._uses(record, path)
                is_built = is_early or not found.isdisjoint(record.reads)
                found -= record.assigns
                found.update(record.assigns - {path[0]} if is_built else ())
        return sorted(found & self._reads)

    def check_loaded(self, path: Path) -> None:
        """Refuse a value of which a loaded job has already made something that the cell uses."""
        built = self.built_before(path)
        loads = (
            each for each in self._history.executions if each.is_load and each not in self._notebook.left_out
        )
        loaded = {name for each in loads for record in each.statements for name in record.assigns}
        if path in self.sites and loaded.intersection(built):
            raise UsageError(
                f"--grid {name_of(path)} cannot affect {listed(built)}, which `%lakeshore load` has "
                "brought from the job of another cell. Run the cells that create them again."
            )

    def repeated(self) -> list[Executed]:
        """Return the user's statements that the jobs repeat."""
        return [node.record for node in self.plan.nodes if node.record not in self._added]

    def is_needed(self) -> bool:
        """Return False if the jobs can start from the kernel's state, with only the swept values replaced."""
        final = self._flow.final
        differing = (name for name in self.plan.wanted if self._differs(name))
        is_set = (
            final[name].version.value and (name.isidentifier() or name in self.seeded) for name in differing
        )
        return bool(self.repeated()) or any(is_set)

    @property
    def seeded(self) -> set[str]:
        """The generators that have a seed when the cell starts."""
        return self._flow.seeded

    def notes(self) -> list[str]:
        """Return the sentences that name what the jobs repeat and what they leave out."""
        notes = []
        guesses = [f"cell {upper} is above cell {lower}" for upper, lower in self._notebook.guesses]
        if guesses:
            notes.append(
                f"cells have run out of order, so the jobs assume that {listed(guesses, '{}')}. If that is "
                "wrong, save the notebook or restart the kernel and run all cells, and start the sweep again"
            )
        if self.repeated():
            notes.append(f"before the cell, each job repeats {_titles(self.repeated())}")
        dependent = [node.record for node in self.plan.nodes if node.causes]
        written = {
            name.removeprefix(FILE) for each in dependent for name in each.writes if name.startswith(FILE)
        }
        written.update(*map(changed_by, dependent))
        left = map(pathlib.Path, written - self.former_sizes.keys())
        files = sorted({path.name for path in left if os.path.lexists(path)})
        if files:
            notes.append(f"the jobs start with the notebook's {listed(files)}, as a second Run All would")
        differing = (node for node in self._flow.nodes if node.causes and node not in self.plan.nodes)
        skipped = [node.record for node in differing if node.record.effect]
        if skipped:
            notes.append(f"the jobs do not repeat what acts outside their directory: {_titles(skipped)}")
        undone = {name for name in self._reads if self._differs(name) and self._flow.final[name].writer}
        present = {
            name: each
            for each in self._history.executions
            for record in each.statements
            for name in record.writes
        }
        undone = {name for name in undone if present.get(name) in self._notebook.left_out}
        if undone:
            notes.append(
                f"as in Run All, the jobs get {listed(sorted(undone))} without the changes by earlier "
                "runs of this cell and by the cells below it"
            )
        outdated = list(filter(self._is_left_behind, self.plan.outdated()))
        if outdated:
            notes.append(
                f"the cell does not need {listed(outdated)}, so `load` will not bring new values for them"
            )
        return notes + self._unverified()

    def _is_left_behind(self, name: str) -> bool:
        """Return whether the user may expect a new value for an outdated variable, and gets none."""
        if name in self._own or name not in self._namespace or name.startswith("_"):
            return False
        writer = self._flow.final[name].writer
        return writer is None or not self._is_superseded(writer.record)

    def _is_superseded(self, record: Executed) -> bool:
        """Return whether a statement works on an object that the cell creates anew, such as a model."""
        created_and_changed = record.assigns & Intent(record.tree().body, ()).targets
        return not (self._own - self._reads).isdisjoint(record.changes | created_and_changed)

    def _may_act_unseen(self, record: Executed) -> bool:
        """Return whether a statement discards a call's result, or has made a call that was not observed."""
        is_missed = record.count in self._missed_counts
        return record.calls_for_effect or (is_missed and bool(Intent(record.tree().body, ()).calls))

    def _unverified(self) -> list[str]:
        """Return the sentences that name the dependent statements whose effects may have gone unseen."""
        notes = []
        dependent = [node.record for node in self._flow.nodes if node.causes]
        repeated = set(self.repeated())
        calls = [each for each in dependent if self._may_act_unseen(each) and not each.effect]
        omitted = [each for each in calls if each not in repeated and not self._is_superseded(each)]
        if omitted:
            notes.append(
                f"the jobs do not repeat {_titles(omitted)}, since no effect on the cell was seen. "
                "Move a statement into the cell if each job needs it"
            )
        sampling = [each for each in dependent if each.sampled & self.plan.inputs]
        if sampling:
            names = sorted({name for each in sampling for name in each.sampled & self.plan.inputs})
            notes.append(
                f"only a sample of {listed(names)} was checked for changes by {_titles(sampling)}. "
                "Pass a copy to a function that works in place"
            )
        return notes


def _titles(records: list[Executed]) -> str:
    return some(list(map(title_of, records)), _MOST_NAMED)


def _is_switch(value: object) -> bool:
    return value is None or type(value) in (bool, str) or (type(value) in (int, float) and not value)


def _is_quick(record: Executed) -> bool:
    has_loop = any(isinstance(node, (ast.For, ast.While, ast.With)) for node in own_nodes(record.tree()))
    is_short = record.seconds < _QUICK_SECONDS or "(" not in record.source
    return is_short and not has_loop and record.effect is None


def _is_only_in_worker(value: object) -> bool:
    return type(value) is Placeholder and not claim_of(value).can_fetch


def _saved_cells(shell: Any) -> list[str]:
    """Return the ids of the cells in the saved notebook, or none if it cannot be read."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        return [
            cell["id"] for cell in json.loads(pathlib.Path(notebook_path(shell) or "").read_bytes())["cells"]
        ]
    return []
