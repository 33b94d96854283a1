"""Observe each statement that a notebook runs, to record how its variables were computed.

After a restart, ``model = Net()`` has different weights than before. The record distinguishes this harmless
difference, which an unseeded generator explains, from one that is caused by changed code or data. It is only
consulted for values whose content differs.
"""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from types import CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from lakeshore.analysis import clock
from lakeshore.analysis.modules import names_installed_module
from lakeshore.analysis.parsing import parse_source
from lakeshore.base import panics
from lakeshore.base.patching import Patches, RunCode
from lakeshore.cell_jobs.reuse.derivations import Derivations, Entry, Trace, may_share
from lakeshore.cell_jobs.reuse.history.observation import Observation
from lakeshore.cell_jobs.reuse.history.recorder import (
    History,
    generator_resource,
    labelled,
    note_states,
)
from lakeshore.cell_jobs.reuse.history.records import FAILED, LOADS, Executed, Execution
from lakeshore.cell_jobs.reuse.statement import Statement
from lakeshore.cell_jobs.reuse.step import ModuleStates, Step
from lakeshore.cell_jobs.reuse.survey import home_of
from lakeshore.cells import generators
from lakeshore.functions.project import module_origins, unobserved
from lakeshore.tracking import accesses
from lakeshore.tracking.activity import Activity
from lakeshore.tracking.patches import reporting_entropy
from lakeshore.wire.last_changes import LastChange
from lakeshore.wire.origin import Origin

if TYPE_CHECKING:
    from lakeshore.cells.request import Cell

_MOST_REPLACED: Final = 10_000


class _Running(NamedTuple):
    """A statement that has started.

    Attributes
    ----------
    step, observation
        None for one of lakeshore's magics, which should not wait for its variables to be examined.
    generators : dict
        The states of the random generators before it.
    """

    statement: Statement
    step: Step | None
    generators: dict[str, Any]
    record: Executed
    observation: Observation | None
    started: float


class Job(NamedTuple):
    """The job that a statement stands for, with the variables that it assigned, got and changed.

    Attributes
    ----------
    origin : str
        The id of the first job with its code, its inputs and its files.
    may_redraw : bool
        Whether a new kernel may run it again even if it has drawn random numbers.
    has_entropy : bool
        Whether it has taken random bytes from the system.
    code, is_complete
        The Python source of its cell, and whether that has run to its end.
    """

    origin: str
    assigned: frozenset[str]
    given: frozenset[str]
    changes: Mapping[str, LastChange]
    may_redraw: bool
    has_entropy: bool
    code: str
    is_complete: bool


def _is_imported(name: str, value: Any) -> bool:
    """Return whether a variable is a library's module, or its function or class under its own name."""
    is_definition = issubclass(type(value), (type, FunctionType)) and value.__name__ == name
    return (is_definition or issubclass(type(value), ModuleType)) and names_installed_module(home_of(value))


class Lineage:
    """The record of one shell, kept from `start` to `stop`.

    Attributes
    ----------
    variables : Derivations
        The record of each variable.
    history : History
        The statements in the order in which they ran.
    imports : dict
        The modules that the notebook has imported, in order, as keys.
    seeded : set of str
        The global generators that were given a seed.
    seeded_by_cells : set of str
        Those of them that the notebook's own code has seeded, as opposed to a job on one of its threads.
    set_by_imports : set of str
        The environment variables that modules have set. A worker gets them by importing those modules.
    replaced : dict
        For the files that plain statements have most recently overwritten or removed, when they did.
    is_in_statement : bool
        Whether the shell is running a statement.
    """

    def __init__(self, shell: Any) -> None:
        self.variables = Derivations(shell)
        self.history = History(shell)
        self._has_loaded = False
        self.imports: dict[str, None] = {}
        self.seeded: set[str] = set()
        self.seeded_by_cells: set[str] = set()
        self.set_by_imports: set[str] = set()
        self.replaced: dict[str, float] = {}
        self._shell = shell
        self._modules = ModuleStates()
        self._restore = contextlib.ExitStack()
        self._is_on = False
        self.is_in_statement = False
        self._job: Job | None = None

    def start(self) -> None:
        """Record each statement that the shell runs from now on."""
        self._is_on = True
        patches = self._restore.enter_context(Patches())
        patches.add(lambda: self._shell, "run_code", self._recorded)
        self._restore.enter_context(reporting_entropy())

    def stop(self) -> None:
        """Stop recording, and restore the patched functions."""
        self._is_on = False  # our wrapper stays in use if another extension has wrapped it
        self._restore.close()

    def is_seeded(self, name: str) -> bool:
        """Return whether the generator of a loaded library was seeded."""
        return name in self.seeded or generators.shows_seed(name)

    def was_ever_seeded(self, name: str) -> bool:
        """Act like `is_seeded`, but include the statements before a durable kernel's recovery."""
        resource = generator_resource(name)
        records = (record for execution in list(self.history.executions) for record in execution.statements)
        return self.is_seeded(name) or any(resource in record.seeded for record in records)

    def note_job(self, job: Job) -> None:
        """Record the running statement as a job."""
        self._job = job
        if not self.is_in_statement:  # a button has loaded the job
            with self._never_failing():
                self._record_job(self._job, Statement.of(compile("", "<button>", "exec")), has_drawn=False)

    def _recorded(self, run_code: RunCode) -> RunCode:
        @functools.wraps(run_code)
        async def recorded(code: CodeType, result: Any = None, **kwargs: Any) -> Any:
            module_origins.record_new()
            if not self.is_in_statement:
                unobserved.begin_statement(code)
            # A magic such as `%%capture` runs further statements, which count as a part of it.
            if self.is_in_statement or not self._is_on:
                return await run_code(code, result, **kwargs)
            activity = Activity(self.set_by_imports)
            running = None
            self._job = None
            self._has_loaded = False
            with self._never_failing():
                running = self._start(code, result)
            observation = running.observation if running else None
            try:
                self.is_in_statement = True
                with (
                    accesses.watching(activity.note),
                    observation.watching() if observation else contextlib.nullcontext(),
                ):
                    has_failed = await run_code(code, result, **kwargs)
            finally:
                self.is_in_statement = False
            if running is not None:
                with self._never_failing():
                    changed = self._changed_generators(running)
                    self._end(running, activity, changed, has_failed=bool(has_failed))
                    self._add_to_history(running, activity, changed, has_failed=bool(has_failed))
            module_origins.record_new()  # the user may edit a new module before the next statement
            unobserved.end_statement()
            return has_failed

        return recorded

    @contextlib.contextmanager
    def _never_failing(self) -> Iterator[None]:
        """Forget all variables if the block fails: a plain cell must run whatever happens to its record."""
        try:
            yield
        except panics.or_errors():  # such as a working directory that is gone
            self.variables.clear()
            self.history.current.is_observed = False

    def _start(self, code: CodeType, result: Any) -> _Running:
        statement = Statement.of(code)
        values = self._shell.user_ns
        record = self.history.enter(result, code, statement)
        step = observation = None
        if not statement.is_ours:
            step = Step(statement, values, self.variables, self._modules)
            observation = Observation(record, statement, step, self.history, values)
        return _Running(statement, step, generators.states(), record, observation, time.monotonic())

    def _add_to_history(
        self, running: _Running, activity: Activity, changed: dict[str, Any], *, has_failed: bool
    ) -> None:
        if self._has_loaded:
            return
        record = running.record
        record.seconds = time.monotonic() - running.started
        if self._job is not None:
            record.source = self._job.code
            record.is_block = True
            record.obstacle = None if self._job.is_complete else FAILED
            record.reads.update(self._job.given)
            self._note_generators(record, running.generators, changed)
            self.history.note_results(record, self._job.assigned, self._job.changes)
        elif running.observation is not None:
            self._note_generators(record, running.generators, changed)
            running.observation.finish(activity, running.generators, has_failed=has_failed)
        else:
            record.obstacle = "is a command of lakeshore"
            record.assigns.update(running.statement.stores)
        self.history.add(record)

    def _note_generators(self, record: Executed, before: dict[str, Any], changed: dict[str, Any]) -> None:
        note_states(record, labelled(before), labelled(changed))
        record.seeded.update(generator_resource(name) for name in changed if self.is_seeded(name))

    @contextlib.contextmanager
    def loading(self, origin: Origin, cell: Cell | None, swept: Collection[str]) -> Iterator[None]:
        """Record the block as the loading of a job, which also sets its `swept` variables."""
        values = self._shell.user_ns
        before = dict(values)
        states = generators.states()
        self._job = None
        yield
        self._has_loaded = True
        with self._never_failing():
            count = self.history.current.count
            replay = cell.get("replay") if cell else None
            reads = [*(cell["firm"] if cell else ()), *(replay["rebuilt"] if replay else ())]
            record = Executed(count, 1, "...", reads=set(filter(str.isidentifier, reads)), obstacle=LOADS)
            assigned = {name for name in values if name not in before or values[name] is not before[name]}
            job = cast("Job | None", self._job)  # the block may have set it
            self.history.note_results(record, assigned, {*swept, *(job.changes if job else ())})
            changed = {
                name: state for name, state in generators.states().items() if state != states.get(name)
            }
            self._note_generators(record, states, changed)
            load = Execution(count, origin.cell_id or None, origin.source, is_load=True)
            load.has_rebuilt = replay is not None
            self.history.add(record, load)

    def _end(
        self, running: _Running, activity: Activity, changed: dict[str, Any], *, has_failed: bool
    ) -> None:
        statement = running.statement
        step = running.step
        traits = statement.traits if step is None else step.traits
        for name, state in changed.items():
            if "seeds" in traits or generators.was_just_seeded(name, state):
                self.seeded.add(name)
        if "seeds" in traits and step is not None and statement.words.isdisjoint(("submit", "thunk")):
            self.seeded_by_cells.update(changed)
        seeded = {name: state for name, state in changed.items() if self.is_seeded(name)}
        has_drawn = len(seeded) < len(changed)
        self.imports |= dict.fromkeys(statement.imports)
        if self._job is not None:  # what lakeshore did in order to run the job is no input
            self._record_job(self._job, statement, has_drawn=has_drawn)
            return
        self._note_replaced(activity.replaced)
        if step is not None:
            step.record(activity, seeded, has_drawn=has_drawn or activity.has_entropy, has_failed=has_failed)
        elif "submit" in statement.words:  # a part of such a cell runs in the kernel
            change = Trace(statement.digest, is_opaque=activity.has_unknown_inputs)
            self.variables.spread(change, self.variables.entries_of(statement.reads).values())

    def _record_job(self, job: Job, statement: Statement, *, has_drawn: bool) -> None:
        """Record a statement that ran as a job."""
        values = self._shell.user_ns
        given = self.variables.entries_of(job.given)
        origin = job.origin.encode()
        # Libraries also take entropy for ids, and each draw makes later jobs store further variables.
        has_drawn = has_drawn or (job.may_redraw and job.has_entropy)
        draws = frozenset({origin} if has_drawn else ())
        draws = draws.union(*(entry.trace.draws for entry in given.values()))
        trace = Trace(origin, draws, has_hashes=any(entry.trace.has_hashes for entry in given.values()))
        changed = [entry for name, entry in given.items() if may_share(values[name])]
        self.variables.spread(trace, changed, is_final=True)
        reads = frozenset[str]().union(*(entry.reads for entry in given.values()))
        traits = statement.traits.union(*(entry.traits for entry in given.values())) & {"asks for a GPU"}
        timers = set()
        if not clock.WORDS.isdisjoint(statement.words):  # the cell is one of the magic's arguments
            for cell in filter(None, map(parse_source, statement.texts)):
                timers |= clock.timers_of(cell.body, statement.words)
        for name in job.assigned & values.keys():
            entry = Entry(origin, id(values[name]), trace, reads=reads, traits=traits, is_from_job=True)
            if _is_imported(name, values[name]):  # importing a library creates a generator, but draws nothing
                entry.trace = Trace(origin)
            entry.is_timer = name in timers
            self.variables.assign(name, entry)
        for name, entry in self.variables.entries_of(job.changes).items():
            entry.last_change = job.changes[name]
            if job.may_redraw:  # as in `random.shuffle(rows)`
                entry.trace = entry.trace.including(trace)
        self.variables.join([*given, *job.assigned])

    def _note_replaced(self, paths: Collection[str]) -> None:
        for path in paths:
            self.replaced.pop(path, None)
            self.replaced[path] = time.time()
        for path in list(islice(self.replaced, max(0, len(self.replaced) - _MOST_REPLACED))):
            del self.replaced[path]

    def _changed_generators(self, running: _Running) -> dict[str, Any]:
        """Return the new state of each generator that a statement has used or seeded."""
        changed = {}
        for name, state in generators.states().items():
            was_just_imported = name not in running.generators and bool(running.statement.imports)
            if not was_just_imported and state != running.generators.get(name):
                changed[name] = state
        return changed
