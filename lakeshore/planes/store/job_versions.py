"""The versions of stored jobs, by which a claim leaves them for newer workers. See `wire.versions`."""

from __future__ import annotations

from typing import Final

from lakeshore.base.caching import remember
from lakeshore.planes.store.engine import Transaction
from lakeshore.wire.envelope import version_in

_MOST_JOBS: Final = 500_000


class JobVersions:
    """What the claims of one store know about the versions of its jobs.

    Attributes
    ----------
    newer_queues : set of (namespace, queue)
        The queues that have had a job of a newer release than this one. In the others, a worker of this
        release claims without looking at versions, which lets it claim a batch in one statement.
    """

    def __init__(self) -> None:
        self.newer_queues: set[tuple[str, str]] = set()
        self._known: dict[int, int] = {}  # row numbers are never reused

    def of(self, tx: Transaction, seq: int) -> int:
        """Return the version of a row's envelope."""
        version = self._known.get(seq)
        if version is None:
            rows = tx.rows("envelope_start", {"seq": seq})
            version = version_in(bytes(rows[0].start or b"")) if rows else 1
            remember(self._known, seq, version, most=_MOST_JOBS)
        return version
