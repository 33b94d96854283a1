"""Choose the earlier job that a cell attaches to, and those that it replaces. In doubt, ask the user."""

from __future__ import annotations

import argparse
from collections.abc import Collection
from typing import Any, Final

from IPython.core.error import UsageError

from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import age, plural
from lakeshore.cell_jobs.client.inputs import Inputs
from lakeshore.cell_jobs.client.questions import ask, ask_to_reuse, doubts
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.client.submission import Prepared, waits_for_all
from lakeshore.cell_jobs.reuse import earlier_cells
from lakeshore.cell_jobs.reuse.earlier_cells import MOST_JOBS, Earlier
from lakeshore.cell_jobs.reuse.kernel_jobs import CellKey, KernelJobs
from lakeshore.errors import LakeshoreError, UnknownInvocation
from lakeshore.notebook import job_refs
from lakeshore.notebook.notes import Remark, listed
from lakeshore.notebook.panels.busy_kernel import page_id
from lakeshore.notebook.panels.surface import WidgetSurface, can_ask, surface
from lakeshore.operations.ownership import own_jobs
from lakeshore.operations.summary import listed_envelope
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.search import Listing
from lakeshore.planes.space import check_variables
from lakeshore.states import State
from lakeshore.wire.origin import Origin

_MOST_UNFINISHED: Final = 200
"""How many of the newest jobs are searched in each state."""


class Attachment:
    """The search for one cell's earlier job.

    Attributes
    ----------
    notes : list of str
        Sentences for the status line.
    """

    def __init__(self, shell: Any, options: argparse.Namespace, plane: Plane, queue: str) -> None:
        self.notes: list[str] = []
        self._shell = shell
        self._jobs = session_of(shell).jobs
        self._options = options
        self._plane = plane
        self._listings = Listings(plane, queue)
        self._answers: dict[str, bool] = {}
        """Whether to cancel each job that the user was asked about."""
        self._previous: list[JobRow] = []

    def find(self, cell: Prepared, inputs: Inputs) -> Earlier | None:
        """Return the job to attach to, or None. Add a note if an earlier job exists but is not used."""
        if isinstance(self._options.attach, str):
            return self._named(inputs)
        if self._options.fresh:
            return None
        earlier = self._closest(self._candidates(cell.key), inputs)
        if earlier is None:
            return self._unseen(inputs, cell.key)
        row = earlier.row
        if not earlier.is_usable:
            problem = "did not store all of its results" if earlier.is_partial else "did not succeed"
            self._note_new_job(
                f", because the earlier {job_text(row, has_id=False)} {problem}. To get the earlier job's "
                f"variables, run %lakeshore load {row['id']}"
            )
        elif not waits_for_all(earlier.envelope, cell):
            self._note_new_job(
                f", because the earlier job {row['id']} was not submitted to run after the same jobs"
            )
        elif earlier.is_followed or self._wants(earlier, cell.key, "ran the same code"):
            return earlier
        elif not earlier.is_finished:  # it has the same code, even if it is from another cell
            self._previous = [row]
        return None

    def _candidates(self, key: CellKey) -> list[JobRow]:
        """Return the jobs that the cell may use, newest first. ``--attach`` also takes its last result."""
        last = self._jobs.last_job_of(key) if self._options.attach else None
        if last is None and not self._jobs.may_have_candidates(key):
            return []
        rows = self._listings.with_tag(key.tag)
        return [row for row in rows if row["id"] == last or self._jobs.is_candidate(key, row)]

    def _closest(self, rows: list[JobRow], inputs: Inputs) -> Earlier | None:
        return earlier_cells.closest(self._plane, rows, inputs.cell, self._jobs.inspected)

    def _note_new_job(self, reason: str) -> None:
        self.notes.append(Remark(f"the cell runs as a new job{reason}"))

    def _wants(self, earlier: Earlier, key: CellKey, what: str) -> bool:
        """Return whether the user wants a job that is finished or has other inputs, and has done `what`."""
        row = earlier.row
        options = self._options
        problems = doubts(self._shell, [earlier])
        answer = "y" if options.attach else None
        # These flags are for trying one change after another, without questions about the previous job.
        is_trial = (options.background or options.replace) and key in self._jobs.started
        if answer is None and not (is_trial and earlier.differences):
            may_replace = not earlier.is_finished and not options.replace
            values = ", with its values of the variables," if earlier.variables else ""
            offer = f"Use that job{values} instead of running the cell again?"
            question = f"{job_text(row)} {what}{problems}. {offer}"
            answer = ask_to_reuse(self._shell, key, [earlier], question, may_replace=may_replace)
            if may_replace and answer is not None:
                self._answers[row["id"]] = answer == "r"
        if answer is None:
            self._note_new_job(
                f". The earlier {job_text(row, has_id=False)} {what}{problems}. To use the earlier job "
                f"instead, add --attach {row['id']}"
            )
        elif answer == "y" and problems:  # the user may not have seen a question
            self.notes.append(f"the earlier job is used{problems}")
        return answer == "y"

    def _unseen(self, inputs: Inputs, key: CellKey) -> Earlier | None:
        """Offer the cell's last job if its page was closed. Return the job if the user wants it."""
        id = self._jobs.unseen_job(key, page_id(self._shell))
        row = None if id is None else self._plane.get(id)
        if row is None:
            return None
        ran = "has already run this code, from a page that may have closed before the end"
        earlier = self._closest([row], inputs)
        if earlier is None or not earlier.is_usable:
            job = job_text(row, has_id=False)
            self.notes.append(Remark(f"a {job} {ran}. To see its output, run %lakeshore stream {row['id']}"))
        elif self._wants(earlier, key, ran):
            return earlier
        self._jobs.note_page(row["id"], None)
        return None

    def ask_about_previous(self, cell: Prepared, used: Collection[str]) -> None:
        """Find the cell's unfinished jobs, and ask whether to cancel them.

        `used` has the earlier jobs that the cell attaches to. Nothing is cancelled before `settle_previous`,
        since the submission may still fail.
        """
        origin = Origin.of_table(cell.place, self._jobs.process)
        needed = {*used, *cell.after, *cell.after_any}
        rows = unfinished_jobs(self._plane, self._listings.unfinished(), origin, self._jobs)
        rows = [row for row in rows if row["id"] not in needed]
        own = {row["id"] for row in rows}
        self._previous = [row for row in self._previous if row["id"] not in own | needed] + rows
        for row in self._previous:
            self._jobs.note_mentioned(row["id"])
        unanswered = [row for row in rows if row["id"] not in self._answers]
        if self._options.replace:
            self._answers |= dict.fromkeys(own, True)
        elif unanswered and not used and not self._options.background and can_ask(self._shell):
            is_replaced = ask(question_of_replacing(unanswered)) == "y"
            self._answers |= {row["id"]: is_replaced for row in unanswered}

    def settle_previous(self) -> None:
        """Cancel the previous jobs that the user wants to replace, and warn about the others."""
        replaced = [row for row in self._previous if self._answers.get(row["id"])]
        continuing = [row for row in self._previous if not self._answers.get(row["id"])]
        self.notes += cancel_previous(self._plane, replaced)
        if continuing:
            self.notes.append(continuing_note(continuing))
            if self._options.background and isinstance(surface(), WidgetSurface):
                offer_button(self._plane, continuing)

    def _named(self, inputs: Inputs) -> Earlier:
        ref = self._options.attach
        try:
            id = job_refs.resolve(self._plane, ref, self._shell.user_ns, newest=True)[0]
        except UnknownInvocation as error:
            if self._options.queue is not None:
                raise
            raise UnknownInvocation(
                f"{error} If {ref!r} is the cell's queue, put it first: %%lakeshore run {ref} --attach"
            ) from None
        row = self._plane.get(id)
        earlier = None
        if row is not None:
            check_variables(row)
            earlier = self._closest([row], inputs)
        if earlier is None:
            raise UsageError(
                f"cannot attach to job {ref}, because it was not started by %%lakeshore run. Use %lakeshore "
                "load instead of --attach."
            )
        if earlier.cell["code"] != inputs.cell["code"]:
            self.notes.append("the job ran code that differs from the current code of this cell")
        return earlier


class Listings:
    """The caller's jobs in a queue, for one execution of a cell."""

    def __init__(self, plane: Plane, queue: str) -> None:
        self._plane = capabilities(plane)
        self._queue = queue
        self._unfinished: list[JobRow] | None = None

    def with_tag(self, tag: str) -> list[JobRow]:
        """Return the jobs of the same code, newest first."""
        same_code = Listing(self._queue, MOST_JOBS, tags=(tag,), **own_jobs(self._plane))
        rows, queued, running = self._plane.listings([same_code, *self._of_unfinished()])
        if not rows:  # otherwise a comparison or a question may take long enough to outdate them
            self._unfinished = queued + running
        return rows

    def unfinished(self) -> list[JobRow]:
        """Return the queued and the running jobs. A job that has just started may occur twice."""
        if self._unfinished is not None:
            return self._unfinished
        queued, running = self._plane.listings(self._of_unfinished())
        return queued + running

    def _of_unfinished(self) -> list[Listing]:
        states = (State.QUEUED, State.RUNNING)  # in this order, a job that starts meanwhile is not missed
        return [
            Listing(self._queue, _MOST_UNFINISHED, str(state), **own_jobs(self._plane)) for state in states
        ]


def unfinished_jobs(plane: Plane, rows: list[JobRow], cell: Origin, jobs: KernelJobs) -> list[JobRow]:
    """Return a cell's jobs among the unfinished `rows`, oldest first, whichever kernel has submitted them."""
    found = {}
    for row in rows:
        is_cell = any(tag.startswith("cell:") for tag in row.get("tags", ()))
        if is_cell and cell.is_same_cell(_origin_of(plane, row["id"], jobs)):
            found[row["id"]] = row
    return sorted(found.values(), key=lambda row: row["submitted_at"])


def _origin_of(plane: Plane, id: str, jobs: KernelJobs) -> Origin:
    if id not in jobs.origins:
        envelope = listed_envelope(plane, id)
        jobs.origins[id] = Origin() if envelope is None else Origin.of(envelope)
    return jobs.origins[id]


def job_text(row: JobRow, *, has_id: bool = True) -> str:
    """Describe a job within a sentence. A note leaves the id out if its command has the id."""
    id = f" {shorten_ids(row['id'])}" if has_id else ""
    return f"job{id} ({row['state']}, submitted {age(row['submitted_at'])})"


def _described(rows: list[JobRow], *, has_id: bool) -> str:
    if len(rows) == 1:
        return f"this cell's previous {job_text(rows[0], has_id=has_id)} has not finished"
    return f"{len(rows)} previous jobs of this cell have not finished" + (
        ": " + listed([f"{shorten_ids(row['id'])} ({row['state']})" for row in rows], "{}") if has_id else ""
    )


def question_of_replacing(rows: list[JobRow]) -> str:
    """Return the question whether to replace these jobs."""
    return (
        f"{_described(rows, has_id=True)}. "
        f"Cancel {'it' if len(rows) == 1 else 'them'} before the new job runs?"
    )


def continuing_note(rows: list[JobRow]) -> str:
    """Return the warning about jobs that were not replaced."""
    ids = " ".join(row["id"] for row in rows)
    return (
        f"{_described(rows, has_id=False)}. To stop {'it' if len(rows) == 1 else 'them'}, run %lakeshore "
        f"cancel {ids}. To make a cell always replace its previous job, add --replace"
    )


def cancel_previous(plane: Plane, rows: list[JobRow]) -> list[str]:
    """Cancel jobs, and return the notes that say so."""
    cancelled = []
    notes: list[str] = []
    for row in reversed(rows):  # a free worker would otherwise start the next one
        try:
            if plane.cancel(row["id"]):
                cancelled.append(row["id"])
            else:
                notes.append(Remark(f"the previous job {row['id']} had already finished"))
        except LakeshoreError as error:
            notes.append(f"the previous job {row['id']} could not be cancelled: {error}")
    if cancelled:
        jobs = plural(len(cancelled), "job")
        notes.insert(0, Remark(f"cancelled the previous {jobs} {listed(cancelled[::-1], '{}')}"))
    return notes


def offer_button(plane: Plane, rows: list[JobRow]) -> None:
    """Display a button that cancels these jobs."""
    import ipywidgets
    from IPython.display import display

    label = "Cancel the previous job" if len(rows) == 1 else f"Cancel the {len(rows)} previous jobs"
    button = ipywidgets.Button(description=label, layout={"width": "auto"})
    report = ipywidgets.Label()

    def on_click(_: Any) -> None:
        notes = cancel_previous(plane, rows)
        report.value = "; ".join(notes)
        if all(isinstance(note, Remark) for note in notes):
            button.layout.display = "none"

    button.on_click(on_click)
    display(ipywidgets.HBox([button, report]))
