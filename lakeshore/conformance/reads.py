"""Rules for get, count, queues, invocations, workers, result and prune, and for calls that block."""

from __future__ import annotations

import time
from functools import partial

from lakeshore.conformance.case import LONG_WAIT, TINY_LEASE, Case, holds, lapse, raises, same, takes, wakes
from lakeshore.errors import InvocationCancelled, InvocationFailed, UnknownInvocation, WaitTimeout
from lakeshore.planes.contract import SIBLINGS, Claimed
from lakeshore.states import State

_ROW = frozenset(
    {"id", "ns", "queue", "state", "priority", "key", "result", "error", "worker_id", "attempt", "fence"}
    | {"losses", "parent", "submitted_at", "not_before", "lease_expires_at", "started_at", "finished_at"}
)


def get_returns_the_row(case: Case) -> None:
    """Get returns every column except the envelope, or None for an unknown id."""
    same(case.plane.get(case.id("nobody")), None, "an unknown id")
    same(case.plane.envelope(case.id("nobody")), None, "envelope of an unknown id")
    case.submit()
    missing = _ROW - case.row().keys()
    holds(not missing, f"columns missing: {sorted(missing)}")
    same((case.row()["id"], case.row()["queue"]), (case.id(), case.queue), "id and queue")


def counts_are_the_rows(case: Case) -> None:
    """Counts match the states of the rows. A job with an expired lease counts as running."""
    case.submit_each("abcdef")
    case.submit("late", delay=3600)
    one, two, three, four, _ = case.plane.claim_many(case.queue, "w", 5, lease=30)
    case.plane.ack(one.id, "w")
    case.plane.nack(two.id, "w", error="E", retry=False)
    case.plane.cancel(three.id)
    case.plane.heartbeat(four.id, "w", lease=0.0)
    lapse()
    want = {"queued": 2, "running": 2, "succeeded": 1, "failed": 1, "cancelled": 1}
    same({state: case.plane.count(case.queue, state) for state in want}, want, "count")
    same(case.plane.queues()[case.queue], want, "queues")
    holds(case.plane.claim(case.queue, "w") is not None, "claim returned None although a job is due")
    same(case.plane.count(case.queue + "-none"), 0, "count of an unknown queue")
    holds(case.queue + "-none" not in case.plane.queues(), "a queue without rows is listed")


def invocations_page_newest_first(case: Case) -> None:
    """`invocations` lists rows newest first, filtered by queue and state, in pages that follow an id."""
    case.submit_each(f"n{i}" for i in range(7))
    page = case.plane.invocations(case.queue, limit=3)
    same([row["id"] for row in page], [case.id(f"n{i}") for i in (6, 5, 4)], "first page")
    page = case.plane.invocations(case.queue, limit=3, before=page[-1]["id"])
    same([row["id"] for row in page], [case.id(f"n{i}") for i in (3, 2, 1)], "second page")
    page = case.plane.invocations(case.queue, limit=3, before=page[-1]["id"])
    same([row["id"] for row in page], [case.id("n0")], "last page")
    same(case.plane.invocations(case.queue, before=page[-1]["id"]), [], "after the last")
    case.plane.ack(case.claim().id, "w", result=b"r")
    done = case.plane.invocations(case.queue, state="succeeded")
    same([row["id"] for row in done], [case.id("n0")], "by state")
    holds("result" not in done[0] and "envelope" not in done[0], "result or envelope is listed")
    listed = [row["id"] for row in case.plane.invocations(limit=1000)]
    holds(case.id("n0") in listed, "a job is missing from the list of all queues")
    for _ in range(3):
        case.claim()
    running = [row["id"] for row in case.plane.invocations(case.queue, state="running", limit=2)]
    same(running, [case.id("n3"), case.id("n2")], "running, newest submitted first")
    running = [row["id"] for row in case.plane.invocations(case.queue, state="running", before=running[-1])]
    same(running, [case.id("n1")], "running, second page")
    raises(ValueError, "limit -1", case.plane.invocations, case.queue, limit=-1)
    raises(ValueError, "an unknown state", case.plane.invocations, case.queue, state="done")


def workers_are_who_asked(case: Case) -> None:
    """A claim registers its worker, even if there is no job to claim."""
    same(case.plane.claim(case.queue, "idle"), None, "claim")
    case.claimed()
    seen = {worker["worker_id"]: worker for worker in case.plane.workers(case.queue)}
    same(sorted(seen), ["idle", "w"], "workers")
    same((seen["idle"]["running"], seen["w"]["running"]), (0, 1), "running")
    columns = {"worker_id", "queue", "host", "pid", "version", "seen_at", "running"}
    same(set(seen["w"]), columns, "columns")
    holds(abs(seen["w"]["seen_at"] - time.time()) < 60, "seen_at is not the time of the claim")
    same(case.plane.workers(case.queue + "-none"), [], "workers of an unknown queue")


def result_says_how_it_ended(case: Case) -> None:
    """Result returns the value given to ack, and raises for failed, cancelled, unknown or unfinished jobs."""
    result = case.plane.result
    raises(UnknownInvocation, "an unknown id", result, case.id("nobody"), timeout=0)
    case.submit()
    raises(WaitTimeout, "a queued job", result, case.id(), timeout=0)
    raises(TimeoutError, "a queued job, waiting", result, case.id(), timeout=0.05, poll=0.01)
    claimed = case.claim()
    case.plane.nack(claimed.id, "w", error={"type": "E", "message": "m", "traceback": "tb"}, retry=False)
    failed = raises(InvocationFailed, "a failed job", result, case.id(), timeout=0)
    same((failed.type, failed.message, failed.traceback), ("E", "m", "tb"), "the error")
    case.submit("b")
    case.plane.cancel(case.id("b"))
    raises(InvocationCancelled, "a cancelled job", result, case.id("b"), timeout=0)
    raises(ValueError, "timeout -1", result, case.id(), timeout=-1)
    raises(ValueError, "poll -1", result, case.id(), poll=-1)


def prune_deletes_what_ended_long_ago(case: Case) -> None:
    """Prune deletes finished jobs, with their journals and keys, by age and state. Unfinished jobs stay."""
    for name in "abcd":
        case.submit(name, b"x" * 2000, key=name)
    one, two = case.plane.claim_many(case.queue, "w", 2)
    for journal in (one.id, *(one.id + suffix for suffix in SIBLINGS)):
        case.plane.journal_append(journal, None, b"f")
    case.plane.ack(one.id, "w", result=b"y" * 2000)
    case.plane.nack(two.id, "w", error="E", retry=False)
    case.claim(lease=TINY_LEASE)
    same(case.plane.prune(older_than=3600), 0, "prune of jobs older than an hour")
    raises(ValueError, "prune of running rows", case.plane.prune, older_than=0, states=["running"])
    raises(ValueError, "prune with a negative age", case.plane.prune, older_than=-1)
    case.plane.prune(older_than=0, limit=0)
    same(case.state("a"), "succeeded", "state after a prune with limit=0")
    case.plane.prune(older_than=0, states=["succeeded"])
    same((case.plane.get(one.id), case.state("b")), (None, "failed"), "after a prune of succeeded")
    left = raises(WaitTimeout, "the pruned job's journal", case.read, one.id, timeout=0)
    holds(one.id in str(left), "the message does not name the journal")
    same(case.submit("again", key="a"), case.id("again"), "a submit with the pruned job's key")
    same(case.plane.submit(case.queue, b"new", id=one.id), one.id, "a submit with the pruned job's id")
    same(case.plane.envelope(one.id), b"new", "the new job's envelope")
    holds(case.plane.prune(older_than=0) >= 1, "the remaining finished job was not pruned")
    same((case.plane.get(two.id), case.state("c"), case.state("d")), (None, "running", "queued"), "the rest")


def prune_returns_the_rows(case: Case) -> None:
    """Prune returns the number of deleted jobs, which is at most its limit."""
    case.plane.prune(older_than=0)
    for i in range(5):
        case.plane.ack(case.claimed(f"n{i}").id, "w")
    same(case.plane.prune(older_than=0, limit=2), 2, "with a limit")
    same(case.plane.prune(older_than=0), 3, "without a limit")
    same(case.plane.count(case.queue, State.SUCCEEDED), 0, "rows")


def prune_deletes_silent_topics(case: Case) -> None:
    """Prune deletes a topic whose last frame is old, but never the journal of an unfinished job."""
    topic = f"topic {case.id()}"
    case.claimed()
    case.plane.journal_append(topic, None, b"f")
    case.plane.journal_append(case.id(), None, b"f")
    case.plane.prune(older_than=3600)
    same(next(case.plane.journal_read(topic, timeout=0)), (0, b"f"), "the topic")
    case.plane.prune(older_than=0)
    raises(WaitTimeout, "the pruned topic", case.read, topic, timeout=0)
    same(next(case.plane.journal_read(case.id(), timeout=0)), (0, b"f"), "the job's journal")


def _waiting_claim(case: Case) -> Claimed | None:
    return case.plane.claim(case.queue, "w", wait=LONG_WAIT)


def claim_wakes_for_a_submit(case: Case) -> None:
    """A blocked claim returns a job when it is submitted."""
    taken = wakes(lambda: _waiting_claim(case), case.submit, what="claim")
    same(taken and taken.id, case.id(), "claimed")


def claim_wakes_for_a_job_given_back(case: Case) -> None:
    """A blocked claim returns a job when it is nacked, released or requeued."""
    plane = case.plane
    case.claimed()
    for what, give_back in (
        ("claim after nack", lambda: plane.nack(case.id(), "w", error="E")),
        ("claim after release", lambda: plane.release(case.id(), "w")),
    ):
        taken = wakes(lambda: _waiting_claim(case), give_back, what=what)
        same(taken and taken.id, case.id(), what)
    plane.cancel(case.id())
    taken = wakes(lambda: _waiting_claim(case), lambda: plane.requeue(case.id()), what="claim after requeue")
    same(taken and taken.id, case.id(), "claim after requeue")


def claim_wakes_when_a_delay_is_over(case: Case) -> None:
    """A blocked claim returns when a delayed job becomes due, and when a lease expires."""

    def delayed() -> Claimed | None:
        case.submit(delay=0.3)
        return _waiting_claim(case)

    def expiring() -> Claimed | None:
        case.plane.heartbeat(case.id(), "w", lease=0.3)
        return _waiting_claim(case)

    for what, claim in (("claim of a delayed job", delayed), ("claim of an expiring lease", expiring)):
        taken = takes(0.3, claim, what)
        same(taken and taken.id, case.id(), what)


def claim_waits_no_longer_than_asked(case: Case) -> None:
    """If no job is due, a claim returns None after `wait` seconds, or immediately if `wait` is 0."""
    for wait in (0.0, 0.3):
        same(takes(wait, partial(case.plane.claim, case.queue, "w", wait=wait), "claim"), None, "claim")


def one_submit_wakes_one_claim(case: Case) -> None:
    """A submitted job goes to one blocked claim. A second claim gets nothing."""
    taken = wakes(
        lambda: [_waiting_claim(case), case.plane.claim(case.queue, "w2", wait=0.3)],
        case.submit,
        what="claim",
    )
    same([claimed and claimed.id for claimed in taken], [case.id(), None], "claims")


def result_wakes_for_an_ending(case: Case) -> None:
    """A blocked call to result returns when the job is acked, and raises when it is cancelled."""
    case.claimed()
    answer = wakes(
        lambda: case.plane.result(case.id(), timeout=LONG_WAIT),
        lambda: case.plane.ack(case.id(), "w", result=b"r"),
        what="result",
    )
    same(answer, b"r", "result")
    case.claimed("b")
    wakes(
        lambda: raises(Exception, "result", case.plane.result, case.id("b"), timeout=LONG_WAIT),
        lambda: case.plane.cancel(case.id("b")),
        what="result of a cancelled job",
    )


def journal_read_wakes_for_a_frame(case: Case) -> None:
    """A blocked reader gets a frame when it is appended, and stops when the job finishes."""
    case.claimed()
    reader = case.plane.journal_read(case.id(), timeout=LONG_WAIT)
    frame = wakes(
        lambda: next(reader),
        lambda: case.plane.journal_append(case.id(), None, b"f"),
        what="journal_read",
    )
    same(frame, (0, b"f"), "frame")
    rest = wakes(lambda: list(reader), lambda: case.plane.ack(case.id(), "w"), what="the end of a journal")
    same(rest, [], "rest")
    case.claimed("b")
    for sibling in SIBLINGS:
        case.plane.journal_append(case.id("b") + sibling, None, b"f")
    rest = wakes(
        lambda: case.read(case.id("b") + ".log"),
        lambda: case.plane.cancel(case.id("b")),
        what="the end of a sibling journal",
    )
    same(rest, [(0, b"f")], "the sibling's frames")


def journal_read_times_out_on_silence(case: Case) -> None:
    """A reader raises after `timeout` seconds without a frame. Each frame restarts the timeout."""
    raises(WaitTimeout, "a read of an empty topic", case.read, case.topic, timeout=0)
    case.plane.journal_append(case.topic, None, b"0")
    reader = case.plane.journal_read(case.topic, timeout=1.0)
    same(next(reader), (0, b"0"), "first frame")
    case.plane.journal_append(case.topic, None, b"1")
    time.sleep(1.05)
    same(next(reader), (1, b"1"), "a frame that arrived while the reader was busy")
    takes(1.0, lambda: raises(TimeoutError, "a read without a new frame", next, reader), "the timeout")
    raises(ValueError, "timeout -1", case.plane.journal_read, case.topic, timeout=-1)
    raises(ValueError, "poll -1", case.plane.journal_read, case.topic, poll=-1)
    raises(ValueError, "since -2", case.plane.journal_read, case.topic, since=-2)
