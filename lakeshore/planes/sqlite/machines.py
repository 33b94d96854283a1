"""Record the machines that have opened the store in LAKESHORE_HOME. See `lakeshore.base.same_files`."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Final

from lakeshore.base import same_files
from lakeshore.errors import PlaneUnavailable, UnpackError
from lakeshore.planes.place import machine_id, short_id
from lakeshore.planes.store.engine import RESERVED, Transaction
from lakeshore.wire.envelope import Envelope
from lakeshore.wire.origin import Origin

_SEARCHED: Final = short_id("the jobs of earlier releases")
"""This is in the list once the store has been searched."""
_MOST_JOBS: Final = 5000


def record_machines(read: Callable[[Callable[[Transaction], set[str]]], set[str]]) -> None:
    """Record this machine and, once, the machines of the jobs that earlier releases have submitted."""
    same_files.add(machine_id())
    if not same_files.is_listed(_SEARCHED):
        with contextlib.suppress(PlaneUnavailable):  # `doctor` and `backup` must open a damaged store
            for machine in (*read(_submitters), _SEARCHED):
                same_files.add(machine)


def _submitters(tx: Transaction) -> set[str]:
    """Return the machines of the newest jobs, or none if jobs may have come through a server."""
    machines = set()
    for job in tx.rows("direct_jobs", {"notes": RESERVED, "limit": _MOST_JOBS}):
        for row in tx.rows("find_id", {"ns": job.ns, "id": job.id}):
            with contextlib.suppress(UnpackError):
                machines.add(Origin.of(Envelope.from_bytes(row.envelope or b"", copy=False)).machine)
    return machines
