"""The unfinished jobs that earlier runs of a cell have left, and their replacement by a new job."""

from __future__ import annotations

from typing import Any

from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import age, plural
from lakeshore.cell_jobs.reuse.kernel_jobs import KernelJobs
from lakeshore.errors import LakeshoreError
from lakeshore.notebook.notes import Remark, listed
from lakeshore.operations.summary import listed_envelope
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.wire.origin import Origin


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


def question(rows: list[JobRow]) -> str:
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


def cancel(plane: Plane, rows: list[JobRow]) -> list[str]:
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
        notes = cancel(plane, rows)
        report.value = "; ".join(notes)
        if all(isinstance(note, Remark) for note in notes):
            button.layout.display = "none"

    button.on_click(on_click)
    display(ipywidgets.HBox([button, report]))
