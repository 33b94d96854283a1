"""Choose the earlier job that a cell attaches to, and those that it replaces. In doubt, ask the user."""

from __future__ import annotations

import argparse
from collections.abc import Collection
from typing import Any

from IPython.core.error import UsageError

from lakeshore.cell_jobs.client import moved_notes, previous
from lakeshore.cell_jobs.client.inputs import Inputs
from lakeshore.cell_jobs.client.listings import Listings
from lakeshore.cell_jobs.client.previous import job_text
from lakeshore.cell_jobs.client.restore import would_mix_draws
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.client.submission import Prepared
from lakeshore.cell_jobs.reuse import earlier_cells, moved_cells
from lakeshore.cell_jobs.reuse.earlier_cells import Earlier
from lakeshore.cell_jobs.reuse.kernel_jobs import CellKey
from lakeshore.cell_jobs.reuse.repeats import Role
from lakeshore.notebook import job_refs
from lakeshore.notebook.notes import Remark, listed
from lakeshore.notebook.panels.busy_kernel import page_id
from lakeshore.notebook.panels.surface import WidgetSurface, can_ask, surface
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.space import check_variables, has_lost_variables
from lakeshore.states import TERMINAL, State
from lakeshore.wire.origin import Origin
from lakeshore.worker.used_folders import is_gone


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
        self._queue = queue
        self._listings = Listings(plane, queue)
        self._answers: dict[str, bool] = {}
        """Whether to cancel each job that the user was asked about."""
        self._previous: list[JobRow] = []

    def find(self, inputs: Inputs, key: CellKey, role: Role) -> Earlier | None:
        """Return the job to attach to, or None. Add a note if an earlier job exists but is not used."""
        if self._options.attach is not None:
            return self._named(inputs)
        if self._options.fresh:
            return None
        earlier = earlier_cells.find(
            self._plane, self._listings.with_tag, key, inputs.cell, self._jobs, self._shell.user_ns, role
        )
        if earlier is None:
            return self._unseen(inputs, key)
        if earlier.verdict == "same" and not earlier.is_worth_asking and not self._jobs.has_restored:
            # Old labels beside new samples would be a high price for saving a few seconds.
            earlier.is_repeated |= would_mix_draws(earlier, inputs, session_of(self._shell).lineage)
        if earlier.has_same_inputs and (earlier.is_repeated or earlier.unstored):
            inputs.cell["identity"]["repeats"] = earlier.cell["identity"].get("repeats", earlier.row["id"])
        if earlier.is_repeated:
            return None
        if earlier.verdict == "same":
            return earlier
        if earlier.verdict == "unsure" and earlier.is_worth_asking and self._wants(earlier):
            return earlier
        self.notes.append(Remark(_why_not_used(earlier)))
        if earlier.row["state"] not in TERMINAL:  # it has the same code, even if it is from another cell
            self._previous = [earlier.row]
        return None

    def _unseen(self, inputs: Inputs, key: CellKey) -> Earlier | None:
        """Offer the cell's last job if its page was closed. Return the job if the user wants it."""
        id = self._jobs.unseen_job(key, page_id(self._shell))
        row = None if id is None else self._plane.get(id)
        if row is None:
            return None
        ran = (
            f"a {job_text(row, has_id=False)} has already run this code, from a page that may have closed "
            "before the end"
        )
        earlier = None
        if row["state"] == State.SUCCEEDED and not has_lost_variables(row):
            earlier = earlier_cells.compare(self._plane, row, inputs.cell, self._jobs, self._shell.user_ns)
        if earlier is not None and earlier.is_worth_asking and can_ask(self._shell):
            differing = [*earlier.differences.changed, *earlier.differences.unsure]
            if differing:
                ran += f". Since that job started, it or something else has changed {listed(differing, '{}')}"
            if _ask(f"{ran}. Use its output and variables instead of running the cell again?") == "y":
                return earlier
        elif earlier is not None:
            self.notes.append(Remark(f"{ran}. To use its result instead, add --attach {row['id']}"))
        else:
            self.notes.append(Remark(f"{ran}. To see its output, run %lakeshore stream {row['id']}"))
        self._jobs.note_page(row["id"], None)
        return None

    def ask_about_moved(self, cell: Prepared) -> None:
        """Name the cell's job from before its project was moved. Ask before replacing an interrupted one."""
        moved = None
        if self._jobs.may_have_candidates(cell.key):
            moved = moved_cells.find(self._plane, self._queue, cell.key.tag, cell.former_tags)
        if moved is None or (
            moved.row["state"] == State.SUCCEEDED and self._jobs.has_finished(moved.row["id"])
        ):
            return
        options = self._options
        is_replaced = options.replace and moved.folder.is_here()
        has_decided = options.fresh or options.replace or options.background
        if moved.is_interrupted and not has_decided and can_ask(self._shell):
            if _ask(moved_notes.question(moved)) != "y":
                raise UsageError(moved_notes.how_to_continue(moved))
            is_replaced = True
        self.notes.append(moved_notes.note(moved))
        # A worker refuses a queued job whose directory is gone, so the user need not stop that one.
        may_go_on = moved.row["state"] == State.RUNNING or not is_gone(moved.folder.path)
        if not moved.has_finished and (is_replaced or may_go_on):
            self._previous.append(moved.row)
            self._answers[moved.row["id"]] = is_replaced

    def ask_about_previous(self, cell: Prepared, used: Collection[str]) -> None:
        """Find the cell's unfinished jobs, and ask whether to cancel them.

        `used` has the earlier jobs that the cell attaches to. Nothing is cancelled before `settle_previous`,
        since the submission may still fail.
        """
        origin = Origin.of_table(cell.place, self._jobs.process)
        needed = {*used, *cell.after, *cell.after_any}
        rows = previous.unfinished_jobs(self._plane, self._listings.unfinished(), origin, self._jobs)
        rows = [row for row in rows if row["id"] not in needed]
        own = {row["id"] for row in rows}
        self._previous = [row for row in self._previous if row["id"] not in own | needed] + rows
        for row in self._previous:
            self._jobs.note_mentioned(row["id"])
        unanswered = [row for row in rows if row["id"] not in self._answers]
        if self._options.replace:
            self._answers |= dict.fromkeys(own, True)
        elif unanswered and not used and not self._options.background and can_ask(self._shell):
            is_replaced = _ask(previous.question(unanswered)) == "y"
            self._answers |= {row["id"]: is_replaced for row in unanswered}

    def settle_previous(self) -> None:
        """Cancel the previous jobs that the user wants to replace, and warn about the others."""
        replaced = [row for row in self._previous if self._answers.get(row["id"])]
        continuing = [row for row in self._previous if not self._answers.get(row["id"])]
        self.notes += previous.cancel(self._plane, replaced)
        if continuing:
            self.notes.append(previous.continuing_note(continuing))
            if self._options.background and isinstance(surface(), WidgetSurface):
                previous.offer_button(self._plane, continuing)

    def _named(self, inputs: Inputs) -> Earlier:
        ref = self._options.attach
        if self._options.fresh:
            raise UsageError(
                "--fresh starts a new job and --attach reuses an earlier one. Pass only one of them."
            )
        id = job_refs.resolve(self._plane, ref, self._shell.user_ns, newest=True)[0]
        row = self._plane.get(id)
        earlier = None
        if row is not None:
            check_variables(row)
            earlier = earlier_cells.compare(self._plane, row, inputs.cell, self._jobs, self._shell.user_ns)
        if earlier is None:
            raise UsageError(
                f"cannot attach to job {ref}, because it was not started by %%lakeshore run. Use %lakeshore "
                "load instead of --attach."
            )
        if earlier.cell["code"] != inputs.cell["code"]:
            self.notes.append("the job ran code that differs from the current code of this cell")
        return earlier

    def _wants(self, earlier: Earlier) -> bool:
        """Ask the user whether to use a job whose inputs differ, if that is possible."""
        if not can_ask(self._shell):
            return False
        question = f"{_doubt(earlier)}. Use that job instead of running the cell again?"
        if earlier.row["state"] in TERMINAL or self._options.replace:
            return _ask(question) == "y"
        answer = _ask(f"{question} To replace it with a new job, answer r.", "y/N/r")
        self._answers[earlier.row["id"]] = answer == "r"
        return answer == "y"


def _ask(question: str, choices: str = "y/N") -> str:
    """Return the user's answer, with "yes" and "replace" reduced to their first letters."""
    answer = input(f"lakeshore: {question} [{choices}] ").strip().lower()
    return answer[0] if answer in ("yes", "replace") else answer


def _doubt(earlier: Earlier, *, has_id: bool = True) -> str:
    found = earlier.differences
    reasons = []
    if found.unsure:
        reasons.append(f"the following inputs differ: {listed(found.unsure, '{}')}")
    if found.unverified:
        reasons.append(f"it may have used {listed(found.unverified, '{}')}, which cannot be checked")
    return f"{job_text(earlier.row, has_id=has_id)} ran the same code, but {', and '.join(reasons)}"


def _why_not_used(earlier: Earlier) -> str:
    """Return the note for a cell that runs as a new job although it has an earlier one."""
    row = earlier.row
    if earlier.verdict == "failed":
        return (
            f"the cell runs as a new job, because the earlier {job_text(row, has_id=False)} did not succeed. "
            f"To get the earlier job's variables, run %lakeshore load {row['id']}"
        )
    if earlier.verdict == "incomplete":
        return (
            f"the cell runs as a new job, because {listed(earlier.unstored)} existed only in the process "
            f"of the earlier {job_text(row)}"
        )
    if earlier.verdict == "changed":
        inputs = listed(earlier.differences.changed, "{}")
        return f"the cell runs as a new job, because {inputs} changed since the earlier {job_text(row)}"
    return (
        f"the cell runs as a new job. The earlier {_doubt(earlier, has_id=False)}. To use the earlier job "
        f"instead, add --attach {row['id']}"
    )
