"""Whether a shared worker may take over a job that was submitted while its owner had personal workers."""

from __future__ import annotations

from typing import Final, NamedTuple

from lakeshore.inventory import Inventory
from lakeshore.planes.requirements import Requirements, listed
from lakeshore.wire.envelope import stored_envelope
from lakeshore.wire.parcel_calls import parcel_of
from lakeshore.wire.resumable import resumes

OPTION: Final = "own_workers"
"""It is ``"needed"`` if files were left out because those workers have them, and otherwise ``"present"``."""


class Ties(NamedTuple):
    """What ties a job to its owner's workers: a reason that always holds, or the requirements that it has."""

    reason: str = ""
    needed: Requirements | None = None

    @classmethod
    def in_envelope(cls, data: bytes | None) -> Ties:
        """Read the ties from a serialized job. Any job that was meant for shared workers has none."""
        envelope = stored_envelope(data)
        if envelope is None or OPTION not in envelope.cfg:
            return cls()
        if envelope.cfg.get(OPTION) == "needed":
            return cls("its files were not sent with it")
        if "keys" in (parcel_of(envelope.fn) or ()):
            return cls("its credentials were not sent with it")
        if resumes(envelope.fn) or "process" in envelope.cfg:
            return cls("it resumes with the files in its own directory")
        return cls(needed=Requirements.of(envelope.fn))

    def against(self, inventory: Inventory | None) -> str:
        """Return why a shared worker with this inventory must not take the job, or "" if it may."""
        if self.needed is None or inventory is None:
            return self.reason
        differences = self.needed.unmet(inventory)
        return f"they have {listed(differences)}" if differences else ""
