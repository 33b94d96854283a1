"""Rules for completing a job with ack, nack or release: guards, retried calls, and claiming the next job."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any

from lakeshore.conformance.case import LONG_WAIT, TINY_LEASE, Case, holds, lapse, raises, same, takes
from lakeshore.errors import ClaimLost
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import (
    Claimed,
    ClaimSpec,
    Ending,
    Submission,
)

_End = Callable[..., Any]


def _endings(case: Case) -> dict[str, tuple[_End, str]]:
    """Return each kind of completion as a function of ``(id, worker, fence=...)``, with its final state."""
    plane = case.plane
    return {
        "ack": (partial(plane.ack, result=b"r"), "succeeded"),
        "nack(retry=True)": (partial(plane.nack, error="E: m"), "queued"),
        "nack(retry=False)": (partial(plane.nack, error="E: m", retry=False), "failed"),
        "release": (plane.release, "queued"),
    }


def an_ack_succeeds(case: Case) -> None:
    """Ack marks a running job as succeeded, and stores its result unchanged, whatever its size."""
    for size in (None, 0, 1, 1025, 3_000_000):
        claimed = case.claimed(f"n{size}")
        body = None if size is None else b"x" * size
        same(case.plane.ack(claimed.id, "w", result=body), None, "ack")
        row = case.row(f"n{size}")
        same((row["state"], row["result"]), ("succeeded", body), f"row of {size} bytes")
        same(case.plane.result(claimed.id, timeout=0), body or b"", f"result of {size} bytes")
        holds(
            row["finished_at"] is not None and row["lease_expires_at"] is None,
            "expected finished_at to be set and lease_expires_at to be None",
        )


def a_nack_queues_again(case: Case) -> None:
    """Nack puts a job back at its old position in the queue, records its error, and applies its delay."""
    case.submit_each("ab")
    case.plane.nack(case.claim().id, "w", error="E: m")
    row = case.row()
    same((row["state"], row["error"], row["attempt"]), ("queued", "E: m", 1), "row")
    same((row["worker_id"], row["finished_at"]), (None, None), "worker and finished_at")
    again = case.claim()
    same((again.id, again.attempt, again.fence), (case.id(), 2, 2), "second claim")
    case.plane.nack(again.id, "w", error="E: m", delay=3600)
    same(case.claim().id, case.id("b"), "claim while the other job is delayed")
    same(case.plane.claim(case.queue, "w"), None, "claim when no other job is due")

    def retry() -> Claimed:
        case.plane.nack(case.id("b"), "w", error="E: m", delay=0.2)
        return case.claim(wait=LONG_WAIT)

    same(_name(case, takes(0.2, retry, "the delay of a nack")), ("b", 2), "claim after the delay")


def a_final_nack_fails(case: Case) -> None:
    """Nack without retry marks a job as failed, and stores the given error and traceback."""
    claimed = case.claimed()
    error = {"type": "ValueError", "message": "bad: worse", "traceback": "line\n\udcff"}
    case.plane.nack(claimed.id, "w", error=error, retry=False)
    row = case.row()
    same((row["state"], row["error"]), ("failed", "ValueError: bad: worse"), "row")
    holds(row["traceback"].startswith("line\n"), f"unexpected traceback {row['traceback']!r}")
    holds(row["finished_at"] is not None, "finished_at is not set")
    same(case.plane.claim(case.queue, "w"), None, "claim of a failed job")
    raises(ValueError, "an error of the wrong type", case.plane.nack, claimed.id, "w", error=5)


def a_release_does_not_count(case: Case) -> None:
    """Release queues a job again, due immediately. The attempt does not count, but the fence is kept."""
    claimed = case.claimed()
    case.plane.release(claimed.id, "w", fence=claimed.fence)
    row = case.row()
    same((row["state"], row["attempt"], row["fence"]), ("queued", 0, 1), "row")
    again = case.claim()
    same((again.attempt, again.fence), (1, 2), "next claim")


def endings_are_guarded(case: Case) -> None:
    """Completing with the wrong worker, fence, state or id raises `ClaimLost` and changes nothing."""
    for verb, (end, _) in _endings(case).items():
        name = "".join(filter(str.isalpha, verb))
        id = case.id(name)
        raises(ClaimLost, f"{verb} of an unknown id", end, case.id("nobody"), "w")
        case.submit(name)
        raises(ClaimLost, f"{verb} of a queued job", end, id, "w")
        claimed = case.claim()
        raises(ClaimLost, f"{verb} by another worker", end, id, "w2")
        wrong = claimed.fence + 1
        raises(ClaimLost, f"{verb} with the wrong fence", end, id, "w", fence=wrong)
        same(case.state(name), "running", f"state after a rejected {verb}")
        case.plane.cancel(id)
        raises(ClaimLost, f"{verb} of a cancelled job", end, id, "w")


def a_stale_worker_is_refused(case: Case) -> None:
    """After a job is claimed again, every call with the first claim's fence is rejected."""
    first = case.claimed(lease=TINY_LEASE)
    lapse()
    second = case.claim()  # by the same worker, so only the fence differs
    for verb, (end, _) in _endings(case).items():
        raises(ClaimLost, f"stale {verb}", end, first.id, "w", fence=first.fence)
    plane = case.plane
    raises(ClaimLost, "stale heartbeat", plane.heartbeat, first.id, "w", fence=first.fence)
    append = plane.journal_append
    raises(ClaimLost, "stale append", append, first.id, None, b"f", worker_id="w", fence=first.fence)
    same(case.state(), "running", "state")
    plane.ack(second.id, "w", result=b"new", fence=second.fence)
    same(plane.result(first.id, timeout=0), b"new", "result")


def a_stale_worker_is_refused_after_a_prune(case: Case) -> None:
    """If a pruned job's id is reused, the fence keeps increasing, so the old claim stays invalid."""
    plane, first = case.plane, case.claimed()
    old = first.fence
    both = [Submission(envelope=b"e", id=case.id()), Submission(envelope=b"e", id=case.id("b"), priority=-1)]
    for again in (case.submit, lambda: plane.submit_many(case.queue, both)):
        plane.cancel(case.id())
        holds(plane.prune(older_than=0) > 0, "nothing was pruned")
        plane.prune(older_than=0)
        again()
        claimed = case.claim()  # by the same worker, so only the fence differs
        same((claimed.id, claimed.attempt), (first.id, 1), "claim")
        holds(claimed.fence > old, f"expected a fence above {old}, got {claimed.fence}")
        for verb, (end, _) in _endings(case).items():
            raises(ClaimLost, f"late {verb}", end, first.id, "w", fence=old)
        raises(ClaimLost, "late heartbeat", plane.heartbeat, first.id, "w", fence=old)
        raises(ClaimLost, "late append", plane.journal_extend, first.id, [b"f"], worker_id="w", fence=old)
        plane.heartbeat(first.id, "w", fence=claimed.fence)
        old = claimed.fence


def a_lapsed_lease_may_still_end(case: Case) -> None:
    """A job with an expired lease counts as running until it is reclaimed. Its worker may still finish it."""
    claimed = case.claimed(lease=0.0)
    same((case.plane.count(case.queue, "running"), case.plane.count(case.queue)), (1, 0), "counts")
    case.plane.heartbeat(claimed.id, "w", lease=30.0, fence=claimed.fence)
    same(case.plane.claim(case.queue, "w2"), None, "a claim after its heartbeat")
    case.plane.heartbeat(claimed.id, "w", lease=0.0, fence=claimed.fence)
    same(case.plane.journal_append(claimed.id, None, b"f", worker_id="w", fence=claimed.fence), 0, "append")
    case.plane.ack(claimed.id, "w", result=b"r", fence=claimed.fence)
    same(case.plane.result(claimed.id, timeout=0), b"r", "result")


def a_terminal_row_never_changes(case: Case) -> None:
    """Only a requeue changes the state of a finished job."""
    for state in ("succeeded", "failed", "cancelled"):
        claimed = case.claimed(state)
        if state == "succeeded":
            case.plane.ack(claimed.id, "w", result=b"r")
        elif state == "failed":
            case.plane.nack(claimed.id, "w", error="E: m", retry=False)
        else:
            case.plane.cancel(claimed.id)
        before = case.row(state)
        raises(ClaimLost, f"heartbeat of {state}", case.plane.heartbeat, claimed.id, "w")
        raises(ClaimLost, f"ack of {state}", case.plane.ack, claimed.id, "w", result=b"other")
        raises(ClaimLost, f"nack of {state}", case.plane.nack, claimed.id, "w", error="x")
        raises(ClaimLost, f"final nack of {state}", case.plane.nack, claimed.id, "w", error="x", retry=False)
        raises(ClaimLost, f"release of {state}", case.plane.release, claimed.id, "w")
        same(case.plane.cancel(claimed.id), False, f"cancel of {state}")
        same(case.plane.claim(case.queue, "w"), None, f"claim of {state}")
        same(case.row(state), before, f"the row, {state}")


def a_repeated_ending_is_absorbed(case: Case) -> None:
    """Repeating a completion with its fence changes nothing. Without a fence, it raises `ClaimLost`."""
    for verb, (end, state) in _endings(case).items():
        name = "".join(filter(str.isalpha, verb))
        claimed = case.claimed(name)
        end(claimed.id, "w", fence=claimed.fence)
        row = case.row(name)
        end(claimed.id, "w", fence=claimed.fence)
        same(case.row(name), row, f"row after repeated {verb}")
        same(row["state"], state, f"state after {verb}")
        raises(ClaimLost, f"repeated {verb} without fence", end, claimed.id, "w")
        case.plane.cancel(claimed.id)


def a_repeat_after_the_next_claim_is_refused(case: Case) -> None:
    """A repeated completion is rejected once the job was claimed again or completed differently."""
    claimed = case.claimed()
    nack = partial(case.plane.nack, error="E: m")
    nack(claimed.id, "w", fence=claimed.fence)
    case.claim("w2")
    raises(ClaimLost, "a repeat after another claim", nack, claimed.id, "w", fence=claimed.fence)
    done = case.claimed("b")
    case.plane.ack(done.id, "w", fence=done.fence)
    raises(ClaimLost, "nack after ack", nack, done.id, "w", retry=False, fence=done.fence)


def an_ending_claims_the_next(case: Case) -> None:
    """`next=` claims a job in the same commit, using its own order, and returns None if no job is due."""
    for name in ("a", "b", "c"):
        case.submit(name, priority=5.0 if name == "c" else 0.0)
    first = case.claim(kind="filo")
    same(first.id, case.id("c"), "first")
    spec, before = ClaimSpec(case.queue, "filo", 1.0, 20.0), time.time()
    second = case.plane.ack(first.id, "w", fence=first.fence, next=spec)
    same(_name(case, second), ("b", 1), "next of ack")
    assert second is not None
    holds(before + 15 < second.lease_expires_at < time.time() + 25, "the next claim's lease is not 20 s")
    third = case.plane.nack(second.id, "w", error="E: m", retry=False, fence=second.fence, next=spec)
    same(_name(case, third), ("a", 1), "next of nack")
    assert third is not None
    same(case.plane.ack(third.id, "w", fence=third.fence, next=spec), None, "next of the last")


def a_repeat_returns_the_same_next(case: Case) -> None:
    """Repeating a completion with `next=` returns the same claim, even if it is of the same job."""
    case.submit_each("abc")
    first = case.claim()
    taken = case.plane.ack(first.id, "w", fence=first.fence, next=case.spec)
    again = case.plane.ack(first.id, "w", fence=first.fence, next=case.spec)
    same(_name(case, taken), ("b", 1), "next")
    same(_name(case, again), ("b", 1), "next of the repeat")
    assert taken is not None
    assert again is not None
    same((again.fence, again.envelope), (taken.fence, taken.envelope), "fence and envelope")
    same(case.plane.count(case.queue), 1, "queued rows")
    itself = case.plane.nack(taken.id, "w", error="E: m", fence=taken.fence, next=case.spec)
    same(_name(case, itself), ("b", 2), "next of a retry is the job itself")
    repeat = case.plane.nack(taken.id, "w", error="E: m", fence=taken.fence, next=case.spec)
    same(_name(case, repeat), ("b", 2), "next of the repeated retry")


def another_ending_is_no_repeat(case: Case) -> None:
    """A completion with `next=` that follows a different completion raises `ClaimLost`."""
    for verb, (first, state) in _endings(case).items():
        if verb == "release":  # release has no next= argument
            continue
        name = "".join(filter(str.isalpha, verb))
        claimed = case.claimed(name)
        case.submit(f"{name}-next", priority=1.0)
        taken = first(claimed.id, "w", fence=claimed.fence, next=case.spec)
        same(_name(case, taken), (f"{name}-next", 1), f"next of {verb}")
        for other, (end, _) in _endings(case).items():
            if other not in (verb, "release"):
                what = f"{other} with next= after {verb}"
                raises(ClaimLost, what, end, claimed.id, "w", fence=claimed.fence, next=case.spec)
        same(case.state(name), state, f"state after {verb} and the rejected completions")
        case.plane.cancel(claimed.id)
        case.plane.ack(taken.id, "w", fence=taken.fence)
    itself = case.claimed("itself")
    again = case.plane.nack(itself.id, "w", error="E: m", fence=itself.fence, next=case.spec)
    same(_name(case, again), ("itself", 2), "next of a retry is the job itself")
    raises(
        ClaimLost, "ack after the retry", case.plane.ack, itself.id, "w", fence=itself.fence, next=case.spec
    )
    same(case.state("itself"), "running", "state of the second claim")


def a_refused_ending_claims_nothing(case: Case) -> None:
    """A completion that raises `ClaimLost` does not claim the next job."""
    case.claimed("a")
    case.submit("b")
    raises(ClaimLost, "ack by another worker", case.plane.ack, case.id(), "other", next=case.spec)
    same(case.plane.count(case.queue), 1, "queued rows")
    bad = ClaimSpec(case.queue, "lifo")
    raises(ValueError, "a bad spec", case.plane.ack, case.id(), "w", next=bad)
    same(case.state(), "running", "state after a bad spec")


def many_end_and_claim_at_once(case: Case) -> None:
    """`end_many` applies a separate completion to each job, and claims the next jobs in order."""
    plane = capabilities(case.plane)
    held = [case.claimed(name) for name in ("ok", "again", "bad", "back")]
    case.submit_each(("x", "y", "z"))
    endings = [
        Ending("release"),
        Ending("nack", error="E: m", retry=True, delay=60.0),
        Ending("nack", error="E: m", frame=b"f"),
        Ending("ack", result=b"r"),
    ]
    ended = plane.end_many("w", list(zip(reversed(held), endings, strict=True)), next=case.spec, n=3)
    same(ended.refused, {}, "refused")
    states = [case.state(name) for name in ("ok", "again", "bad")]
    same(states, ["succeeded", "failed", "queued"], "states")
    names = [_name(case, claimed) for claimed in ended.claims]
    # A plane that cannot claim several jobs at once claims one.
    same(names, [("back", 1), ("x", 1), ("y", 1)][: len(names)], "claims")
    holds(bool(names), "no job was claimed")


def a_refused_one_of_many_is_named(case: Case) -> None:
    """`end_many` lists a job whose claim is lost in `refused`, and still completes the other jobs."""
    plane, held = capabilities(case.plane), [case.claimed(name) for name in ("a", "b", "c")]
    case.plane.cancel(held[1].id)
    ended = plane.end_many("w", [(claimed, Ending("ack", result=b"r")) for claimed in held])
    same((ended.claims, list(ended.refused)), ([], [held[1].id]), "claims and refused")
    holds(isinstance(ended.refused[held[1].id], ClaimLost), "the error for a lost claim is not ClaimLost")
    same([case.state(name) for name in "abc"], ["succeeded", "cancelled", "succeeded"], "states")


def a_repeat_of_many_returns_the_same(case: Case) -> None:
    """Repeating `end_many` completes nothing twice, and returns the same claims."""
    plane = capabilities(case.plane)
    held = [(case.claimed(name), Ending("ack", result=b"r")) for name in "ab"]
    case.submit_each("xyz")
    first = plane.end_many("w", held, next=case.spec, n=2)
    again = plane.end_many("w", held, next=case.spec, n=2)
    same(again.refused, {}, "refused by the repeat")
    same([(c.id, c.fence) for c in again.claims], [(c.id, c.fence) for c in first.claims], "its claims")
    left = [case.plane.count(case.queue, state) for state in ("queued", "running")]
    same(sum(left), 3, "unfinished jobs")


def a_job_that_had_not_begun_counts_no_attempt(case: Case) -> None:
    """An expired lease counts against a batch-claimed job only after its first heartbeat.

    The jobs of a batch whose lease has expired are then claimed one at a time.
    """
    plane, spec = capabilities(case.plane), ClaimSpec(case.queue, lease=TINY_LEASE)
    first = case.claimed("first")
    case.submit_each("abcd")
    claims = plane.end_many("w", [(first, Ending("ack"))], next=spec, n=3).claims
    if len(claims) < 2:  # a plane that claims one at a time
        return
    same([_name(case, claimed) for claimed in claims], [("a", 1), ("b", 1), ("c", 1)], "claims")
    same(case.plane.queues()[case.queue]["queued"], 4, "queued jobs before any has started")
    case.plane.heartbeat(claims[0].id, "w", lease=TINY_LEASE, fence=claims[0].fence)
    counts = [case.plane.count(case.queue, state) for state in ("queued", "running")]
    same(counts, [3, 1], "queued and running jobs after one has started")
    case.plane.cancel(claims[2].id)
    lapse()
    held: Claimed | None = case.claim("w2")
    taken = []
    while held is not None:
        taken.append((*(_name(case, held) or ()), case.row(held.id.removeprefix(case.id("")))["losses"]))
        following = plane.end_many("w2", [(held, Ending("ack"))], next=case.spec, n=3).claims
        holds(len(following) < 2, "a job whose worker died was claimed with others")
        held = following[0] if following else None
    same(sorted(taken), [("a", 2, 1), ("b", 1, 0), ("d", 1, 0)], "name, attempt and losses")
    same(case.state("c"), "cancelled", "state of the job that was cancelled before it started")


def _name(case: Case, claimed: Claimed | None) -> tuple[str, int] | None:
    return None if claimed is None else (claimed.id.removeprefix(case.id("")), claimed.attempt)
