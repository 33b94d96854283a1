"""Rules for journals: sequence numbers (seqs), final frames, attempts, claims, trimming, and reading."""

from __future__ import annotations

from lakeshore import wire
from lakeshore.conformance.case import LONG_WAIT, TINY_LEASE, Case, holds, lapse, raises, same, together
from lakeshore.errors import ClaimLost, WaitTimeout
from lakeshore.planes.base import capabilities


def _append(case: Case, *frames: bytes, journal: str | None = None) -> None:
    for frame in frames:
        case.plane.journal_append(journal or case.id(), None, frame)


def _frames(case: Case, journal: str, since: int = -1) -> list[tuple[int, bytes]]:
    """Return the frames that exist, without waiting for more."""
    found = []
    try:
        for pair in case.plane.journal_read(journal, since=since, timeout=0):
            found.append(pair)  # noqa: PERF402 - frames read before the timeout must be kept
    except WaitTimeout:
        pass  # no more frames now
    return found


def frames_come_back_in_order(case: Case) -> None:
    """Any number of frames is returned unchanged, in order and with seqs, starting after any cursor."""
    bodies = [b"", b"\0", b"x" * 5000, *(b"%d" % i for i in range(1500))]
    same(case.plane.journal_extend(case.topic, bodies), len(bodies) - 1, "last seq")
    same(case.plane.journal_extend(case.topic, []), -1, "extend with no frames")
    want = list(enumerate(bodies))
    same(_frames(case, case.topic), want, "all frames")
    for since in (0, 511, 1000, len(bodies) - 1, len(bodies) + 5):
        same(_frames(case, case.topic, since), want[since + 1 :], f"frames after {since}")


def an_explicit_seq_is_idempotent(case: Case) -> None:
    """Appending at an existing seq changes nothing, even with `final`. A seq of None takes the next one."""
    append = case.plane.journal_append
    same([append(case.topic, seq, b"%d" % seq) for seq in (0, 1, 5)], [0, 1, 5], "seqs")
    same(append(case.topic, 1, b"other"), 1, "a repeat")
    same(append(case.topic, 1, b"other", final=True), 1, "a final repeat")
    same(append(case.topic, None, b"6"), 6, "the next")
    same(_frames(case, case.topic), [(0, b"0"), (1, b"1"), (5, b"5"), (6, b"6")], "frames")


def malformed_frames_are_refused(case: Case) -> None:
    """An invalid seq, or a frame that is not bytes, raises `ValueError` and writes nothing."""
    append = case.plane.journal_append
    for seq in (-1, "0", 1.0, True):
        raises(ValueError, f"seq {seq!r}", append, case.topic, seq, b"")
    raises(ValueError, "a str as the frame", append, case.topic, None, "text")
    raises(ValueError, "None as a frame", case.plane.journal_extend, case.topic, [b"a", None])
    raises(ValueError, "keep_last -1", case.plane.journal_trim, case.topic, keep_last=-1)
    same(_frames(case, case.topic), [], "frames")


def concurrent_appends_get_different_seqs(case: Case) -> None:
    """Concurrent appends with seq=None each get a different seq, and no frame is lost."""

    def write(name: int) -> list[int]:
        return [case.plane.journal_append(case.topic, None, b"%d-%d" % (name, i)) for i in range(25)]

    seqs = [seq for some in together(4, write) for seq in some]
    same(sorted(seqs), list(range(100)), "seqs")
    same(len({body for _, body in _frames(case, case.topic)}), 100, "frames")


def a_final_frame_ends_the_read(case: Case) -> None:
    """From any cursor, a read stops at the first final frame and returns no later frame."""
    append = case.plane.journal_append
    append(case.topic, None, b"0")
    append(case.topic, None, b"1", final=True)
    append(case.topic, None, b"2")
    append(case.topic, None, b"3", final=True)
    same(case.read(case.topic), [(0, b"0"), (1, b"1")], "frames")
    same(case.read(case.topic, since=0), [(1, b"1")], "frames after 0")
    same(case.read(case.topic, since=1), [], "frames after the final one")
    same(case.read(case.topic, since=3), [], "frames after the second final one")


def a_trimmed_final_frame_still_ends_the_read(case: Case) -> None:
    """A read does not wait if the journal's final frame was trimmed."""
    case.plane.journal_append(case.topic, None, b"0")
    case.plane.journal_append(case.topic, None, b"1", final=True)
    same(case.plane.journal_trim(case.topic), 2, "trimmed")
    same(case.read(case.topic), [], "read from the start")
    same(case.read(case.topic, since=0), [], "read from a cursor")


def a_terminal_row_ends_the_read(case: Case) -> None:
    """Without a final frame, a read stops after the last frame once the job has finished."""
    claimed = case.claimed()
    case.plane.journal_extend(claimed.id, [b"%d" % i for i in range(700)])
    _append(case, b"log", journal=f"{claimed.id}.log")
    raises(WaitTimeout, "a read while the job is running", case.read, timeout=0)
    case.plane.ack(claimed.id, "w")
    same(len(case.read()), 700, "frames")
    same(case.read(since=698), [(699, b"699")], "the last frame")
    same(case.read(f"{claimed.id}.log"), [(0, b"log")], "the log")
    same(case.read(f"{claimed.id}.progress"), [], "an empty sibling")
    case.submit("b")
    case.plane.cancel(case.id("b"))
    same(case.read(case.id("b")), [], "an empty journal of a cancelled job")


def an_ending_appends_its_frame(case: Case) -> None:
    """`frame=` appends the final frame in the completion's commit. Rejected or repeated calls add none."""
    claimed = case.claimed()
    _append(case, b"0")
    raises(ClaimLost, "ack by another worker", case.plane.ack, claimed.id, "w2", frame=b"end")
    case.plane.ack(claimed.id, "w", frame=b"end", fence=claimed.fence)
    case.plane.ack(claimed.id, "w", frame=b"end", fence=claimed.fence)
    same(case.read(), [(0, b"0"), (1, b"end")], "frames")
    failed = case.claimed("b")
    case.plane.nack(failed.id, "w", error="E", retry=False, frame=b"err")
    same(case.read(failed.id), [(0, b"err")], "frames of a failed job")
    raises(ValueError, "a frame of a retry", case.plane.nack, failed.id, "w", error="E", frame=b"f")


def an_append_may_be_guarded(case: Case) -> None:
    """An append with a worker or fence requires that claim. A store accepts other appends in any state."""
    append, id = case.plane.journal_append, case.id()
    raises(ClaimLost, "append to an unknown job", append, id, None, b"f", worker_id="w")
    case.submit()
    raises(ClaimLost, "append to a queued job", append, id, None, b"f", worker_id="w")
    claimed = case.claim(lease=TINY_LEASE)
    same(append(id, None, b"0", worker_id="w", fence=claimed.fence), 0, "the worker's append")
    same(append(f"{id}.log", None, b"0", worker_id="w", fence=claimed.fence), 0, "an append to the log")
    raises(ClaimLost, "append by another worker", append, id, None, b"f", worker_id="w2")
    raises(ClaimLost, "append with the wrong fence", append, id, None, b"f", fence=claimed.fence + 1)
    raises(ClaimLost, "log append with the wrong fence", append, f"{id}.log", None, b"f", fence=9)
    raises(ClaimLost, "extend with the wrong fence", case.plane.journal_extend, id, [b"f"], fence=9)
    lapse()
    same(append(id, None, b"1", fence=claimed.fence), 1, "append after the lease expired, before a new claim")
    case.plane.ack(id, "w")
    raises(ClaimLost, "append to a finished job", append, id, None, b"f", worker_id="w", fence=claimed.fence)
    try:
        seq = append(id, None, b"2")
    except ClaimLost:  # a control plane requires the job's claim
        return
    same(seq, 2, "an unguarded append")


def attempts_never_mix(case: Case) -> None:
    """Claiming a job again appends a BEGIN frame in the same commit. A read from the start begins there."""
    claimed = case.claimed()
    _append(case, b"old")
    _append(case, b"old log", journal=f"{claimed.id}.log")
    live = case.plane.journal_read(claimed.id, timeout=LONG_WAIT)
    same(next(live), (0, b"old"), "a live reader's first frame")
    case.plane.nack(claimed.id, "w", error="E")
    again = case.claim()
    begin = wire.attempt_frame(1, 2)
    _append(case, b"new")
    same(_frames(case, claimed.id), [(1, begin), (2, b"new")], "a read from the start")
    same(_frames(case, claimed.id, 0), [(1, begin), (2, b"new")], "a read from a cursor")
    same(_frames(case, f"{claimed.id}.log"), [(1, begin)], "the log")
    same([next(live), next(live)], [(1, begin), (2, b"new")], "the live reader's next frames")
    same(_frames(case, f"{claimed.id}.progress"), [], "an empty sibling gets no BEGIN")
    case.plane.ack(again.id, "w", frame=b"end")
    same(case.read(), [(1, begin), (2, b"new"), (3, b"end")], "frames of the finished job")


def every_way_back_opens_an_attempt(case: Case) -> None:
    """After an expired lease, a release or a requeue, a read from the start also skips earlier attempts."""
    plane = case.plane
    case.claimed(lease=TINY_LEASE)
    _append(case, b"0")
    lapse()
    second = case.claim()
    same(_frames(case, case.id()), [(1, wire.attempt_frame(1, 2))], "after an expired lease")
    plane.release(second.id, "w")
    third = case.claim()
    same(_frames(case, case.id()), [(2, wire.attempt_frame(2, 2))], "after a release")
    plane.nack(third.id, "w", error="E", retry=False, frame=b"err")
    same(case.read(), [(2, wire.attempt_frame(2, 2)), (3, b"err")], "after a failure")
    plane.requeue(third.id)
    same(_frames(case, case.id()), [], "a read from the start after a requeue")
    case.claim()
    same(_frames(case, case.id()), [(4, wire.attempt_frame(4, 1))], "after a requeue and a claim")


def a_retry_undoes_final(case: Case) -> None:
    """The final frame of an attempt that is retried, released or lost does not finish the journal."""
    for way in ("nack", "release", "lapse"):
        claimed = case.claimed(way, lease=TINY_LEASE if way == "lapse" else 30.0)
        case.plane.journal_append(claimed.id, None, b"err", final=True)
        same(case.read(claimed.id), [(0, b"err")], "the attempt's final frame")
        if way == "nack":
            case.plane.nack(claimed.id, "w", error="E")
        elif way == "release":
            case.plane.release(claimed.id, "w")
        else:
            lapse()
        case.claim()
        raises(WaitTimeout, f"a read after {way}", case.read, claimed.id, timeout=0)
        case.plane.journal_append(claimed.id, 0, b"err", final=True)
        raises(WaitTimeout, f"a late repeat after {way}", case.read, claimed.id, timeout=0)
        case.plane.cancel(claimed.id)


def seqs_never_restart(case: Case) -> None:
    """Seqs keep increasing after a trim, retry or requeue. An append at a trimmed seq changes nothing."""
    claimed = case.claimed()
    _append(case, b"0", b"1", b"2")
    same(case.plane.journal_trim(claimed.id), 3, "trimmed")
    same(case.plane.journal_append(claimed.id, 1, b"again"), 1, "an append at a trimmed seq")
    same(_frames(case, claimed.id), [], "frames")
    same(case.plane.journal_append(claimed.id, None, b"3"), 3, "the next seq")
    case.plane.nack(claimed.id, "w", error="E", retry=False)
    case.plane.requeue(claimed.id)
    case.claim()
    same(case.plane.journal_append(claimed.id, None, b"5"), 5, "the next seq after requeue and BEGIN")


def trim_keeps_the_last(case: Case) -> None:
    """Trim deletes all but the last `keep_last` frames, and returns the number deleted."""
    trim = case.plane.journal_trim
    same(trim(case.topic), 0, "trim of an empty journal")
    case.plane.journal_extend(case.topic, [b"%d" % i for i in range(10)])
    same(trim(case.topic, keep_last=20), 0, "trim that keeps more frames than exist")
    same(trim(case.topic, keep_last=4), 6, "dropped")
    want = [(i, b"%d" % i) for i in range(6, 10)]
    same(_frames(case, case.topic), want, "from the start")
    same(_frames(case, case.topic, 2), want, "from a cursor before the remaining frames")
    same(trim(case.topic, keep_last=4), 0, "a repeated trim")
    same(trim(case.topic), 4, "trim of all frames")


def readers_do_not_disturb_each_other(case: Case) -> None:
    """Each reader has its own cursor. A reader that reconnects gets every later frame once."""
    _append(case, b"0", b"1", b"2", journal=case.topic)
    one = case.plane.journal_read(case.topic, timeout=LONG_WAIT)
    two = case.plane.journal_read(case.topic, timeout=LONG_WAIT)
    same([next(one), next(two), next(one)], [(0, b"0"), (0, b"0"), (1, b"1")], "two readers")
    _append(case, b"3", journal=case.topic)
    same([next(one), next(one)], [(2, b"2"), (3, b"3")], "the first reader's next frames")
    same(_frames(case, case.topic, 1), [(2, b"2"), (3, b"3")], "a reader that reconnects")
    one.close()  # type: ignore[attr-defined]
    same(next(two), (1, b"1"), "the second reader's next frame")


def a_topic_waits_for_its_first_frame(case: Case) -> None:
    """A journal id without a job or frames is treated as a topic, so a read waits."""
    error = raises(WaitTimeout, "a read", case.read, case.topic, timeout=0.05)
    holds(isinstance(error, TimeoutError), "WaitTimeout is not a TimeoutError")


def newest_returns_what_has_changed(case: Case) -> None:
    """`newest` returns changed rows (with the envelope the first time) and the frames after the cursors."""
    newest, envelope = capabilities(case.plane).newest, b"e" * 2000
    nobody = case.id("nobody")
    case.submit(envelope=envelope)
    case.submit("b")
    _append(case, b"0", b"1", journal=case.topic)
    rows, journals, is_all = newest(
        dict.fromkeys((case.id(), case.id("b"), nobody)), {case.topic: -1, case.id(): -1}, most=8
    )
    same((journals, is_all), ({case.topic: [(0, b"0"), (1, b"1")]}, True), "journals")
    row = rows[case.id()][1]
    same(row and (row["state"], row["envelope"]), ("queued", envelope), "row")
    same(rows[nobody][1], None, "no row")
    versions = {id: version for id, (version, _) in rows.items()}
    same(newest(versions, {case.topic: 1}, most=8), ({}, {}, True), "nothing new")
    case.plane.ack(case.claim().id, "w", result=b"r", frame=b"end")
    rows, journals, _ = newest(versions, {case.topic: 1, case.id(): -1}, most=8)
    same(journals, {case.id(): [(0, b"end")]}, "the journal of the finished job")
    same(
        [(id, row and row["result"]) for id, (_, row) in rows.items()],
        [(case.id(), b"r")],
        "the row of the finished job",
    )
    raises(ValueError, "most 1", newest, {}, {}, most=1)


def newest_leaves_frames_out(case: Case) -> None:
    """`newest` returns at most `most` frames of a journal, in order. The latest ones have no gaps."""
    many, few = f"many {case.id()}", f"few {case.id()}"
    frames = [(n, b"%d" % n) for n in range(1000)]
    case.plane.journal_extend(many, [data for _, data in frames])
    case.plane.journal_extend(few, [b"0", b"x" * 5000, b"2"])
    for most in (2, 7, 64):
        found = capabilities(case.plane).newest({}, {many: -1, few: 0}, most=most).journals
        same(len(found[many]), most, "frames")
        same(found[many][-(most // 2) :], frames[-(most // 2) :], "the newest")
        holds(found[many] == sorted(set(found[many]) & set(frames)), "the frames are wrong or out of order")
        same(found[few], [(2, b"2")], "small frames beyond the cursor")


def newest_begins_with_the_attempt(case: Case) -> None:
    """`newest` never returns frames from an earlier attempt, regardless of the cursor."""
    claimed = case.claimed()
    _append(case, b"0", b"1", b"2")
    case.plane.nack(claimed.id, "w", error="E", retry=False)
    case.plane.requeue(claimed.id)
    case.claim()
    _append(case, b"3", b"4")
    for since in (-1, 0):
        frames = capabilities(case.plane).newest({}, {claimed.id: since}, most=8).journals[claimed.id]
        same([data for _, data in frames if len(data) == 1], [b"3", b"4"], f"frames after {since}")
