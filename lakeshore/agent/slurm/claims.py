"""What the agent does for the jobs of an allocation whose workers cannot act, because SLURM stopped them."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from lakeshore.errors import ClaimLost
from lakeshore.planes.contract import POISON_LOSSES, Plane
from lakeshore.states import State
from lakeshore.worker.record import last_output

_LEASE_SECONDS: Final = 60.0
_MOST_JOBS: Final = 10_000
_OUT_OF_MEMORY: Final = re.compile(r"Exceeded (job|step) memory limit|exceeded (virtual )?memory limit")
"""What SLURM logs if it enforces --mem by polling, in which case the job's state is CANCELLED or FAILED. See
OverMemoryKill in https://slurm.schedmd.com/slurm.conf.html."""


def is_out_of_memory(state: str | None, log: Path) -> bool:
    """Return whether SLURM has ended an allocation because it used more memory than it had requested."""
    return state == "OUT_OF_MEMORY" or any(map(_OUT_OF_MEMORY.search, last_output(log)))


class Claims:
    """The jobs of a queue that are running on the workers whose ids start with one of the `prefixes`."""

    def __init__(self, plane: Plane, queue: str, prefixes: Sequence[str]) -> None:
        self._plane = plane
        running = plane.invocations(queue, state=State.RUNNING, limit=_MOST_JOBS)
        self._rows = [row for row in running if str(row["worker_id"]).startswith(tuple(prefixes))]

    def renew(self) -> None:
        """Keep other workers from taking the jobs."""
        self._set_leases(_LEASE_SECONDS)

    def expire(self) -> None:
        """Let other workers take the jobs now. This counts as a loss."""
        self._set_leases(0.0)

    def _set_leases(self, seconds: float) -> None:
        for row in self._rows:
            with contextlib.suppress(ClaimLost):
                self._plane.heartbeat(row["id"], str(row["worker_id"]), lease=seconds, fence=row["fence"])

    def release(self) -> None:
        """Return the jobs to their queue without counting the attempt."""
        for row in self._rows:
            with contextlib.suppress(ClaimLost):
                self._plane.release(row["id"], str(row["worker_id"]), fence=row["fence"])

    def fail_for_memory(self, allocation: str) -> None:
        """Report that the jobs ran out of memory. Several jobs run again, since the cause is unknown."""
        is_shared = len(self._rows) > 1
        others = ", which several jobs shared" if is_shared else ""
        error = (
            f"MemoryError: SLURM job {allocation} ran out of memory{others}. Connect again with a higher "
            "--mem, or use less memory, for example with smaller batches"
        )
        for row in self._rows:
            retry = is_shared and row["attempt"] < POISON_LOSSES
            with contextlib.suppress(ClaimLost):
                self._plane.nack(
                    row["id"], str(row["worker_id"]), error=error, retry=retry, fence=row["fence"]
                )
