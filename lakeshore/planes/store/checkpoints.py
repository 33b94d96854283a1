"""The newest checkpoint of a job: frames in a journal of its own, and how far the job's values were then.

A read of that journal from the start gives the newest complete checkpoint and ends. Its last frame is a mark:
the first and last seq of the job's own journal at that time.
"""

from __future__ import annotations

from lakeshore import wire
from lakeshore.errors import UnpackError
from lakeshore.planes.contract import CHECKPOINT_SUFFIX
from lakeshore.planes.store.engine import Transaction


def keep(tx: Transaction, ns: str, id: str, pieces: int, last: int) -> None:
    """Make the frame at `last` with the `pieces` before it the job's checkpoint, and delete older frames.

    `last` is the seq of the mark, which `mark` made.
    """
    journal = {"ns": ns, "id": id + CHECKPOINT_SUFFIX}
    first = last - 1 - pieces
    tx.rows("keep_checkpoint", {**journal, "since": first, "last": last})
    jid, _ = tx.rows("journal", journal)[0]
    tx.rows("trim", {"jid": jid, "seq": first})


def mark(tx: Transaction, ns: str, id: str) -> bytes:
    """Return the frame that says how far the job's own journal is."""
    _, jid, next_seq, attempt_seq, _ = tx.rows("journal_state", {"ns": ns, "id": id, "stem": id})[0]
    first, last = (0, -1) if jid is None else (int(attempt_seq), int(next_seq) - 1)
    return wire.mark_frame(first, last)


def drop(tx: Transaction, ns: str, id: str) -> None:
    """Delete the job's checkpoint."""
    journals = tx.rows("journal", {"ns": ns, "id": id + CHECKPOINT_SUFFIX})
    for jid, _ in journals:
        tx.rows("prune_topic_frames", {"jid": jid})
        tx.rows("prune_topic", {"jid": jid})


def drop_unfinished(tx: Transaction, ns: str, id: str) -> bool:
    """Delete the pieces of a checkpoint that was not completed; return whether there is one before it."""
    journal = {"ns": ns, "id": id + CHECKPOINT_SUFFIX, "stem": id}
    _, jid, next_seq, _, closed = tx.rows("journal_state", journal)[0]
    last = -1 if closed is None else closed
    if jid is not None and next_seq > last + 1:
        tx.rows("cut_frames", {"jid": jid, "last": last})
    return closed is not None


def cut_back(tx: Transaction, ns: str, id: str) -> bool:
    """Delete the values that came after the job's checkpoint; False when it has none.

    The next attempt gives them again, under the same seqs. So a reader sees each once.
    """
    if not drop_unfinished(tx, ns, id):
        return False
    for (body,) in tx.rows("checkpoint_mark", {"ns": ns, "id": id + CHECKPOINT_SUFFIX}):
        try:
            meta = wire.Frame.from_bytes(body).meta or {}
        except UnpackError:
            meta = {}
        if not {"first", "last"} <= meta.keys():  # a topic of this name; an error would stop the whole queue
            return False
        params = {"since": meta["first"], "last": meta["last"]}
        for jid, next_seq in tx.rows("journal_end", {"ns": ns, "id": id}):
            if next_seq > meta["last"]:
                tx.rows("cut_frames", {**params, "jid": jid})
                tx.rows("cut_journal", {**params, "jid": jid})
        return True
    return False
