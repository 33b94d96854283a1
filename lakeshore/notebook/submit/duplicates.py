"""Warn about a job that is submitted again while an identical job is still queued or running."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from lakeshore.base.text import age
from lakeshore.errors import DispatchError
from lakeshore.operations.find import rows_of
from lakeshore.operations.ownership import own_jobs
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.wire.envelope import stored_envelope

COMPARED = 100
"""How many of a queue's newest queued and running jobs are compared."""
_REQUESTS = 4
"""Maximum number of requests. Each response contains at most a few megabytes of envelopes."""


def duplicate_note(plane: Plane, queue: str, envelopes: Iterable[bytes]) -> str | None:
    """Return a note if a job that is identical to one of these is queued or running in the queue."""
    identities = set(filter(None, map(_fingerprint_in, envelopes)))
    if not identities:
        return None
    same: list[JobRow] = []
    # A legacy control plane does not support this query. Other errors are reported by the submission.
    with contextlib.suppress(DispatchError):
        rows = rows_of(plane, queue, state=("queued", "running"), limit=COMPARED, **own_jobs(plane))
        unread = dict.fromkeys(row["id"] for row in rows)
        for _ in range(_REQUESTS):
            if not unread:
                break
            for id, (_, row) in capabilities(plane).newest(unread, {}, most=2).rows.items():
                del unread[id]
                if row is not None and _fingerprint_in(row.get("envelope")) in identities:
                    same.append(row)
    if not same:
        return None
    first = min(same, key=lambda row: row["id"])
    jobs = f"{first['id']} ({first['state']}, submitted {age(first['submitted_at'])})"
    if len(same) > 1:
        jobs += f" and at least {len(same) - 1} more"
    return (
        f"this job is a duplicate of {jobs}, but was submitted anyway. "
        "Add --key NAME to submit only once, no matter how often the cell runs"
    )


def _fingerprint_in(data: bytes | None) -> str | None:
    match getattr(stored_envelope(data), "cfg", None):
        case {"fingerprint": str(fingerprint), "record": {"file": str(file)}}:
            return fingerprint + file
    return None
