"""Interrupt jobs, as Jupyter's stop button interrupts a cell.

The request is a value in the job's row, which the worker's heartbeat reads anyway. It belongs to one attempt.
`lakeshore.worker.cancel` raises it, and the store cancels the job if that attempt ends with an error.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from lakeshore.base.interrupts import listeners
from lakeshore.base.switches import quick_switches
from lakeshore.errors import NotSupported
from lakeshore.operations.actions import cancel
from lakeshore.planes import minimal
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.kernel_queues import kernel_of
from lakeshore.planes.workers import absence
from lakeshore.states import TERMINAL, State
from lakeshore.version import __version__
from lakeshore.wire.envelope import stored_envelope
from lakeshore.wire.ranks import ranks_of

_INVENTORY_SECONDS: Final = 86000.0
"""A store may forget the inventory of a worker that has claimed no job for this long."""
_RANKS: Final = "A job with ranks cannot be interrupted, so cancel it instead."
_OLDER: Final = (
    "The job's worker or control plane is too old for interrupts, so cancel the job, or upgrade lakeshore "
    "there for later jobs."
)
_KERNEL: Final = "This job is a durable kernel, so use the stop button of its notebook."
_ABSENT: Final = "The job's worker is not responding, so try again later, or cancel the job."


class Interrupt(NamedTuple):
    """The outcome of `interrupt` for one job.

    Attributes
    ----------
    sent : bool
        Whether the job's worker gets the interrupt, or the job was cancelled because it was not running yet.
    reason : str
        One sentence that says why not, or ``""``.
    was_queued : bool
        Whether the job was cancelled because it was not running yet.
    """

    sent: bool
    reason: str = ""
    was_queued: bool = False


def is_interrupted(row: Mapping[str, Any]) -> bool:
    """Return whether the attempt that a job is running, or has ended with, was sent an interrupt."""
    return row.get("interrupted_at") is not None


def interrupt(plane: Plane, ids: Iterable[str]) -> dict[str, Interrupt]:
    """Raise `KeyboardInterrupt` in running jobs, cancel queued ones, and return the outcome for each id.

    Raises
    ------
    DispatchError
        If the token may not cancel one of the jobs.
    """
    with quick_switches():  # the job may be computing in a thread of this process
        return _interrupt_all(plane, ids)


def _interrupt_all(plane: Plane, ids: Iterable[str]) -> dict[str, Interrupt]:
    rows = {id: plane.get(id) for id in ids}
    # The queued jobs go first, since the worker of an interrupted job would start one of them.
    queued = [id for id, row in rows.items() if row is not None and row["state"] == State.QUEUED]
    cancelled = cancel(plane, queued)
    outcomes = {}
    for id in rows:
        if cancelled.get(id):
            outcomes[id] = Interrupt(True, was_queued=True)
        else:
            outcomes[id] = _interrupt(plane, id)
    return outcomes


def _interrupt(plane: Plane, id: str) -> Interrupt:
    while True:  # until the row has stayed the same between the checks and the request
        row = plane.get(id)
        if row is None:
            return Interrupt(False, "The job does not exist.")
        if row["state"] in TERMINAL:
            return Interrupt(False, f"The job has already finished, and its state is {row['state']}.")
        if row["state"] == State.QUEUED:
            if plane.cancel(id):
                return Interrupt(True, was_queued=True)
            continue
        minimal.require(plane, "an interrupt", "interrupt")
        try:
            obstacle = _obstacle_of(plane, row)
            if obstacle is not None:
                return Interrupt(False, obstacle)
            if capabilities(plane).interrupt(id, fence=row["fence"], at=time.time()):
                for listener in listeners.copy():
                    listener(id)
                return Interrupt(True)
        except NotSupported:
            return Interrupt(False, _OLDER)


def _obstacle_of(plane: Plane, row: JobRow) -> str | None:
    """Return why a running job would not get an interrupt, or None."""
    if kernel_of(row["queue"] or ""):
        return _KERNEL
    envelope = stored_envelope(plane.envelope(row["id"]))
    if envelope is not None and ranks_of(envelope.fn):
        return _RANKS
    if absence(row, time.time()):
        return _ABSENT
    return None if _has_able_worker(plane, row) else _OLDER


def _has_able_worker(plane: Plane, row: JobRow) -> bool:
    for described in capabilities(plane).described_workers(row["queue"]):
        if described.worker_id == row["worker_id"]:
            return described.inventory.takes_interrupts
    if time.time() < (row["started_at"] or 0.0) + _INVENTORY_SECONDS:
        return False
    versions = {each["worker_id"]: each["version"] for each in plane.workers(row["queue"])}
    return versions.get(row["worker_id"] or "") == __version__
