"""Rules for checkpoints: only the newest is kept, saving one needs the claim, and jobs resume from it."""

from __future__ import annotations

from lakeshore import wire
from lakeshore.conformance.case import LONG_WAIT, TINY_LEASE, Case, holds, lapse, raises, same
from lakeshore.errors import ClaimLost
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import (
    CHECKPOINT_SUFFIX,
    Claimed,
)


def _save(case: Case, claimed: Claimed, frame: bytes | None, pieces: int = 0, worker: str = "w") -> None:
    plane = capabilities(case.plane)
    plane.checkpoint(claimed.id, worker, frame=frame, pieces=pieces, fence=claimed.fence)


def _saved(case: Case, name: str = "a") -> list[bytes]:
    """Return the frames of a job's checkpoint, without the marker frame that the plane appends."""
    frames = case.read(case.id(name) + CHECKPOINT_SUFFIX, timeout=0)
    return [frame for _, frame in frames][:-1]


def _append(case: Case, claimed: Claimed, *values: int) -> list[int]:
    """Append values to a job's journal under its claim, and return their seqs."""
    return [
        case.plane.journal_append(
            claimed.id, None, b"".join(wire.value_frames(value)), worker_id="w", fence=claimed.fence
        )
        for value in values
    ]


def _values(case: Case, id: str | None = None) -> list[object]:
    frames = [wire.Frame.from_bytes(data) for _, data in case.read(id)]
    return [frame.body for frame in frames if frame.kind is wire.FrameKind.VALUE]


def the_newest_checkpoint_is_kept(case: Case) -> None:
    """Reading a job's checkpoint returns all of the newest complete checkpoint, and then stops."""
    claimed, journal = case.claimed(), case.id() + CHECKPOINT_SUFFIX
    _save(case, claimed, b"one")
    same(_saved(case), [b"one"], "the first checkpoint")
    case.plane.journal_extend(journal, [b"2a", b"2b"], worker_id="w", fence=claimed.fence)
    same(_saved(case), [b"one"], "the checkpoint while the second is being written")
    _save(case, claimed, b"2c", pieces=2)
    same(_saved(case), [b"2a", b"2b", b"2c"], "the second checkpoint")
    _save(case, claimed, b"three")
    same(_saved(case), [b"three"], "the third checkpoint")


def a_checkpoint_needs_the_claim(case: Case) -> None:
    """A worker that has lost its claim cannot save a checkpoint."""
    first = case.claimed(lease=TINY_LEASE)
    _save(case, first, b"mine")
    lapse()
    second = case.claim("w2")
    raises(ClaimLost, "a checkpoint of a lost claim", _save, case, first, b"late")
    _save(case, second, b"next", worker="w2")
    same(_saved(case), [b"next"], "checkpoint")
    raises(ClaimLost, "a checkpoint of another worker's job", _save, case, case.claimed("b"), b"x", 0, "w3")


def values_after_a_checkpoint_are_given_again(case: Case) -> None:
    """The next attempt yields the values after the checkpoint again, but a reader sees each value once."""
    first = case.claimed(lease=TINY_LEASE)
    _append(case, first, 0, 1)
    _save(case, first, b"after 1")
    seqs = _append(case, first, 2, 3)
    reader = case.plane.journal_read(case.id(), timeout=LONG_WAIT)
    live = [wire.Frame.from_bytes(next(reader)[1]).body for _ in range(4)]
    lapse()
    second = case.claim()
    same(_append(case, second, 2, 3, 4), [*seqs, seqs[-1] + 1], "the seqs of the second attempt")
    case.plane.ack(second.id, "w", fence=second.fence, frame=wire.end_frame(5))
    same(_values(case), [0, 1, 2, 3, 4], "a late reader's values")
    live += [wire.Frame.from_bytes(data).body for _, data in reader]
    same(live, [0, 1, 2, 3, 4, None], "a live reader's values, and the end")


def a_checkpoint_may_be_dropped(case: Case) -> None:
    """If a job's checkpoint is dropped, its values start again from the beginning."""
    first = case.claimed(lease=TINY_LEASE)
    _append(case, first, 0)
    _save(case, first, b"after 0")
    lapse()
    second = case.claim()
    _save(case, second, None)
    _append(case, second, 7)
    same(
        case.read(case.id() + CHECKPOINT_SUFFIX, timeout=0) if case.plane.cancel(case.id()) else None,
        [],
        "the dropped checkpoint",
    )
    same(_values(case), [7], "the values")


def a_requeue_begins_anew_or_resumes(case: Case) -> None:
    """Requeue drops the checkpoint and the earlier values. With `resume`, both are kept."""
    for name, resume in (("a", True), ("b", False)):
        claimed = case.claimed(name)
        _append(case, claimed, 0)
        _save(case, claimed, b"after 0")
        case.plane.nack(claimed.id, "w", error="E", retry=False, frame=wire.end_frame(1))
        holds(case.plane.requeue(claimed.id, resume=resume), "requeue returned False")
        again = case.claim()
        _append(case, again, 1)
        case.plane.ack(again.id, "w", frame=wire.end_frame(2))
        same(_values(case, again.id), [0, 1] if resume else [1], f"values with resume={resume}")


def the_log_goes_on_after_a_checkpoint(case: Case) -> None:
    """A job that resumes from a checkpoint keeps the log that it wrote before its worker died."""
    first = case.claimed(lease=TINY_LEASE)
    log = f"{case.id()}.log"
    case.plane.journal_append(log, None, b"one", worker_id="w", fence=first.fence)
    _save(case, first, b"saved")
    lapse()
    second = case.claim()
    case.plane.journal_append(log, None, b"two", worker_id="w", fence=second.fence)
    case.plane.ack(second.id, "w", fence=second.fence)
    same([frame for _, frame in case.read(log)], [b"one", b"two"], "the log")


def the_holder_of_a_claim_can_cut_the_log(case: Case) -> None:
    """`cut_log` deletes the frames between two numbers, which are not used again. It needs the claim."""
    claimed = case.claimed()
    log = f"{case.id()}.log"
    cut_log = capabilities(case.plane).cut_log
    case.plane.journal_extend(log, [b"0", b"1", b"2", b"3"], worker_id="w", fence=claimed.fence)
    cut_log(claimed.id, "w", after=0, before=3, fence=claimed.fence)
    raises(ClaimLost, "a cut with the wrong fence", cut_log, claimed.id, "w", after=-1, before=3, fence=9)
    case.plane.journal_append(log, None, b"4", worker_id="w", fence=claimed.fence)
    case.plane.ack(claimed.id, "w", fence=claimed.fence)
    same(case.read(log), [(0, b"0"), (3, b"3"), (4, b"4")], "the log")
