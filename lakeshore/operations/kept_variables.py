"""Tell a call that resumes from a whole cell that resumes, which stores its variables when it ends."""

from __future__ import annotations

from lakeshore.operations.summary import listed_envelope
from lakeshore.planes.contract import Plane
from lakeshore.wire import resumable


def has_only_snapshots(plane: Plane, id: str) -> bool:
    """Return whether a job has variables in its snapshots, but stores none at its end."""
    envelope = listed_envelope(plane, id)
    return envelope is not None and resumable.resumes(envelope.fn) and "keep" not in envelope.cfg
