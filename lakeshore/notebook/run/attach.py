"""Choose the earlier job that a cell attaches to, asking the user if the comparison is not conclusive."""

from __future__ import annotations

import argparse
from typing import Any

from IPython.core.error import UsageError

from lakeshore.notebook import job_refs
from lakeshore.notebook.panels.surface import can_ask
from lakeshore.notebook.run.inputs import Inputs
from lakeshore.notebook.run.notes import Remark, listed
from lakeshore.notebook.run.session import session_of
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.space import check_variables
from lakeshore.reuse import earlier_cells
from lakeshore.reuse.earlier_cells import Earlier
from lakeshore.reuse.kernel_jobs import CellKey
from lakeshore.states import TERMINAL
from lakeshore.text import age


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

    def find(self, inputs: Inputs, key: CellKey, *, may_set_up: bool) -> Earlier | None:
        """Return the job to attach to, or None. Add a note if an earlier job exists but is not used."""
        if self._options.attach is not None:
            return self._named(inputs)
        if self._options.fresh:
            return None
        earlier = earlier_cells.find(
            self._plane, self._queue, key, inputs.cell, self._jobs, self._shell.user_ns, may_set_up=may_set_up
        )
        if earlier is None:
            return None
        if earlier.verdict == "same":
            return earlier
        if earlier.verdict == "unsure" and earlier.is_worth_asking and self._wants(earlier):
            return earlier
        note = _why_not_used(earlier)
        # Two jobs of one cell are rarely intended, so that is a warning.
        self.notes.append(Remark(note) if earlier.row["state"] in TERMINAL else note)
        return None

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
        answer = input(
            f"lakeshore: {_doubt(earlier)}. Use that job instead of running the cell again? [y/N] "
        )
        return answer.strip().lower() in ("y", "yes")


def _job_text(row: JobRow) -> str:
    return f"job {row['id']} ({row['state']}, submitted {age(row['submitted_at'])})"


def _doubt(earlier: Earlier) -> str:
    found = earlier.differences
    reasons = []
    if found.unsure:
        reasons.append(f"the following inputs differ: {listed(found.unsure, '{}')}")
    if found.unverified:
        reasons.append(f"it may have used {listed(found.unverified, '{}')}, which cannot be checked")
    return f"{_job_text(earlier.row)} ran the same code, but {', and '.join(reasons)}"


def _why_not_used(earlier: Earlier) -> str:
    """Return the note for a cell that runs as a new job although it has an earlier one."""
    row = earlier.row
    if earlier.verdict == "failed":
        return (
            f"the cell runs as a new job, because the earlier {_job_text(row)} did not succeed. To get the "
            f"earlier job's variables, run %lakeshore load {row['id']}"
        )
    if earlier.verdict == "incomplete":
        return (
            f"the cell runs as a new job, because {listed(earlier.unstored)} existed only in the process "
            f"of the earlier {_job_text(row)}"
        )
    if earlier.verdict == "changed":
        inputs = listed(earlier.differences.changed, "{}")
        note = f"the cell runs as a new job, because {inputs} changed since the earlier {_job_text(row)}"
    else:
        note = (
            f"the cell runs as a new job. The earlier {_doubt(earlier)}. To use the earlier job instead, "
            f"add --attach {row['id']}"
        )
    if row["state"] not in TERMINAL:
        note += f". The earlier job continues; stop it with %lakeshore cancel {row['id']}"
    return note
