"""What a cell says about its jobs from before its project was moved."""

from __future__ import annotations

from lakeshore.cell_jobs.client.previous import job_text
from lakeshore.cell_jobs.reuse.moved_cells import Moved
from lakeshore.notebook.notes import listed
from lakeshore.states import State

_REPEATS = "repeats what that job has done, such as appending to a file"


def _described(moved: Moved) -> str:
    fate = "moved" if moved.folder.is_here() else "moved or deleted"
    return f"the same code has the earlier {job_text(moved.row)} in {moved.folder.path}, which was {fate}"


def question(moved: Moved) -> str:
    """Return the question whether to replace an interrupted job."""
    return f"{_described(moved)}. A new job {_REPEATS}. Replace it with a new job?"


def how_to_continue(moved: Moved) -> str:
    """Return the error of a cell whose user wants to keep the interrupted job."""
    id = moved.row["id"]
    if moved.row["state"] == State.RUNNING:
        # A worker that has claimed the job only since the move is about to refuse it.
        return (
            f"the cell was not run. To follow its job from {moved.folder.path}, add --attach {id}. If the "
            f"job fails, move the directory back to {moved.folder.path}, run %lakeshore requeue {id} "
            "--resume, and run the cell there"
        )
    return (
        f"the cell was not run. To resume its job, move the directory back to {moved.folder.path}, and run "
        f"the cell there. If the job has failed by then, first run %lakeshore requeue {id} --resume"
    )


def note(moved: Moved) -> str:
    """Return the warning of a cell that runs again."""
    text = f"{_described(moved)}. The cell starts again from its first line, and {_REPEATS}"
    if moved.row["state"] in (State.RUNNING, State.SUCCEEDED):
        text += f". To use the earlier job instead, add --attach {moved.row['id']}"
    return text


def sweep_note(jobs: list[Moved]) -> str:
    """Return the warning of a sweep whose combinations run again."""
    folders = listed(sorted({each.folder.path for each in jobs}), "{}")
    ids = listed([each.row["id"] for each in jobs], "{}")
    return f"this sweep repeats the following jobs from {folders}, which was moved or deleted: {ids}"
