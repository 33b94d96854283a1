"""The latest checkpoint of a job: frames in a separate journal, and the position of the job's values.

Reading that journal from the start returns the latest complete checkpoint. Its last frame is a marker with
these numbers:

- ``first`` and ``last``: the range of seqs in the job's main journal at the time of the checkpoint.
- ``losses``: how many workers the job had lost by then.
- ``reached``: the highest seq of a value that `cut_back` has deleted. A reader may have seen that value, so a
  job that restarts from the beginning continues above this seq.

Markers written by earlier releases have only ``first`` and ``last``.
"""

from __future__ import annotations

import time
from typing import Final

from lakeshore import wire
from lakeshore.base.caching import remember
from lakeshore.errors import UnpackError
from lakeshore.planes.contract import CHECKPOINT_SUFFIX
from lakeshore.planes.store.engine import Transaction

SYNC_EVERY: Final = 1.0
"""The minimum seconds between checkpoints of a job that are synced to disk to survive a power failure."""
_synced_at: dict[tuple[str, str], float] = {}


def is_sync_due(ns: str, id: str) -> bool:
    """Return whether the job's next checkpoint must be synced to disk, and assume that the caller does."""
    now = time.monotonic()
    if now < _synced_at.get((ns, id), -SYNC_EVERY) + SYNC_EVERY:
        return False
    remember(_synced_at, (ns, id), now, most=1000)
    return True


def keep(tx: Transaction, ns: str, id: str, pieces: int, last: int) -> None:
    """Make the newest frames the job's checkpoint, and delete all older frames.

    `last` is the seq of the marker. The checkpoint is the frame before it, plus `pieces` earlier frames.
    """
    journal = {"ns": ns, "id": id + CHECKPOINT_SUFFIX}
    first = last - 1 - pieces
    tx.rows("keep_checkpoint", {**journal, "since": first, "last": last})
    jid = tx.rows("journal", journal)[0].jid
    tx.rows("trim", {"jid": jid, "seq": first})


def mark(tx: Transaction, ns: str, id: str) -> bytes:
    """Return the marker frame, which records the current position of the job's main journal."""
    params = {"ns": ns, "id": id, "checkpoint": id + CHECKPOINT_SUFFIX}
    job = tx.rows("checkpoint_position", params)[0]
    reached = _numbers(job.previous_marker).get("reached", -1) if job.previous_marker else -1
    return wire.mark_frame(job.attempt_seq or 0, (job.next_seq or 0) - 1, losses=job.losses, reached=reached)


def _numbers(mark: bytes) -> dict[str, int]:
    """Return the numbers in a marker, or an empty dict for any other frame: an error would stop the queue."""
    try:
        meta = wire.Frame.from_bytes(mark).meta or {}
    except UnpackError:
        return {}
    numbers: dict[str, int] = {
        name: meta[name] for name in ("first", "last", "losses", "reached") if name in meta
    }
    is_mark = {"first", "last"} <= numbers.keys() and all(type(each) is int for each in numbers.values())
    return numbers if is_mark else {}


def drop(tx: Transaction, ns: str, id: str) -> None:
    """Delete the job's checkpoint. Its main journal continues above every seq that it has ever used."""
    for marker in tx.rows("checkpoint_mark", {"ns": ns, "id": id + CHECKPOINT_SUFFIX}):
        if (reached := _numbers(marker.body).get("reached", -1)) >= 0:
            for journal in tx.rows("journal_end", {"ns": ns, "id": id}):
                tx.rows("reach_seq", {"jid": journal.jid, "seq": reached, "now": time.time()})
    journals = tx.rows("journal", {"ns": ns, "id": id + CHECKPOINT_SUFFIX})
    for journal in journals:
        tx.rows("prune_topic_frames", {"jid": journal.jid})
        tx.rows("prune_topic", {"jid": journal.jid})


def drop_unfinished(tx: Transaction, ns: str, id: str) -> bool:
    """Delete the pieces of an incomplete checkpoint, and return whether a complete one exists."""
    journal = {"ns": ns, "id": id + CHECKPOINT_SUFFIX, "stem": id}
    state = tx.rows("journal_state", journal)[0]
    last = -1 if state.closed is None else state.closed
    if state.jid is not None and state.next_seq > last + 1:
        tx.rows("cut_frames", {"jid": state.jid, "last": last})
    return state.closed is not None


def cut_back(tx: Transaction, ns: str, id: str, *, is_requeued: bool = False) -> bool:
    """Delete the values that were yielded after the job's checkpoint. Return False if there is none.

    The next attempt yields them again with the same seqs, so a reader sees each value once.
    """
    if not drop_unfinished(tx, ns, id):
        return False
    for marker in tx.rows("checkpoint_mark", {"ns": ns, "id": id + CHECKPOINT_SUFFIX}):
        numbers = _numbers(marker.body)
        if not numbers:  # the journal is a topic that happens to have this name
            return False
        new = {**numbers, "losses": 0} if is_requeued else dict(numbers)
        for journal in tx.rows("journal_end", {"ns": ns, "id": id}):
            if journal.next_seq > numbers["last"]:
                params = {"jid": journal.jid, "since": numbers["first"], "last": numbers["last"]}
                tx.rows("cut_frames", params)
                tx.rows("cut_journal", params)
                new["reached"] = max(journal.next_seq - 1, numbers.get("reached", -1))
        if new != numbers:
            tx.rows("replace_frame", {"jid": marker.jid, "seq": marker.seq, "body": wire.mark_frame(**new)})
        return True
    return False
