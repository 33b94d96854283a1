"""Load the variables of a job that ran in the background, and say what that has replaced."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, Final

from lakeshore.base.stored_code import check_python
from lakeshore.base.text import first_line, some
from lakeshore.cell_jobs.client import lookups
from lakeshore.cell_jobs.client.apply_result import held_variables_of
from lakeshore.cell_jobs.client.in_place import InPlace
from lakeshore.cell_jobs.client.marks import edited_among, has_mark, mark_of
from lakeshore.cell_jobs.client.numbering import digests_of
from lakeshore.cell_jobs.client.resend import lacked_paths
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.client.unloaded import LoadedMark, changed_by
from lakeshore.cell_jobs.held.placeholder import Placeholder, claim_of
from lakeshore.cell_jobs.reuse.earlier_cells import Earlier
from lakeshore.cell_jobs.reuse.kernel_jobs import CellKey
from lakeshore.cells.ending import variables_in
from lakeshore.cells.request import FORMATS, cell_of
from lakeshore.cells.settings import environment
from lakeshore.cells.stored import Stored
from lakeshore.functions.transport import check_runtime
from lakeshore.notebook.job_refs import envelope_of
from lakeshore.notebook.notes import listed
from lakeshore.planes.contract import Plane
from lakeshore.planes.space import check_variables
from lakeshore.states import TERMINAL, State

KEPT: Final = "_lakeshore_replaced"
"""The variable with the notebook's own values that the last load has replaced, by name."""


class BackgroundLoad:
    """One load of a background job. Create it with `of`."""

    def __init__(self, shell: Any, job: Earlier) -> None:
        self._shell = shell
        self._session = session_of(shell)
        self._held_variables = held_variables_of(shell)
        self._job = job
        self._id = job.row["id"]
        origin = job.envelope.cfg["origin"]
        self._cell = self._session.unloaded.keys.get(self._id, CellKey(self._id, origin.get("cell_id")))
        self._before = variables_in(shell.user_ns)
        self._edited: set[str] = set()

    @classmethod
    def of(cls, shell: Any, plane: Plane, id: str) -> BackgroundLoad | None:
        """Return the load of a job, or None if it is no cell that has run in the background."""
        row = plane.get(id)
        envelope = envelope_of(plane, id)
        if row is None or envelope is None:
            return None
        if "background" not in envelope.cfg and id not in session_of(shell).unloaded.marks:
            return None
        check_variables(row)
        cell = cell_of(envelope)
        return None if cell is None else cls(shell, Earlier(plane, row, envelope, cell))

    def in_place(self, check_trust: Callable[[], None]) -> list[str] | None:
        """Load all variables of a finished job in place. Return the lines to print, or None if that fails."""
        job = self._job
        if job.row["state"] not in TERMINAL:
            return None
        stored = Stored(job.plane, self._id)
        stored.read_all(job.row)
        ending = stored.ending
        if (
            ending is None
            or not stored.is_complete
            or ending["format"] not in FORMATS
            or "resided" not in ending
        ):
            return None
        check_trust()
        check_python(f"the variables of job {self._id}", job.envelope.fn.get("runtime"))
        check_runtime(job.envelope.name, job.envelope.fn.get("runtime"), exact=False)
        names = changed_by(ending)
        if self._is_loaded(names):
            return [f"the notebook already has the variables of job {self._id}"]
        job.unused = set(ending.get("unused", ()))
        self.find_edited(names)
        notes = InPlace(self._shell, job, stored, self._edited).load()
        if notes is None:
            return None
        for name in ending.get("missed", ()):
            notes.append(f"the cell looked for a variable, but {lookups.not_sent(name, {})}")
        lacked = lacked_paths(stored)
        if lacked:
            notes.append(f"the job lacked {some(lacked)} on the host. Run the cell again to send more files")
        loaded = sorted(names & self._shell.user_ns.keys())
        line = f"loaded {listed(loaded) or 'no variables'} from job {self._id}"
        return [line, *self.finish(names, is_whole=True), *notes]

    def _is_loaded(self, names: Collection[str]) -> bool:
        """Return whether this run of the job was loaded last, and its variables are unchanged since."""
        unloaded = self._session.unloaded
        if unloaded.last_loaded != (self._id, self._job.row["finished_at"]):
            return False
        return all(
            has_mark(self._held_variables, name, {unloaded.loaded[name].mark})
            for name in unloaded.loaded.keys() & names
        )

    def find_edited(self, names: Collection[str]) -> None:
        """Record which of these variables the notebook has changed, before they get the job's values."""
        self._edited = edited_among(
            self._held_variables, self._id, self._cell, names, digests_of(self._job.cell)
        )

    def finish(self, names: Collection[str], *, is_whole: bool) -> list[str]:
        """Record that some or all of the job's variables were loaded. Return notes."""
        namespace = self._shell.user_ns
        row = self._job.row
        unloaded = self._session.unloaded
        for name in names:
            unloaded.loaded.pop(name, None)
            if name in namespace:
                unloaded.loaded[name] = LoadedMark(mark_of(self._held_variables, name), self._cell)
        notes = self._keep_replaced()
        if row["state"] == State.CANCELLED:
            notes.insert(0, "the job was cancelled, so the cell has not run to its end")
        elif row["state"] == State.FAILED:
            notes.insert(
                0, f"the job failed before the end of the cell: {first_line(row['error'] or '', 200)}"
            )
        unloaded.last_loaded = None
        if is_whole and row["state"] in TERMINAL:
            unloaded.last_loaded = self._id, row["finished_at"]
            unloaded.forget(self._id)
            key = unloaded.keys.get(self._id)
            if key is not None:  # running the cell again now starts a new job
                self._session.jobs.note_finished(key, row)
            if row["state"] == State.SUCCEEDED:
                environment.discard(self._id)
        elif row["state"] in TERMINAL:
            unloaded.note_assigned(names)
        return notes

    def _keep_replaced(self) -> list[str]:
        """Keep the notebook's own values that were replaced or deleted, and return a note about them."""
        namespace = self._shell.user_ns
        before = self._before
        names = [
            name
            for name in sorted(self._edited)
            if name not in namespace or namespace[name] is not before[name]
        ]
        if not names:
            return []
        note = (
            f"the job's results have replaced {listed(names)}, which the notebook had changed in the meantime"
        )
        # The placeholder of a held variable is void once its name has another value.
        kept = {name: before[name] for name in names if not _is_held(before[name])}
        if kept:
            namespace[KEPT] = kept
            note += f". To get the notebook's value back, use {KEPT}[{next(iter(kept))!r}]"
        return [note]


def _is_held(value: object) -> bool:
    return type(value) is Placeholder and claim_of(value).group is not None
