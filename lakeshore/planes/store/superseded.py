"""Find the jobs of ``%%lakeshore run`` whose cell has succeeded again since."""

from __future__ import annotations

import contextlib

from lakeshore.base import same_files
from lakeshore.errors import UnpackError
from lakeshore.planes.store.engine import Transaction
from lakeshore.states import State
from lakeshore.wire.envelope import Envelope
from lakeshore.wire.origin import is_submitted_cell


def superseded_jobs(tx: Transaction, ns: str, owner: str | None = None) -> list[str]:
    """Return the ids of the superseded jobs, optionally of one `owner`.

    A cell is known by the id that the front end gives it, which outlasts edits. A cell without a lasting id
    is known by its code. Two cells of a notebook may have the same code, so an id takes precedence.
    """
    succeeded: set[tuple[object, ...]] = set()
    ids = []
    for job in tx.rows("cell_jobs", {"ns": ns}):
        envelope = _envelope_of_cell(tx, ns, job.id) if owner in (None, job.owned_by) else None
        if envelope is None:
            continue
        origin = envelope.cfg["origin"]
        machine = "this one" if same_files.is_listed(origin.get("machine")) else origin.get("machine")
        notebook: tuple[str, ...] = (str(machine), str(origin.get("folder")), str(origin.get("notebook")))
        notebook += (job.owned_by or "",)  # two members may run one shared notebook
        if not origin.get("notebook"):  # notebooks without a name can only be told apart by their kernels
            notebook += (envelope.cfg["process"],)
        cell_id = origin.get("cell_id")
        by_code = (*notebook, job.code)
        keys: set[tuple[object, ...]]
        if not isinstance(cell_id, str):
            keys = {by_code}
        elif cell_id.startswith("vscode-notebook-cell:"):
            # These ids are numbers within the open document, so they may differ in the next session.
            keys = {by_code, (envelope.cfg["process"], cell_id)}
        else:
            keys = {(*notebook, cell_id)}
        if not keys.isdisjoint(succeeded):
            ids.append(job.id)
        if job.state == State.SUCCEEDED:
            succeeded |= {by_code, *keys}
    return ids


def _envelope_of_cell(tx: Transaction, ns: str, id: str) -> Envelope | None:
    """Return a job's envelope, or None if the job is gone or is no cell. Users may give any tag to a job."""
    for row in tx.rows("find_id", {"ns": ns, "id": id}):
        with contextlib.suppress(UnpackError):
            envelope = Envelope.from_bytes(row.envelope or b"", copy=False)
            match envelope.cfg:
                case {"process": str(), "origin": dict()} if not is_submitted_cell(envelope.cfg):
                    return envelope
    return None
