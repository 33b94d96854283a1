"""Record what `submit` needs to know about a notebook's statements: their imports and their seeds.

This record reads no variable's content, and needs no audit hook. `lakeshore.cell_jobs.reuse.lineage` follows
it to observe what `run` needs as well, either from the start or from the first cell that runs as a job.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections import deque
from dataclasses import dataclass, field
from types import CodeType, ModuleType
from typing import Any, Final, NamedTuple, Protocol

from lakeshore.analysis import clock
from lakeshore.base import panics
from lakeshore.base.patching import Patches, RunCode
from lakeshore.cell_jobs.reuse.reach import Reach
from lakeshore.cell_jobs.reuse.statement import Statement
from lakeshore.cell_jobs.reuse.survey import CODE
from lakeshore.cells import generators
from lakeshore.functions.project import module_origins, unobserved
from lakeshore.tracking import accesses, wrapped_calls
from lakeshore.tracking.activity import Activity
from lakeshore.tracking.patches import reporting_entropy

_MOST_CELLS: Final = 2000
_VARYING_WORDS: Final = frozenset({"set", "frozenset", "hash", *clock.WORDS})
"""Code with one of these names may have another result in each kernel, although it draws no number."""


class Started(NamedTuple):
    """A statement that has started.

    Attributes
    ----------
    result : ExecutionResult or None
        IPython's record of its cell.
    generators : dict
        The states of the random generators before it.
    """

    code: CodeType
    result: Any
    statement: Statement
    generators: dict[str, Any]
    activity: Activity


class Follower(Protocol):
    """A record that adds to the light one. Its methods raise no error."""

    def begin(self, started: Started) -> contextlib.AbstractContextManager[object]:
        """Return the context in which a statement runs."""

    def end(self, started: Started, changed: dict[str, Any], *, has_failed: bool) -> None:
        """Record a statement. `changed` has the new state of each generator that it has used or seeded."""

    def forget(self) -> None:
        """Record that a statement has run without any record."""


@dataclass(slots=True)
class MissedCell:
    """A cell that has run without a follower.

    Attributes
    ----------
    result : weakref
        Refers to IPython's record of it.
    failed : Statement or None
        The statement that has raised an error.
    """

    result: weakref.ref[Any]
    count: int
    id: str | None
    text: str
    failed: Statement | None = None


@dataclass(slots=True)
class Missed:
    """What has run without a follower.

    Attributes
    ----------
    has_plain_code : bool
        Whether there was any statement besides lakeshore's magics.
    """

    cells: deque[MissedCell] = field(default_factory=lambda: deque(maxlen=_MOST_CELLS))
    has_plain_code: bool = False

    def add(self, started: Started) -> None:
        """Record the start of a statement."""
        self.has_plain_code |= not started.statement.is_ours
        result = started.result
        if result is None or result.info.silent or self.cell_of(started) is not None:
            return
        id = getattr(result.info, "cell_id", None)
        count = result.execution_count or (self.cells[-1].count if self.cells else 0)
        cell = MissedCell(
            weakref.ref(result), count, id if isinstance(id, str) else None, result.info.raw_cell
        )
        self.cells.append(cell)

    def cell_of(self, started: Started) -> MissedCell | None:
        """Return the cell of the latest statement."""
        is_last = self.cells and started.result is not None and self.cells[-1].result() is started.result
        return self.cells[-1] if is_last else None


class LightRecord:
    """The record of one shell, kept from `start` to `stop`.

    Attributes
    ----------
    imports : dict
        The modules that the notebook has imported, in order, as keys.
    seeded_by_cells : set of str
        The global generators that the notebook's own code has seeded, as opposed to a job on a thread.
    set_by_imports : set of str
        The environment variables that modules have set. A worker gets them by importing those modules.
    varying : set of str
        An estimate of the variables that would have other values after a restart. Only a note depends on it.
    running : Started or None
        The statement that the shell is running.
    """

    def __init__(self, shell: Any) -> None:
        self.imports: dict[str, None] = {}
        self.seeded_by_cells: set[str] = set()
        self.set_by_imports: set[str] = set()
        self.varying: set[str] = set()
        self.running: Started | None = None
        self.missed = Missed()
        self._shell = shell
        self._follower: Follower | None = None
        self._seeded: set[str] = set()
        self._seeding_code: set[str] = set()  # the functions and classes that mention a seed
        self._restore = contextlib.ExitStack()
        self._wrappers = contextlib.ExitStack()
        self._is_on = False

    def start(self) -> None:
        """Record each statement that the shell runs from now on."""
        self._is_on = True
        patches = self._restore.enter_context(Patches())
        patches.add(lambda: self._shell, "run_code", self._recorded)
        self._restore.enter_context(reporting_entropy())
        if self._follower is None:
            self._wrappers.enter_context(wrapped_calls.instead_of_hook())

    def stop(self) -> None:
        """Stop recording, and restore the patched functions."""
        self._is_on = False  # our wrapper stays in use if another extension has wrapped it
        self._wrappers.close()
        self._restore.close()

    def pass_to(self, follower: Follower) -> None:
        """Tell a follower about the end of the running statement, and about all later statements."""
        self._follower = follower
        if self._is_on:
            accesses.install_hook()
        self._wrappers.close()

    def is_seeded(self, name: str) -> bool:
        """Return whether the generator of a loaded library was seeded."""
        return name in self._seeded or generators.shows_seed(name)

    def _recorded(self, run_code: RunCode) -> RunCode:
        @functools.wraps(run_code)
        async def recorded(code: CodeType, result: Any = None, **kwargs: Any) -> Any:
            module_origins.record_new()
            if self.running is None:
                unobserved.begin_statement(code)
            # A magic such as `%%capture` runs further statements, which count as a part of it.
            started = self._begin(code, result) if self._is_on and self.running is None else None
            if started is None:
                return await run_code(code, result, **kwargs)
            watching = wrapped_calls.watching_settings if self._follower is None else accesses.watching
            following = contextlib.nullcontext() if self._follower is None else self._follower.begin(started)
            try:
                self.running = started
                with watching(started.activity.note), following:
                    has_failed = await run_code(code, result, **kwargs)
            finally:
                self.running = None
            try:
                self._end(started, has_failed=bool(has_failed))
            except panics.or_errors():  # a plain cell must run whatever happens to its record
                self._forget()
            module_origins.record_new()  # the user may edit a new module before the next statement
            unobserved.end_statement()
            return has_failed

        return recorded

    def _begin(self, code: CodeType, result: Any) -> Started | None:
        try:
            activity = Activity(self.set_by_imports)
            started = Started(code, result, Statement.of(code), generators.states(), activity)
            if self._follower is None:
                self.missed.add(started)
        except panics.or_errors():  # as above
            self._forget()
            return None
        return started

    def _forget(self) -> None:
        if self._follower is None:
            self.missed.has_plain_code = True
        else:
            self._follower.forget()

    def _end(self, started: Started, *, has_failed: bool) -> None:
        statement = started.statement
        changed = _changed_generators(started)
        self._note_seeds(statement, changed)
        self.imports |= dict.fromkeys(statement.imports)
        if not statement.is_ours:
            has_drawn = started.activity.has_entropy or not all(map(self.is_seeded, changed))
            self._note_variables(statement, has_drawn=has_drawn)
        if self._follower is not None:
            self._follower.end(started, changed, has_failed=has_failed)
        elif has_failed and (cell := self.missed.cell_of(started)) is not None:
            cell.failed = statement

    def _note_seeds(self, statement: Statement, changed: dict[str, Any]) -> None:
        seeds = bool(changed) and ("seeds" in statement.traits or self._reaches_seeding_code(statement))
        for name, state in changed.items():
            if seeds or generators.was_just_seeded(name, state):
                self._seeded.add(name)
        if seeds and not statement.is_ours and statement.words.isdisjoint(("submit", "thunk")):
            self.seeded_by_cells.update(changed)

    def _reaches_seeding_code(self, statement: Statement) -> bool:
        if statement.is_ours or not self._seeding_code:
            return False
        reach = Reach(self._shell.user_ns)
        reach.add(statement.reads, statement.words)
        return not self._seeding_code.isdisjoint(reach.variables)

    def _note_variables(self, statement: Statement, *, has_drawn: bool) -> None:
        values = self._shell.user_ns
        self._seeding_code -= statement.stores
        if statement.later and "seeds" in statement.traits:
            self._seeding_code.update(name for name in statement.stores if _is_of(values.get(name), CODE))
        varies = (
            has_drawn
            or not statement.words.isdisjoint(_VARYING_WORDS)
            or not self.varying.isdisjoint(statement.reads | statement.later)
        )
        if varies:
            self.varying.update(name for name in statement.stores if not _is_of(values.get(name), ModuleType))
        elif statement.only_assigns:
            self.varying -= statement.stores
        if has_drawn and not statement.only_assigns:  # as in `random.shuffle(rows)`
            self.varying.update(name for name in statement.reads if not _is_of(values.get(name, len), CODE))


def _is_of(value: object, kinds: Any) -> bool:
    """Act like `isinstance`, which would ask a proxy for its ``__class__``."""
    return issubclass(type(value), kinds)


def _changed_generators(started: Started) -> dict[str, Any]:
    """Return the new state of each generator that a statement has used or seeded."""
    changed = {}
    for name, state in generators.states().items():
        was_just_imported = name not in started.generators and bool(started.statement.imports)
        if not was_just_imported and state != started.generators.get(name):
            changed[name] = state
    return changed
