"""Observe each statement that a notebook runs, to record how its variables were computed.

After a restart, ``model = Net()`` has different weights than before. The record distinguishes this harmless
difference, which an unseeded generator explains, from one that is caused by changed code or data. It is only
consulted for values whose content differs.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Awaitable, Callable, Iterable, Iterator
from types import CodeType
from typing import Any, NamedTuple

from lakeshore.analysis.effects import LOOKING_BUILTINS
from lakeshore.cells import environment, generators
from lakeshore.patching import Patches
from lakeshore.reuse.derivations import Derivations, Entry, Reach, is_plain
from lakeshore.reuse.statement import Statement, digest_of_repr
from lakeshore.tracking import accesses
from lakeshore.tracking.activity import Activity
from lakeshore.tracking.patches import reporting_entropy
from lakeshore.tracking.stamps import Stamp

_RunCode = Callable[..., Awaitable[Any]]


class _Start(NamedTuple):
    """The state before a statement.

    Attributes
    ----------
    read : dict
        The entry of each variable that it may read, or None for one without a record.
    plain : dict
        The text of those variables that are plain values.
    generators : dict
        The states of the random generators.
    """

    statement: Statement
    reach: Reach
    read: dict[str, Entry | None]
    plain: dict[str, str]
    generators: dict[str, Any]


class _Job(NamedTuple):
    """The job that a statement stands for, with the variables that it assigned and those that it got."""

    id: str
    assigned: frozenset[str]
    given: frozenset[str]


class Lineage:
    """The record of one shell, kept from `start` to `stop`.

    Attributes
    ----------
    variables : Derivations
        The record of each variable.
    imports : dict
        The modules that the notebook has imported, in order, as keys.
    seeded : set of str
        The global generators that were given a seed.
    set_by_imports : set of str
        The environment variables that modules have set. A worker gets them by importing those modules.
    """

    def __init__(self, shell: Any) -> None:
        self.variables = Derivations(shell)
        self.imports: dict[str, None] = {}
        self.seeded: set[str] = set()
        self.set_by_imports: set[str] = set()
        self._shell = shell
        self._restore = contextlib.ExitStack()
        self._is_on = False
        self._is_in_statement = False
        self._job: _Job | None = None

    def start(self) -> None:
        """Record each statement that the shell runs from now on."""
        self._is_on = True
        patches = Patches()
        self._restore.callback(patches.restore)
        patches.add(lambda: self._shell, "run_code", self._recorded)
        self._restore.enter_context(reporting_entropy())

    def stop(self) -> None:
        """Stop recording, and restore the patched functions."""
        self._is_on = False  # our wrapper stays in use if another extension has wrapped it
        self._restore.close()

    def is_seeded(self, name: str) -> bool:
        """Return whether the generator of a loaded library was seeded."""
        return name in self.seeded or generators.shows_seed(name)

    def note_job(self, id: str, assigned: Iterable[str], given: Iterable[str]) -> None:
        """Record the running statement as job `id`, which read `given` and assigned `assigned`."""
        self._job = _Job(id, frozenset(assigned), frozenset(given))

    def _recorded(self, run_code: _RunCode) -> _RunCode:
        @functools.wraps(run_code)
        async def recorded(code: CodeType, *args: Any, **kwargs: Any) -> Any:
            # A magic such as `%%capture` runs further statements, which count as a part of it.
            if self._is_in_statement or not self._is_on:
                return await run_code(code, *args, **kwargs)
            with self._recording(code):
                return await run_code(code, *args, **kwargs)

        return recorded

    @contextlib.contextmanager
    def _recording(self, code: CodeType) -> Iterator[None]:
        activity = Activity(self.set_by_imports)
        start = None
        self._job = None
        with self._never_failing():
            start = self._start(Statement.of(code))
        try:
            self._is_in_statement = True
            with accesses.watching(activity.note):
                yield
        finally:
            self._is_in_statement = False
        if start is not None:
            with self._never_failing():
                self._end(start, activity)

    @contextlib.contextmanager
    def _never_failing(self) -> Iterator[None]:
        """Forget all variables if the block fails: a plain cell must run whatever happens to its record."""
        try:
            yield
        except Exception:  # noqa: BLE001 - such as a working directory that is gone
            self.variables.clear()

    def _start(self, statement: Statement) -> _Start:
        values = self._shell.user_ns
        reach = self.variables.reach(statement)
        read = self.variables.entries_of(reach.names)
        plain = {name: str(values[name]) for name in read if is_plain(values[name])}
        if not LOOKING_BUILTINS.isdisjoint(read):  # the notebook has its own `print`, which may do anything
            statement = statement._replace(only_looks=False)
        return _Start(statement, reach, read, plain, generators.states())

    def _end(self, start: _Start, activity: Activity) -> None:
        if self._job is not None:
            start = self._as_job(start, self._job)
            activity = Activity(set())  # what lakeshore did in order to run the job is no input
        changed = self._changed_generators(start)
        for name, state in changed.items():
            if "seeds" in start.reach.traits or generators.was_just_seeded(name, state):
                self.seeded.add(name)
        seeded = {name: state for name, state in changed.items() if self.is_seeded(name)}
        self.imports |= dict.fromkeys(start.statement.imports)
        self.variables.add(
            start.statement,
            _origin(start, activity, seeded),
            start.read,
            has_drawn=activity.has_entropy or len(seeded) < len(changed),
            is_opaque=activity.has_unknown_inputs or "reads the clock" in start.reach.traits,
            is_job=self._job is not None,
        )

    def _as_job(self, start: _Start, job: _Job) -> _Start:
        """Return the start of a statement that ran as a job, whose id stands for its code and its files."""
        return _Start(
            statement=start.statement._replace(stores=job.assigned, digest=job.id.encode()),
            reach=Reach(traits=start.reach.traits & {"seeds"}),
            read=self.variables.entries_of(job.given),
            plain={},
            generators=start.generators,
        )

    def _changed_generators(self, start: _Start) -> dict[str, Any]:
        """Return the new state of each generator that a statement has used or seeded."""
        changed = {}
        for name, state in generators.states().items():
            was_just_imported = name not in start.generators and bool(start.statement.imports)
            if not was_just_imported and state != start.generators.get(name):
                changed[name] = state
        return changed


def _origin(start: _Start, activity: Activity, seeded: dict[str, Any]) -> bytes:
    """Return a digest of a statement and all its inputs, including the `seeded` generators that it used."""
    inputs: list[tuple[str, str | bytes | None]] = []
    for name, entry in start.read.items():
        # A plain value counts by its text, however it was computed, unless it is a random number.
        is_drawn = entry is not None and bool(entry.draws)
        if name in start.plain and not is_drawn:
            inputs.append((name, start.plain[name]))
        elif entry is not None:
            inputs.append((name, entry.origin))
        else:
            inputs.append((name, None))
    texts = [*start.reach.texts, *start.plain.values()]
    activity.note_named(texts)
    files = [(path, _version_of(activity.read[path])) for path in sorted(activity.read)]
    environ = environment.named_in(texts)
    return digest_of_repr(start.statement.digest, inputs, files, list(seeded.items()), environ)


def _version_of(stamp: Stamp | None) -> list[object]:
    """Return what identifies a file: its digest, so that rewriting it does not count, or else its stamp."""
    if stamp is None:
        return []
    if stamp.digest is not None:
        return [stamp.digest]
    return list(stamp)
