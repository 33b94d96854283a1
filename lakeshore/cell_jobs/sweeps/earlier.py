"""Find the combinations of a sweep that already have a job, and ask whether to use those jobs."""

from __future__ import annotations

from typing import Any

from lakeshore.cell_jobs.client.inputs import Inputs
from lakeshore.cell_jobs.client.questions import ask_to_reuse, doubts
from lakeshore.cell_jobs.client.restore import restore_inputs
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.client.submission import Prepared, waits_for_all
from lakeshore.cell_jobs.returned.own_files import own_files
from lakeshore.cell_jobs.reuse.earlier_cells import MOST_JOBS, Earlier, closest
from lakeshore.cell_jobs.reuse.kernel_jobs import CellKey
from lakeshore.cells.pickling.table import without_collections
from lakeshore.notebook.interrupts import uninterrupted
from lakeshore.operations.ownership import own_jobs
from lakeshore.operations.stored import StoredFacts
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.states import State


class Reuse:
    """The earlier jobs for the points of one sweep, which are known by their numbers.

    Unlike a single cell, a sweep also offers the jobs that this kernel has seen finish. All of its jobs must
    start from the same variables, since their results could otherwise not be compared.
    """

    def __init__(self, shell: Any, plane: Plane, queue: str) -> None:
        self._shell = shell
        self._plane = plane
        self._queue = queue
        self._found: dict[int, Earlier] = {}
        self._answer: str | None = None
        self._restore_notes: list[str] = []

    def candidates(self, tag: str) -> list[JobRow]:
        """Return the jobs of a point that have succeeded, or still may."""
        rows = self._plane.invocations(self._queue, tags=[tag], limit=MOST_JOBS, **own_jobs(self._plane))
        return [row for row in rows if row["state"] not in (State.FAILED, State.CANCELLED)]

    def consider(self, number: int, rows: list[JobRow], cell: Prepared, inputs: Inputs) -> None:
        """Compare the candidates of a point with its inputs."""
        self._found.pop(number, None)
        # A variable that was loaded from one job is a changed input for that job too, since all must match.
        earlier = closest(self._plane, rows, inputs.cell, loaded={})
        if earlier is not None and earlier.is_usable and waits_for_all(earlier.envelope, cell):
            if earlier.is_finished:
                earlier.others += _changed_own_files(earlier)
            self._found[number] = earlier

    def ask(self, key: CellKey, *, attaches: bool) -> int | None:
        """Ask once about all jobs. Return the point whose job's variables the notebook must get, if any."""
        offered = [each for each in self._found.values() if not each.variables]
        newest = None
        # A user who runs a sweep again with other variables has changed them on purpose.
        if not offered and self._found and (attaches or key not in session_of(self._shell).jobs.started):
            offered = list(self._found.values())
            newest = max(self._found, key=lambda number: self._found[number].row["submitted_at"])
        offered = [each for each in offered if not each.is_followed]
        if not offered:
            return None
        values = "" if newest is None else ", with their values of the variables,"
        question = (
            f"{_combinations(len(offered))} of this sweep ran before{doubts(self._shell, offered)}. Use the "
            f"earlier jobs{values} instead of running them again?"
        )
        self._answer = "y" if attaches else ask_to_reuse(self._shell, key, offered, question)
        return newest if self._answer == "y" else None

    def restore(self, number: int, inputs: Inputs) -> None:
        """Give the notebook the variables of a point's job. Afterwards, `consider` all points again."""
        with uninterrupted(), without_collections():
            self._restore_notes += restore_inputs(self._found[number], inputs)

    def chosen(self) -> dict[int, str]:
        """Return the ids of the jobs to reuse."""
        return {number: each.row["id"] for number, each in self._found.items() if self._is_chosen(each)}

    def _is_chosen(self, earlier: Earlier) -> bool:
        return earlier.is_followed or (self._answer == "y" and not earlier.variables)

    def notes(self, n_points: int) -> list[str]:
        """Return the sentences that say which jobs were reused, and why others were not."""
        notes = list(self._restore_notes)
        if reused := list(filter(self._is_chosen, self._found.values())):
            notes.append(
                f"reused the earlier jobs for {len(reused)} of {_combinations(n_points)}"
                f"{doubts(self._shell, reused)}. To run all of them again, add --fresh"
            )
        others = [each for each in self._found.values() if not self._is_chosen(each)]
        if others:
            advice = ". To use the earlier jobs instead, add --attach" if self._answer is None else ""
            notes.append(f"running {_combinations(len(others))} again{doubts(self._shell, others)}{advice}")
        unfinished = [each.row["id"] for each in others if not each.is_finished]
        if unfinished:
            notes.append(
                f"the earlier jobs continue; stop them with %lakeshore cancel {' '.join(unfinished)}"
            )
        return notes


def _changed_own_files(earlier: Earlier) -> list[str]:
    """Return the job's outputs that anything other than a sweep has changed."""
    files = own_files(StoredFacts.of(earlier.plane, earlier.row["id"], until_ending=True))
    if files is None:
        return []
    return ["the job's files"] if files.is_gone else [*files.missing, *files.edited]


def _combinations(n: int) -> str:
    return "1 combination" if n == 1 else f"{n} combinations"
