"""The optional methods that show how the owners of jobs share a queue."""

from __future__ import annotations

from lakeshore.planes.base.core import CorePlane, not_supported
from lakeshore.planes.contract import check_id
from lakeshore.planes.owners import OwnerCount


class OwnerPlane(CorePlane):
    """The part of `BasePlane` that counts waiting jobs."""

    def jobs_ahead(self, inv_id: str) -> int | None:
        """Return how many queued jobs will start before a job, or None unless the job only needs a worker.

        The number assumes the "fifo" order, unless the queue's workers use the "fair" order. In that case it
        is an estimate, because the turns depend on which jobs finish first.

        Like `owner_counts`, this raises `NotSupported` on a control plane that is too old.
        """
        return self._jobs_ahead(check_id(inv_id))

    def owner_counts(self) -> list[OwnerCount]:
        """Count the queued and running jobs, by queue and owner."""
        raise not_supported("owner_counts")

    def _jobs_ahead(self, inv_id: str) -> int | None:
        raise not_supported("jobs_ahead")
