"""The special values that stores keep in ordinary columns. They are a stored format and must not change.

- ``invocation.not_before`` in the year 10000 (`WAITING`): the job is waiting for a dependency.
- ``invocation.not_before`` in the year 6723 (150000000000, in the statement ``hold``): the job is held,
  because its name is at a limit.
- ``invocation.not_before`` of a job with a ``worker_id``: when that attempt was last interrupted.
- ``invocation.after``, as ``ID:FENCE:STATEMENT``: the completion whose commit made this claim, so that a
  retry of that completion finds it. It is unrelated to the argument `after` of `submit`.
- ``invocation.after`` starting with ``+`` (`BATCHED`): the job was claimed in a batch and may not have
  started. It counts as queued until its first heartbeat.
- ``invocation.envelope`` or ``invocation.result`` of NULL: a large value is in the table ``payload``, if it
  has a row there.
- ``invocation.lease_until`` of 0 (SQLite): the lease dates from before the last boot.
- ``invocation.lease_boot`` empty (PostgreSQL): the claim is from a release that cannot read content.
- ``invocation.owned_by`` empty: like NULL, the job has no owner. See `planes.store.choice`.
- ``invocation.error`` of the type `planes.owners.WAITS`: the job has not failed, but could not start yet.
- ``dependency.any_ending`` of 2 (`IN_TURN`): a schedule's job waits for the previous one, to avoid overlap.
- ``job_name.name`` empty: the job's name has been read, and has no limits.
- ``worker.schema``: 1 if the worker does not support limits, and below 4 if it cannot read content.
- ``journal.id`` ending in the character U+0001: ``next_seq`` is the last fence of a pruned job.
- ``journal.id`` ending in the character U+0002: its only frame is the post-mortem of a job.
- ``journal.stem`` empty: a client of a server has posted to this topic, so it is not trusted.
- ``journal.jid`` (PostgreSQL): negative for a topic. For a job, the bits above the lowest 40 are the day.
- The namespace U+0001 followed by ``lakeshore`` (`engine.RESERVED`): tokens, notes and files of servers,
  the inventories of workers, and the holders of notebooks' processes.
- The schema version 2**31 - 1 (`engine.CLOSED`): the store is being filled by `lakeshore migrate`, or has
  been moved.
"""

from __future__ import annotations

from typing import Final

WAITING: Final = 253_402_300_800.0
"""The `not_before` of a job that is waiting for a dependency: 1 January 10000."""
BATCHED: Final = "+"
"""The prefix of `after` for a job that was claimed in a batch, until its first heartbeat."""
IN_TURN: Final = 2
"""The `any_ending` of a dependency on the previous job of the same schedule."""


def is_blocked(not_before: float | None) -> bool:
    """Return whether `not_before` marks a waiting or held job. PostgreSQL stores it only approximately."""
    return not_before is not None and not_before > WAITING / 2
