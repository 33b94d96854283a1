"""Find the combinations of a sweep that already have a job with the same inputs."""

from __future__ import annotations

import copy
from typing import Any

from lakeshore.cell_jobs.client.inputs import Inputs
from lakeshore.cell_jobs.client.restore import restore_inputs
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.client.submission import Prepared, waits_for_all
from lakeshore.cell_jobs.returned.own_files import own_files
from lakeshore.cell_jobs.reuse.earlier_cells import MOST_JOBS, Earlier, compare, outputs_of
from lakeshore.cells.pickling.table import without_collections
from lakeshore.notebook.interrupts import uninterrupted
from lakeshore.notebook.notes import listed
from lakeshore.notebook.panels.surface import can_ask
from lakeshore.operations.ownership import own_jobs
from lakeshore.operations.stored import StoredFacts
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.space import has_lost_variables
from lakeshore.states import TERMINAL, State


class Reuse:
    """The earlier jobs for the points of one sweep, which are known by their numbers.

    Unlike a single cell, a sweep also reuses the jobs that this kernel has seen finish.

    Attributes
    ----------
    has_restored : bool
        Whether the notebook has got the random inputs of an earlier kernel's job.
    """

    def __init__(self, shell: Any, plane: Plane, queue: str) -> None:
        self.has_restored = False
        self._shell = shell
        self._session = session_of(shell)
        self._plane = plane
        self._queue = queue
        # A variable that was loaded from one job is a changed input for that job too, since all must match.
        self._jobs = copy.copy(self._session.jobs)
        self._jobs.inspected = {}
        self._same: dict[int, str] = {}
        self._others: dict[int, Earlier] = {}
        self._restore_notes: list[str] = []

    def candidates(self, tag: str) -> list[JobRow]:
        """Return the jobs of a point that have succeeded, or still may."""
        rows = self._plane.invocations(self._queue, tags=[tag], limit=MOST_JOBS, **own_jobs(self._plane))
        usable = (row for row in rows if row["state"] not in (State.FAILED, State.CANCELLED))
        return [row for row in usable if not has_lost_variables(row)]

    def consider(self, number: int, rows: list[JobRow], cell: Prepared, inputs: Inputs) -> None:
        """Compare the candidates of a point with its inputs."""
        self._others.pop(number, None)
        for row in rows:
            earlier = compare(self._plane, row, inputs.cell, self._jobs, self._shell.user_ns)
            if earlier is None or not waits_for_all(earlier.envelope, cell):
                continue
            if not earlier.differences.changed and row["state"] in TERMINAL:
                _compare_own_files(earlier)
            if earlier.redrawn and not self._may_restore(earlier):
                earlier.differences.changed += [f"`{name}`" for name in earlier.redrawn]
            if earlier.verdict != "same":
                self._others.setdefault(number, earlier)
                continue
            if earlier.redrawn:  # so that the new jobs start from the same model as the earlier ones
                with uninterrupted(), without_collections():
                    self._restore_notes += restore_inputs(earlier, inputs, self._session.lineage)
                self.has_restored = True
            self._others.pop(number, None)
            self._same[number] = row["id"]
            return

    def _may_restore(self, earlier: Earlier) -> bool:
        """Return whether the notebook may get a job's random inputs, which this kernel has not replaced."""
        is_own = earlier.envelope.cfg["process"] == self._jobs.process
        return earlier.verdict == "same" and not is_own and not self._same

    def chosen(self) -> dict[int, str]:
        """Return the ids of the jobs to reuse. Ask the user once about those that cannot be verified."""
        self._accept_shared_outputs()
        unsure = {number: each for number, each in self._others.items() if each.verdict == "unsure"}
        if any(each.is_worth_asking for each in unsure.values()) and can_ask(self._shell):
            answer = input(
                f"lakeshore: {_combinations(len(unsure))} ran before, but {_doubts(list(unsure.values()))}. "
                "Use the earlier jobs instead of running them again? [y/N] "
            )
            if answer.strip().lower() in ("y", "yes"):
                self._same |= {number: self._others.pop(number).row["id"] for number in unsure}
        return dict(self._same)

    def _accept_shared_outputs(self) -> None:
        """Reuse the jobs whose only flaw is that another one has overwritten a file such as ``../x``."""
        if not any(each.differences.overwritten for each in self._others.values()):
            return
        written: set[str] = set()
        for id in self._same.values():
            written |= outputs_of(self._plane, id)
        for number, earlier in list(self._others.items()):
            found = earlier.differences
            explained = {text for path, text in found.overwritten.items() if path in written}
            found.unsure = [text for text in found.unsure if text not in explained]
            if earlier.verdict == "same":
                self._same[number] = self._others.pop(number).row["id"]

    def notes(self, n_points: int) -> list[str]:
        """Return the sentences that say which jobs were reused, and why others were not."""
        notes = list(self._restore_notes)
        if self._same:
            notes.append(
                f"reused the earlier jobs for {len(self._same)} of {_combinations(n_points)}. To run all of "
                "them again, add --fresh"
            )
        others = list(self._others.values())
        if others:
            notes.append(f"running {_combinations(len(others))} again, because {_doubts(others)}")
        unfinished = [each.row["id"] for each in others if each.row["state"] not in TERMINAL]
        if unfinished:
            notes.append(
                f"the earlier jobs continue; stop them with %lakeshore cancel {' '.join(unfinished)}"
            )
        return notes


def _compare_own_files(earlier: Earlier) -> None:
    """Add the job's outputs that anything other than a sweep has changed to its differences."""
    stored = StoredFacts.of(earlier.plane, earlier.row["id"], until_ending=True)
    files = own_files(stored)
    if files is not None:
        earlier.differences.changed += ["the job's files"] if files.is_gone else files.missing
        earlier.differences.unsure += [f"{name} (written by that job)" for name in files.edited]


def _combinations(n: int) -> str:
    return "1 combination" if n == 1 else f"{n} combinations"


def _doubts(jobs: list[Earlier]) -> str:
    """Return why some jobs are not known to have had the present inputs."""
    found = {
        "{} changed": [what for job in jobs for what in job.differences.changed],
        "{} may have changed": [what for job in jobs for what in job.differences.unsure],
        "{} cannot be checked": [what for job in jobs for what in job.differences.unverified],
        "{} existed only in a worker's process": [f"`{name}`" for job in jobs for name in job.unstored],
    }
    return ", and ".join(
        phrase.format(listed(dict.fromkeys(items), "{}")) for phrase, items in found.items() if items
    )
