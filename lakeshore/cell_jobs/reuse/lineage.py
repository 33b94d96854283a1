"""Observe each statement that a notebook runs, to record how its variables were computed.

After a restart, ``model = Net()`` has different weights than before. The record distinguishes this harmless
difference, which an unseeded generator explains, from one that is caused by changed code or data. It is only
consulted for values whose content differs.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from lakeshore.analysis import clock
from lakeshore.analysis.modules import names_installed_module
from lakeshore.analysis.parsing import parse_source
from lakeshore.base import panics
from lakeshore.cell_jobs.reuse.derivations import Derivations, Entry, Trace, may_share
from lakeshore.cell_jobs.reuse.history.observation import Observation
from lakeshore.cell_jobs.reuse.history.recorder import (
    History,
    generator_resource,
    labelled,
    note_states,
)
from lakeshore.cell_jobs.reuse.history.records import FAILED, LOADS, Executed, Execution
from lakeshore.cell_jobs.reuse.late_start import execution_of
from lakeshore.cell_jobs.reuse.light_record import LightRecord, Started
from lakeshore.cell_jobs.reuse.statement import Statement
from lakeshore.cell_jobs.reuse.step import ModuleStates, Step
from lakeshore.cell_jobs.reuse.survey import home_of
from lakeshore.cells import generators
from lakeshore.wire.last_changes import LastChange
from lakeshore.wire.origin import Origin

if TYPE_CHECKING:
    from lakeshore.cells.request import Cell

_MOST_REPLACED: Final = 10_000


class _Running(NamedTuple):
    """The records of a statement that has started.

    Attributes
    ----------
    step, observation
        None for one of lakeshore's magics, which should not wait for its variables to be examined.
    """

    step: Step | None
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
    """The record of one shell. It is empty until `follow` is called.

    Attributes
    ----------
    variables : Derivations
        The record of each variable.
    history : History
        The statements in the order in which they ran.
    imports, set_by_imports
        Those of the light record.
    replaced : dict
        For the files that plain statements have most recently overwritten or removed, when they did.
    late_since : float or None
        When it began to follow, if plain statements had run by then. See `late_start`.
    missed_counts : set of int
        The numbers of the cells that had run by then.
    """

    def __init__(self, shell: Any, light: LightRecord) -> None:
        self.variables = Derivations(shell)
        self.history = History(shell)
        self.imports = light.imports
        self.set_by_imports = light.set_by_imports
        self.replaced: dict[str, float] = {}
        self.late_since: float | None = None
        self.missed_counts: set[int] = set()
        self._shell = shell
        self._light = light
        self._modules = ModuleStates()
        self._is_following = False
        self._running: _Running | None = None
        self._has_loaded = False
        self._job: Job | None = None

    @property
    def is_in_statement(self) -> bool:
        """Whether the shell is running a statement."""
        return self._light.running is not None

    def follow(self) -> None:
        """Record each statement from now on. One that is running counts as a command of lakeshore."""
        if self._is_following:
            return
        self._is_following = True
        missed = self._light.missed
        started = self._light.running
        if missed.has_plain_code:
            self.late_since = time.time()
            self.missed_counts = {cell.count for cell in missed.cells}
        with self._never_failing():
            current = None if started is None else missed.cell_of(started)
            cells = [execution_of(cell, self._shell.user_ns) for cell in missed.cells if cell is not current]
            self.history.add_earlier(cells)
            if started is not None:
                record = self.history.enter(started.result, started.code, started.statement)
                self._running = _Running(None, record, None, time.monotonic())
            if missed.has_plain_code:
                from lakeshore.cell_jobs.reuse.late_effects import add_unseen_effects  # few kernels need it

                add_unseen_effects(self._shell, self.history, cells)
        missed.cells.clear()
        self._job = None
        self._has_loaded = False
        self._light.pass_to(self)

    def is_seeded(self, name: str) -> bool:
        """Return whether the generator of a loaded library was seeded."""
        return self._light.is_seeded(name)

    def was_ever_seeded(self, name: str) -> bool:
        """Act like `is_seeded`, but include the statements before a durable kernel's recovery."""
        resource = generator_resource(name)
        records = (record for execution in list(self.history.executions) for record in execution.statements)
        return self.is_seeded(name) or any(resource in record.seeded for record in records)

    def note_job(self, job: Job) -> None:
        """Record the running statement as a job."""
        self._job = job
        if self._is_following and not self.is_in_statement:  # a button has loaded the job
            with self._never_failing():
                self._record_job(self._job, Statement.of(compile("", "<button>", "exec")), has_drawn=False)

    def begin(self, started: Started) -> contextlib.AbstractContextManager[object]:
        """Examine the inputs of a statement, and return the context in which it runs."""
        self._job = None
        self._has_loaded = False
        self._running = running = None
        with self._never_failing():
            self._running = running = self._start(started)
        if running is None or running.observation is None:
            return contextlib.nullcontext()
        return running.observation.watching()

    def end(self, started: Started, changed: dict[str, Any], *, has_failed: bool) -> None:
        """Record a statement. `changed` has the new state of each generator that it has used or seeded."""
        running, self._running = self._running, None
        if running is not None:
            with self._never_failing():
                self._add_to_variables(started, running.step, changed, has_failed=has_failed)
                self._add_to_history(started, running, changed, has_failed=has_failed)

    def forget(self) -> None:
        """Forget all variables, because a statement could not be recorded."""
        self.variables.clear()
        self.history.current.is_observed = False

    @contextlib.contextmanager
    def _never_failing(self) -> Iterator[None]:
        """Forget all variables if the block fails: a plain cell must run whatever happens to its record."""
        try:
            yield
        except panics.or_errors():  # such as a working directory that is gone
            self.forget()

    def _start(self, started: Started) -> _Running:
        statement = started.statement
        values = self._shell.user_ns
        record = self.history.enter(started.result, started.code, statement)
        step = observation = None
        if not statement.is_ours:
            step = Step(statement, values, self.variables, self._modules)
            observation = Observation(record, statement, step, self.history, values)
        return _Running(step, record, observation, time.monotonic())

    def _add_to_history(
        self, started: Started, running: _Running, changed: dict[str, Any], *, has_failed: bool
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
            self._note_generators(record, started.generators, changed)
            self.history.note_results(record, self._job.assigned, self._job.changes)
        elif running.observation is not None:
            self._note_generators(record, started.generators, changed)
            running.observation.finish(started.activity, started.generators, has_failed=has_failed)
        else:
            record.obstacle = "is a command of lakeshore"
            record.assigns.update(started.statement.stores)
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
            missed = self._light.missed.cells
            count = missed[-1].count if missed else self.history.current.count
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

    def _add_to_variables(
        self, started: Started, step: Step | None, changed: dict[str, Any], *, has_failed: bool
    ) -> None:
        statement = started.statement
        activity = started.activity
        seeded = {name: state for name, state in changed.items() if self.is_seeded(name)}
        has_drawn = len(seeded) < len(changed)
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
