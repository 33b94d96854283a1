"""The store's methods for journals and checkpoints."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any, Final

from lakeshore import wire
from lakeshore.base.caching import remember
from lakeshore.errors import UnpackError
from lakeshore.planes import notifier
from lakeshore.planes.content.store import Use
from lakeshore.planes.contract import (
    CHECKPOINT_SUFFIX,
    LOG_SUFFIX,
    SEQ_LIMIT,
    VARIABLES_SUFFIX,
    invocation_of,
)
from lakeshore.planes.store.changes import span
from lakeshore.planes.store.content import StoreWithContent
from lakeshore.planes.store.engine import RESERVED, Row, Transaction

_READ_BYTES = 8 * 1024 * 1024
"""The maximum size of one read from a journal, so that a long journal needs little memory."""
SYNC_EVERY: Final = 1.0
"""The minimum seconds between checkpoints of a job that are synced to disk to survive a power failure."""
_synced_at: dict[tuple[str, str], float] = {}


class JournalStore(StoreWithContent):
    """The part of a store that reads and writes journals."""

    def is_own(self, source: str, *, is_result: bool = False) -> bool:
        """Return whether no server wrote to a journal or a result. See `BasePlane.is_own`."""
        params = {"ns": self._ns, "id": source, "stem": invocation_of(source), "notes": RESERVED}
        statement = "is_own_result" if is_result else "is_own_journal"
        return self.trusted and bool(self._read(lambda tx: tx.rows(statement, params)))

    def _journal_append(
        self,
        journal: str,
        seq: int | None,
        frame: bytes,
        final: bool,
        worker_id: str | None,
        fence: int | None,
    ) -> int:
        guard = self._writer_guard(journal, worker_id, fence)

        def work(tx: Transaction) -> int:
            if guard is not None:
                self._check_claim(tx, guard)
            if seq is None:
                return self._append(tx, journal, [frame], final=final)
            return self._append_at(tx, journal, seq, frame, final=final)

        return self._write(work, durable=False)

    def _journal_extend(
        self, journal: str, frames: list[bytes], worker_id: str | None, fence: int | None
    ) -> int:
        guard = self._writer_guard(journal, worker_id, fence)

        def work(tx: Transaction) -> int:
            if guard is not None:
                self._check_claim(tx, guard)
            return self._append(tx, journal, frames)

        return self._write(work, durable=False)

    def _writer_guard(self, journal: str, worker_id: str | None, fence: int | None) -> dict[str, Any] | None:
        """Return the parameters of the claim that a writer must hold, or None if anyone may write."""
        if worker_id is None and fence is None:
            return None
        claim = self._claim_params(invocation_of(journal), worker_id or "-", fence)
        return {**claim, "any_worker": worker_id is None, "ends": journal.endswith(VARIABLES_SUFFIX)}

    def _append(self, tx: Transaction, journal: str, frames: list[bytes], *, final: bool = False) -> int:
        """Append frames at the next seqs. `final` closes the journal after the last one, if it is open."""
        n = len(frames)
        params = {"ns": self._ns, "id": journal, "n": n, "now": self._now()}
        journals = tx.rows("journal_end", params)
        if journals:
            jid, first = journals[0].jid, journals[0].next_seq
            tx.rows("reach_seq", {"jid": jid, "seq": first + n - 1, "now": params["now"]})
        else:
            jid, first = self._open_journal(tx, params), 0
        if n == 1:
            tx.rows("put_frame", {"jid": jid, "seq": first, "body": frames[0]})
        else:
            tx.run_many(
                "put_frame", ({"jid": jid, "seq": first + i, "body": body} for i, body in enumerate(frames))
            )
        if final:
            tx.rows("close_journal", {"jid": jid, "seq": first + n - 1})
        tx.notify(self._journal_topic(journal))
        return int(first + n - 1)

    def _open_journal(self, tx: Transaction, params: dict[str, Any]) -> int | None:
        return tx.insert("open_journal", {**params, "stem": invocation_of(params["id"])})

    def _append_at(self, tx: Transaction, journal: str, seq: int, body: bytes, *, final: bool) -> int:
        """Append a frame at `seq`. If that seq exists or was trimmed, do nothing, even with `final`."""
        params = {"ns": self._ns, "id": journal, "n": 0, "now": self._now()}
        journals = tx.rows("journal", params)
        if journals:
            jid, trimmed_to = journals[0].jid, journals[0].trimmed_to
        else:
            jid, trimmed_to = self._open_journal(tx, params), 0
        if seq < trimmed_to or not tx.update("put_frame_at", {"jid": jid, "seq": seq, "body": body}):
            return seq
        tx.rows("reach_seq", {"jid": jid, "seq": seq, "now": params["now"]})
        if final:
            tx.rows("close_journal", {"jid": jid, "seq": seq})
        tx.notify(self._journal_topic(journal))
        return seq

    def _store_checkpoint(
        self, inv_id: str, worker_id: str, fence: int | None, frame: bytes | None, pieces: int
    ) -> None:
        claim = {**self._claim_params(inv_id, worker_id, fence), "any_worker": False}

        def work(tx: Transaction) -> None:
            self._check_claim(tx, claim)
            if frame is None and pieces:
                drop_unfinished(tx, self._ns, inv_id)
            elif frame is None:
                drop_checkpoint(tx, self._ns, inv_id)
                for journal in tx.rows("journal_end", claim):
                    self._begin_attempt(tx, journal, tx.rows("holder", claim)[0].attempt)
                tx.notify(self._journal_topic(inv_id))
            elif not self._repeats_checkpoint(tx, inv_id, frame, pieces):
                mark = checkpoint_mark(tx, self._ns, inv_id)
                last = self._append(tx, inv_id + CHECKPOINT_SUFFIX, [frame, mark])
                keep_checkpoint(tx, self._ns, inv_id, pieces, last)

        self._write(work, durable=frame is not None and is_sync_due(self._ns, inv_id))

    def _cut_log(self, inv_id: str, worker_id: str, fence: int | None, after: int, before: int) -> None:
        claim = {**self._claim_params(inv_id, worker_id, fence), "any_worker": False}

        def work(tx: Transaction) -> None:
            self._check_claim(tx, claim)
            for log in tx.rows("journal_end", {"ns": self._ns, "id": inv_id + LOG_SUFFIX}):
                # The last frame stays, because a reader waits until it has reached that one.
                tx.rows(
                    "cut_frames_between",
                    {"jid": log.jid, "since": after, "seq": min(before, log.next_seq - 1)},
                )

        self._write(work, durable=False)

    def _begin_attempt(self, tx: Transaction, journal: Row, attempt: int, **more: bool) -> None:
        """Append the frame that starts a new attempt to a journal, given its `jid` and `next_seq`."""
        tx.rows("begin_attempt", {"jid": journal.jid})
        body = wire.attempt_frame(journal.next_seq, attempt, **more)
        tx.rows("put_frame", {"jid": journal.jid, "seq": journal.next_seq, "body": body})

    def _repeats_checkpoint(self, tx: Transaction, id: str, frame: bytes, pieces: int) -> bool:
        """Return whether this call is a retry of the latest checkpoint. Only servers receive retries."""
        return False

    def _journal_read(
        self, journal: str, since: int, timeout: float | None, poll: float | None
    ) -> Iterator[tuple[int, bytes]]:
        return notifier.follow(
            lambda cursor: self._read(lambda tx: self._batch(tx, journal, cursor, _READ_BYTES)),
            lambda: self._notifier.subscribe(self._journal_topic(journal)),
            since=since,
            timeout=timeout,
            poll=poll,
            journal=journal,
        )

    def _batch(
        self, tx: Transaction, journal: str, cursor: int, max_bytes: int
    ) -> tuple[list[tuple[int, bytes]], bool]:
        """Return the next frames, and whether the journal is finished after them.

        One statement reads the job's state and the journal's length together, and later frames are left for
        the next call. A finished job is therefore read to its last frame, without frames of a later attempt.
        """
        params = {"ns": self._ns, "id": journal, "stem": invocation_of(journal)}
        jid, since, last, ended = span(cursor, tx.rows("journal_state", params)[0])
        if since >= last:
            return [], ended
        frames, is_complete = tx.frames({"jid": jid, "since": since, "last": last}, max_bytes)
        return frames, ended and is_complete

    def _journal_trim(self, journal: str, keep_last: int) -> int:
        params = {"ns": self._ns, "id": journal, "keep": min(keep_last, SEQ_LIMIT)}

        def work(tx: Transaction) -> int:
            bounds = tx.rows("trim_bound", params)
            if not bounds:
                return 0
            jid, bound = bounds[0].jid, bounds[0].bound
            tx.rows("trim", {"jid": jid, "seq": bound})
            tx.rows("trimmed", {"jid": jid, "seq": bound})
            return int(bounds[0].n_dropped)

        n_dropped = self._write(work, durable=False)
        use = {"ns": self._ns, "kind": "checkpoint", "owner": journal.removesuffix(CHECKPOINT_SUFFIX)}
        if not keep_last and use["owner"] != journal and self._read(lambda tx: tx.rows("used_by", use)):
            self.content_store.release(Use("checkpoint", use["owner"]))
        return n_dropped


# The latest checkpoint of a job: frames in a separate journal, and the position of the job's values. Reading
# that journal from the start returns the latest complete checkpoint. Its last frame is a marker with these
# numbers:
#
# - ``first`` and ``last``: the range of seqs in the job's main journal at the time of the checkpoint.
# - ``losses``: how many workers the job had lost by then.
# - ``reached``: the highest seq of a value that `cut_back` has deleted. A reader may have seen that value, so
#   a job that restarts from the beginning continues above this seq.
#
# Markers written by earlier releases have only ``first`` and ``last``.


def is_sync_due(ns: str, id: str) -> bool:
    """Return whether the job's next checkpoint must be synced to disk, and assume that the caller does."""
    now = time.monotonic()
    if now < _synced_at.get((ns, id), -SYNC_EVERY) + SYNC_EVERY:
        return False
    remember(_synced_at, (ns, id), now, most=1000)
    return True


def keep_checkpoint(tx: Transaction, ns: str, id: str, pieces: int, last: int) -> None:
    """Make the newest frames the job's checkpoint, and delete all older frames.

    `last` is the seq of the marker. The checkpoint is the frame before it, plus `pieces` earlier frames.
    """
    journal = {"ns": ns, "id": id + CHECKPOINT_SUFFIX}
    first = last - 1 - pieces
    tx.rows("keep_checkpoint", {**journal, "since": first, "last": last})
    jid = tx.rows("journal", journal)[0].jid
    tx.rows("trim", {"jid": jid, "seq": first})


def checkpoint_mark(tx: Transaction, ns: str, id: str) -> bytes:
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


def drop_checkpoint(tx: Transaction, ns: str, id: str) -> None:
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
