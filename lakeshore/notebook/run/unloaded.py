"""The background jobs whose variables a kernel has not loaded, and the notes for cells that read them."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from IPython.core.error import UsageError

from lakeshore.errors import LakeshoreError
from lakeshore.notebook.run.notes import listed
from lakeshore.reuse.kernel_jobs import CellKey
from lakeshore.states import TERMINAL, State

if TYPE_CHECKING:
    from lakeshore.planes.contract import Plane


@dataclass(slots=True)
class _Started:
    """The job that one run of a cell has left in the background, or the jobs of its sweep.

    Attributes
    ----------
    names : set of str
        The variables that the jobs may change, unless the notebook has assigned or loaded them since.
    is_final : bool
        Whether the jobs have finished, so that `names` has only what they did change.
    """

    plane: Plane
    ids: list[str]
    key: CellKey
    names: set[str]
    is_final: bool = False
    unread: list[str] = field(default_factory=list)
    changed: set[str] = field(default_factory=set)

    def is_of(self, key: CellKey | None) -> bool:
        """Return whether the jobs are of this cell, which may have been edited since."""
        if key is None:
            return False
        return self.key.tag == key.tag if None in (self.key.id, key.id) else self.key.id == key.id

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
                facts = StoredFacts(plane, row["id"])
                facts.read(until_ending=True)
                if facts.ending is not None:
                    self.changed.update(facts.ending["descriptions"], facts.ending["deleted"])
            self.unread.pop()
        self.is_final = True

    def note(self, names: Collection[str]) -> str:
        """Return the note for a cell that reads these variables."""
        what = listed(sorted(names))
        if len(self.ids) > 1:
            verb = "have changed" if self.is_final else "may change"
            return (
                f"this cell does not see the results of the {len(self.ids)} background jobs that {verb} "
                f"{what}. To get those of one job, load it, as in %lakeshore load {self.ids[0]}"
            )
        verb = "has changed" if self.is_final else "may change"
        return (
            f"this cell does not see the results of background job {self.ids[0]}, which {verb} {what}. To "
            f"get them, run %lakeshore load {self.ids[0]}"
        )


class Unloaded:
    """The background jobs of one kernel, until one job of each cell is loaded."""

    def __init__(self, shell: Any) -> None:
        self._shell = shell
        self._started: list[_Started] = []

    def __bool__(self) -> bool:
        return bool(self._started)

    def add(
        self, plane: Plane, ids: list[str], key: CellKey, assigned: Iterable[str], changeable: Iterable[str]
    ) -> None:
        """Record the jobs of a cell, instead of its earlier ones."""
        self._started = [each for each in self._started if not each.is_of(key)]
        self._started.append(_Started(plane, ids, key, {*assigned, *changeable}, unread=list(ids)))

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
            if each.is_final:
                each.names &= each.changed
            if names := each.names.intersection(reads):
                notes.append(each.note(names))
        self._started = [each for each in self._started if each.names]
        return notes

    def check_needs(self, reads: Collection[str], predecessors: Collection[str]) -> None:
        """Reject a cell that would wait for a job, only to fail for lack of that job's variable."""
        for each in self._started:
            lacking = sorted(each.names.intersection(reads) - self._shell.user_ns.keys())
            ids = [id for id in each.ids if id in predecessors]
            if lacking and ids:
                raise UsageError(
                    f"the cell reads {listed(lacking)}, which job {ids[0]} assigns. A cell gets the "
                    "variables that the notebook has now, even if it runs after another job. Run %lakeshore "
                    f"load {ids[0]} first, or pass the data in a file."
                )
