"""The background jobs whose variables a kernel has not loaded, and the notes for cells that read them."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from IPython.core.error import UsageError

from lakeshore.base.short_ids import shorten_ids
from lakeshore.cell_jobs.reuse.kernel_jobs import CellKey
from lakeshore.errors import LakeshoreError
from lakeshore.notebook.notes import listed
from lakeshore.states import TERMINAL, State

if TYPE_CHECKING:
    from lakeshore.operations.stored import Ending
    from lakeshore.planes.contract import Plane

Mark = bytes | int
"""The digest of a value, or its `id`. See `lakeshore.cell_jobs.client.background_load`."""


class LoadedMark(NamedTuple):
    """The mark of a variable just after it was loaded from a job, and that job's cell."""

    mark: Mark
    cell: CellKey


def is_same_cell(one: CellKey, other: CellKey) -> bool:
    """Return whether two keys are of one cell, which may have been edited in between."""
    return one.tag == other.tag if None in (one.id, other.id) else one.id == other.id


def changed_by(ending: Ending) -> set[str]:
    """Return the variables that a job has assigned, changed or deleted."""
    names = {*ending["descriptions"], *ending["deleted"], *ending["refused"]}
    for group in ending["resided"]["groups"] if "resided" in ending else ():
        names.update(group["changed_names"])
    return names


@dataclass(slots=True)
class _Started:
    """The job that one run of a cell has left in the background, or the jobs of its sweep.

    Attributes
    ----------
    names : set of str
        The variables that the jobs may change, unless the notebook has assigned or loaded them since.
    unread : list of str
        The jobs whose results are not known yet.
    changed : set of str
        The variables that the other jobs have changed.
    """

    plane: Plane
    ids: list[str]
    key: CellKey
    names: set[str]
    unread: list[str]
    changed: set[str] = field(default_factory=set)

    def is_of(self, key: CellKey | None) -> bool:
        """Return whether the jobs are of this cell."""
        return key is not None and is_same_cell(self.key, key)

    def refresh(self) -> None:
        """Read which variables the jobs have changed, as far as they have finished."""
        from lakeshore.notebook.planes import TAB_SECONDS, impatient
        from lakeshore.operations.stored import StoredFacts

        plane = impatient(self.plane, TAB_SECONDS)
        while self.unread:
            row = plane.get(self.unread[-1])
            if row is not None and row["state"] not in TERMINAL:
                return
            if row is not None and row["state"] != State.CANCELLED:  # nobody waits for a cancelled job
                facts = StoredFacts.of(plane, row["id"], until_ending=True)
                if facts.ending is not None:
                    self.changed |= changed_by(facts.ending)
            self.unread.pop()
        self.names &= self.changed

    def note(self, names: Collection[str]) -> str:
        """Return the note for a cell that reads these variables."""
        what = listed(sorted(names))
        if len(self.ids) > 1:
            verb = "may change" if self.unread else "have changed"
            return (
                f"this cell does not see the results of the {len(self.ids)} background jobs that {verb} "
                f"{what}. To get those of one job, load it, as in %lakeshore load {self.ids[0]}"
            )
        verb = "may change" if self.unread else "has changed"
        return (
            f"this cell does not see the results of a background job that {verb} {what}. To get "
            f"them, run %lakeshore load {self.ids[0]}"
        )


class Unloaded:
    """The background jobs of one kernel.

    Attributes
    ----------
    keys, marks : dict
        For each job, its cell and the marks of the notebook's variables when that cell ran.
    loaded : dict
        The variables that were loaded from such jobs, by name.
    last_loaded : tuple or None
        The id and the finishing time of the job, if the last load has brought all of its variables.
    """

    def __init__(self, shell: Any) -> None:
        self.keys: dict[str, CellKey] = {}
        self.marks: dict[str, dict[str, Mark]] = {}
        self.loaded: dict[str, LoadedMark] = {}
        self.last_loaded: tuple[str, float | None] | None = None
        self._shell = shell
        self._started: list[_Started] = []

    def __bool__(self) -> bool:
        """Return whether any job may have results that the notebook lacks."""
        return any(each.names for each in self._started)

    def add(
        self, plane: Plane, ids: list[str], key: CellKey, changeable: Iterable[str], marks: dict[str, Mark]
    ) -> None:
        """Record the jobs of a cell, which take the place of its earlier ones in the notes."""
        self._started = [each for each in self._started if not each.is_of(key)]
        self._started.append(_Started(plane, ids, key, set(changeable), unread=list(ids)))
        self.keys |= dict.fromkeys(ids, key)
        self.marks |= dict.fromkeys(ids, marks)

    def latest(self) -> tuple[Plane, list[str]] | None:
        """Return the jobs of the last background cell that has not been loaded."""
        return (self._started[-1].plane, self._started[-1].ids) if self._started else None

    def last_job_of(self, key: CellKey) -> str | None:
        """Return the latest background job of a cell, even if it has been loaded."""
        return next((id for id, each in reversed(self.keys.items()) if is_same_cell(each, key)), None)

    def note_assigned(self, names: Collection[str]) -> None:
        """Record that variables have new values, so that reading them needs no note."""
        for each in self._started:
            each.names.difference_update(names)

    def forget(self, id: str) -> None:
        """Record that the notebook has the variables of a job."""
        self._started = [each for each in self._started if id not in each.ids]

    def notes(self, reads: Collection[str], *, reader: CellKey | None = None) -> list[str]:
        """Return the notes for a cell that reads these variables. The `reader` has none for its own jobs."""
        notes = []
        for each in self._started:
            if each.is_of(reader) or each.names.isdisjoint(reads):
                continue
            with contextlib.suppress(LakeshoreError):  # then the note names all that may change
                each.refresh()
            if names := each.names.intersection(reads):
                notes.append(each.note(names))
        return notes

    def check_needs(self, reads: Collection[str], predecessors: Collection[str]) -> None:
        """Reject a cell that would wait for a job, only to fail for lack of that job's variable."""
        for each in self._started:
            lacking = sorted(each.names.intersection(reads) - self._shell.user_ns.keys())
            ids = [id for id in each.ids if id in predecessors]
            if lacking and ids:
                raise UsageError(
                    f"the cell reads {listed(lacking)}, which an earlier job assigns. A cell gets the "
                    "variables that the notebook has now, even if it runs after another job. Run %lakeshore "
                    f"load {shorten_ids(ids[0])} first, or pass the data in a file."
                )
