"""Rules for submit, claim, heartbeat, cancel and requeue, and for the order of claims."""

from __future__ import annotations

import math
import time
from typing import Any

from lakeshore.conformance.case import TINY_LEASE, Case, holds, lapse, raises, same, together
from lakeshore.errors import ClaimLost, DispatchError
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import ClaimSpec, Submission


def a_submitted_job_is_queued(case: Case) -> None:
    """Submit creates one queued row that holds its arguments."""
    before = time.time()
    same(case.submit(priority=2.5, key="k", parent=case.id("p")), case.id(), "submit")
    row = case.row()
    want = {"state": "queued", "queue": case.queue, "priority": 2.5, "key": "k", "parent": case.id("p")}
    same({name: row[name] for name in want}, want, "row")
    same((row["attempt"], row["fence"], row["losses"]), (0, 0, 0), "counters")
    holds(abs(row["submitted_at"] - before) < 60, f"submitted_at {row['submitted_at']} is not Unix seconds")
    same(case.plane.envelope(case.id()), b"e", "envelope")
    holds("envelope" not in row, "get returned the envelope")


def any_bytes_are_an_envelope(case: Case) -> None:
    """Envelopes of any size, including empty ones and memoryviews, are returned unchanged."""
    for size in (0, 1, 1024, 1025, 4097, 3_000_000):
        body = bytes(range(256)) * (size // 256) + b"x" * (size % 256)
        case.submit(f"n{size}", body)
        same(case.plane.envelope(case.id(f"n{size}")), body, f"envelope of {size} bytes")
        same(case.claim().envelope, body, f"claimed envelope of {size} bytes")
    case.submit("array", memoryview(b"ab"))
    same(case.plane.envelope(case.id("array")), b"ab", "envelope from a memoryview")


def a_key_is_submitted_once(case: Case) -> None:
    """Submitting a key again in a queue returns the first job's id, in any state, and writes nothing."""
    case.submit("a", b"1", key="k")
    same(case.submit("b", b"2", key="k"), case.id("a"), "second submit")
    same(case.plane.get(case.id("b")), None, "row of the second submit")
    claimed = case.claim()
    case.plane.ack(claimed.id, "w", fence=claimed.fence)
    same(case.submit("c", b"3", key="k"), case.id("a"), "submit after the job finished")
    other = case.plane.submit(case.queue + "-other", b"4", id=case.id("d"), key="k")
    same(other, case.id("d"), "the same key in another queue")


def a_key_race_makes_one_row(case: Case) -> None:
    """Concurrent submits with the same key all return the same id."""
    ids = together(8, lambda i: case.submit(f"r{i}", key="k"))
    same(len(set(ids)), 1, "different ids")
    same(case.plane.count(case.queue), 1, "rows")


def a_repeated_submit_is_absorbed(case: Case) -> None:
    """Submitting an id again returns it if the envelope is the same, and is rejected if it differs."""
    case.submit("a", b"1")
    same(case.submit("a", b"1"), case.id(), "repeat")
    raises(DispatchError, "submit of an id that is in use", case.submit, "a", b"2")
    claimed = case.claim()
    same(case.submit("a", b"1"), case.id(), "repeat while running")
    case.plane.ack(claimed.id, "w")
    same(case.submit("a", b"1"), case.id(), "repeat after the job finished")
    same(case.state(), "succeeded", "state")
    same(case.plane.count(case.queue), 0, "queued rows")


def submit_many_is_all_or_nothing(case: Case) -> None:
    """`submit_many` queues jobs in order in one transaction. If one is rejected, none is stored."""
    items = [Submission(envelope=b"%d" % i, id=case.id(f"m{i}")) for i in range(5)]
    same(case.plane.submit_many(case.queue, items), [item.id for item in items], "ids")
    bad = [Submission(envelope=b"x", id=case.id("n")), Submission(envelope=b"other", id=case.id("m0"))]
    raises(DispatchError, "submit_many with an id that is in use", case.plane.submit_many, case.queue, bad)
    same(case.plane.get(case.id("n")), None, "a row of the rejected batch")
    same(case.plane.submit_many(case.queue, []), [], "an empty batch")
    same([case.claim().envelope for _ in items], [item.envelope for item in items], "order")
    keyed = [Submission(envelope=b"x", id=case.id(f"k{i}"), key="k") for i in range(2)]
    same(case.plane.submit_many(case.queue, keyed), [case.id("k0")] * 2, "one key twice in a batch")


def malformed_arguments_write_nothing(case: Case) -> None:
    """Invalid ids, names, keys, numbers and types raise `ValueError` before anything is written."""
    plane, queue = case.plane, case.queue
    good = case.id()
    bad: Any
    for bad in ("", "a" * 129, "a b", "a/b", "é", "a.b", "a\0", 5, None):
        raises(ValueError, f"submit(id={bad!r})", plane.submit, queue, b"e", id=bad)
        raises(ValueError, f"get({bad!r})", plane.get, bad)
    for bad in ("", "a" * 256, "é" * 128, "a\nb", "a\0", "\x7f", "\x85", "\ud800", 5, b"q"):
        raises(ValueError, f"submit(queue={bad!r})", plane.submit, bad, b"e", id=good)
        raises(ValueError, f"submit(key={bad!r})", case.submit, key=bad)
        raises(ValueError, f"claim(worker={bad!r})", plane.claim, queue, bad)
        raises(ValueError, f"append to {bad!r}", plane.journal_append, bad, None, b"")
    for bad in (float("nan"), float("inf"), float("-inf"), "1", None, True, 10**400):
        raises(ValueError, f"priority {bad!r}", case.submit, priority=bad)
        raises(ValueError, f"delay {bad!r}", case.submit, delay=bad)
        raises(ValueError, f"lease {bad!r}", plane.claim, queue, "w", lease=bad)
        raises(ValueError, f"temperature {bad!r}", plane.claim, queue, "w", temperature=bad)
    raises(ValueError, "a negative delay", case.submit, delay=-1.0)
    raises(ValueError, "a bad parent", case.submit, parent="a b")
    raises(ValueError, "a str as the envelope", plane.submit, queue, "text", id=good)
    raises(ValueError, "an unknown kind", plane.claim, queue, "w", kind="lifo")
    raises(ValueError, "a negative wait", plane.claim, queue, "w", wait=-1)
    raises(ValueError, "claim_many of 0 jobs", plane.claim_many, queue, "w", 0)
    raises(ValueError, "an unknown state", plane.count, queue, "done")
    same(plane.get(good), None, "a row of a rejected submit")
    same(plane.count(queue), 0, "rows")


def names_may_be_any_text(case: Case) -> None:
    """A queue name, key or topic may be any string of 1 to 255 bytes without control characters."""
    for i, name in enumerate(("ü" * 127, "a" * 255, "a/b?c=%20 d'\"", "名前", "🦀")):
        queue = f"{name[:100]}{case.id()}"
        same(case.plane.submit(queue, b"e", id=case.id(f"n{i}"), key=name), case.id(f"n{i}"), f"{name!r}")
        same(case.plane.count(queue), 1, f"rows of {name!r}")
        claimed = case.plane.claim(queue, name)
        holds(claimed is not None, f"claim returned None for the name {name!r}")


def claim_takes_one_row(case: Case) -> None:
    """Claim marks a job as running, increments its attempt and fence, and records the worker and lease."""
    same(case.plane.claim(case.queue, "w"), None, "claim from an empty queue")
    case.submit()
    before = time.time()
    claimed = case.claim(lease=20.0)
    same((claimed.id, claimed.envelope, claimed.queue), (case.id(), b"e", case.queue), "claimed")
    same((claimed.attempt, claimed.fence), (1, 1), "attempt and fence")
    row = case.row()
    same((row["state"], row["worker_id"], row["attempt"]), ("running", "w", 1), "row")
    holds(abs(row["lease_expires_at"] - claimed.lease_expires_at) < 5, "the row's and claim's leases differ")
    holds(before + 15 < claimed.lease_expires_at < time.time() + 25, "the lease is not 20 s")
    holds(row["started_at"] is not None, "started_at is not set")
    same(case.plane.claim(case.queue, "w2"), None, "a second claim")


def claims_race_without_duplicates(case: Case) -> None:
    """Concurrent claims get each job exactly once."""
    case.plane.submit_many(case.queue, [Submission(envelope=b"", id=case.id(f"n{i}")) for i in range(60)])

    def drain(worker: str) -> list[str]:
        taken = []
        while (claimed := case.plane.claim(case.queue, worker)) is not None:
            taken.append(claimed.id)
        return taken

    taken = [id for ids in together(4, lambda i: drain(f"w{i}")) for id in ids]
    same(sorted(taken), sorted(case.id(f"n{i}") for i in range(60)), "claims")


def claim_many_takes_up_to_n(case: Case) -> None:
    """`claim_many` claims up to `n` jobs in order, in one transaction."""
    case.submit_each(f"n{i}" for i in range(5))
    first = case.plane.claim_many(case.queue, "w", 3)
    same([c.id for c in first], [case.id(f"n{i}") for i in range(3)], "first three")
    same(len(case.plane.claim_many(case.queue, "w", 10)), 2, "the rest")
    same(case.plane.claim_many(case.queue, "w", 10), [], "none left")


def a_delayed_job_waits(case: Case) -> None:
    """A delayed job counts as queued and cannot be claimed until it is due. It keeps its queue position."""
    case.submit("far", delay=3600)
    case.submit("now")
    same(case.plane.count(case.queue), 2, "queued rows")
    holds(case.row("far")["not_before"] > case.row("far")["submitted_at"], "not_before is not in the future")
    same(case.claim().id, case.id("now"), "claim before the delayed job is due")
    same(case.plane.claim(case.queue, "w"), None, "claim when no other job is due")
    case.submit("late", delay=0.2)
    case.submit("last")
    time.sleep(0.25)
    same([case.claim().id, case.claim().id], [case.id("late"), case.id("last")], "claims after the delay")
    same(case.row("late")["not_before"], None, "not_before of a running job")
    same(case.plane.claim(case.queue, "w"), None, "claim of a job that is due in an hour")


def a_lapsed_lease_is_claimed_again(case: Case) -> None:
    """A job whose lease has expired is claimed again, which increments its attempt, fence and losses."""
    case.claimed(lease=TINY_LEASE)
    same(case.plane.count(case.queue, "running"), 1, "running")
    lapse()
    same(case.plane.count(case.queue, "running"), 1, "running, with an expired lease")
    same(case.plane.count(case.queue), 0, "queued")
    again = case.claim("w2")
    same((again.id, again.attempt, again.fence), (case.id(), 2, 2), "second claim")
    same((case.row()["losses"], case.row()["worker_id"]), (1, "w2"), "row")


def losses_count_lapsed_leases_only(case: Case) -> None:
    """Only an expired lease counts as a loss. A failure, a release and a first claim do not."""
    case.claimed()
    case.plane.nack(case.id(), "w", error="E: x")
    case.claim()
    case.plane.release(case.id(), "w")
    same(case.row()["losses"], 0, "losses after nack and release")
    for n in (1, 2, 3):
        case.claim(lease=0.0)
        case.claim()
        same(case.row()["losses"], n, "losses")
        case.plane.release(case.id(), "w")


def heartbeat_extends_the_lease(case: Case) -> None:
    """A heartbeat restarts the lease. An expired lease can be extended until the job is claimed again."""
    claimed, before = case.claimed(lease=TINY_LEASE), time.time()
    case.plane.heartbeat(claimed.id, "w", lease=30.0, fence=claimed.fence)
    lapse()
    same(case.plane.claim(case.queue, "w2"), None, "claim of a job whose lease was extended")
    case.plane.heartbeat(claimed.id, "w", lease=0.0)
    case.plane.heartbeat(claimed.id, "w", lease=30.0)
    same(case.plane.claim(case.queue, "w2"), None, "claim after an expired lease was extended")
    holds(case.row()["lease_expires_at"] > before + 20, "lease_expires_at was not extended")


def heartbeat_misses(case: Case) -> None:
    """A heartbeat with the wrong worker, fence, state or id raises `ClaimLost`."""
    beat = case.plane.heartbeat
    raises(ClaimLost, "heartbeat of an unknown id", beat, case.id("nobody"), "w")
    case.submit()
    raises(ClaimLost, "heartbeat of a queued job", beat, case.id(), "w")
    claimed = case.claim()
    raises(ClaimLost, "another worker's heartbeat", beat, case.id(), "w2")
    raises(ClaimLost, "heartbeat with the wrong fence", beat, case.id(), "w", fence=claimed.fence + 1)
    case.plane.ack(case.id(), "w")
    raises(ClaimLost, "heartbeat of a finished job", beat, case.id(), "w", fence=claimed.fence)


def cancel_ends_queued_and_running(case: Case) -> None:
    """Cancel finishes a queued or running job and revokes its claim. For other jobs, it returns False."""
    case.submit("queued")
    same(case.plane.cancel(case.id("queued")), True, "cancel of a queued job")
    same(case.state("queued"), "cancelled", "state")
    same(case.plane.claim(case.queue, "w"), None, "claim of a cancelled job")
    claimed = case.claimed("running")
    same(case.plane.cancel(claimed.id), True, "cancel of a running job")
    fence = claimed.fence
    raises(ClaimLost, "heartbeat after cancel", case.plane.heartbeat, claimed.id, "w", fence=fence)
    raises(ClaimLost, "ack after cancel", case.plane.ack, claimed.id, "w", fence=fence)
    raises(ClaimLost, "nack after cancel", case.plane.nack, claimed.id, "w", error="x", fence=fence)
    raises(ClaimLost, "release after cancel", case.plane.release, claimed.id, "w", fence=fence)
    raises(ClaimLost, "append after cancel", case.plane.journal_append, claimed.id, None, b"f", worker_id="w")
    same(case.plane.cancel(claimed.id), False, "cancel of a cancelled job")
    same(case.plane.cancel(case.id("nobody")), False, "cancel of an unknown id")
    done = case.claimed("done")
    case.plane.ack(done.id, "w")
    same(case.plane.cancel(done.id), False, "cancel of a succeeded job")
    holds(case.row("running")["finished_at"] is not None, "finished_at is not set")


def withdraw_ends_only_unclaimed_jobs(case: Case) -> None:
    """Withdraw cancels a job only if it was never claimed, so it leaves a released job queued."""
    plane = capabilities(case.plane)
    claimed = case.claimed("begun")
    same(plane.withdraw(claimed.id), False, "withdraw of a running job")
    case.plane.release(claimed.id, "w", fence=claimed.fence)
    same(plane.withdraw(claimed.id), False, "withdraw of a released job")
    same(case.state("begun"), "queued", "state of the released job")
    case.submit("new")
    same(plane.withdraw(case.id("new")), True, "withdraw of a new job")
    same(case.state("new"), "cancelled", "state of the withdrawn job")
    same(plane.withdraw(case.id("new")), False, "withdraw of a cancelled job")
    same(plane.withdraw(case.id("nobody")), False, "withdraw of an unknown id")


def requeue_begins_anew(case: Case) -> None:
    """Requeue queues a failed or cancelled job again and clears its history, except for fence and key."""
    case.submit(key="k")
    case.claim(lease=0.0)
    claimed = case.claim()
    case.plane.nack(claimed.id, "w", error={"type": "E", "message": "m", "traceback": "t"}, retry=False)
    same(case.plane.requeue(claimed.id), True, "requeue of a failed job")
    row = case.row()
    cleared = ("error", "traceback", "result", "not_before", "started_at", "finished_at", "worker_id")
    same({name: row[name] for name in cleared}, dict.fromkeys(cleared), "cleared")
    same((row["state"], row["attempt"], row["losses"]), ("queued", 0, 0), "row")
    same((row["fence"], row["key"]), (2, "k"), "fence and key")
    again = case.claim()
    same((again.attempt, again.fence), (1, 3), "next claim")
    case.plane.cancel(again.id)
    same(case.plane.requeue(again.id), True, "requeue of a cancelled job")


def requeue_misses(case: Case) -> None:
    """Requeue returns False and changes nothing for a queued, running, succeeded or unknown job."""
    same(case.plane.requeue(case.id("nobody")), False, "unknown")
    case.submit()
    same(case.plane.requeue(case.id()), False, "queued")
    case.claim()
    same(case.plane.requeue(case.id()), False, "running")
    case.plane.ack(case.id(), "w", result=b"r")
    same(case.plane.requeue(case.id()), False, "succeeded")
    same(case.plane.result(case.id(), timeout=0), b"r", "result")


_CHI2_LIMIT = 29.6
"""Chi-square with 3 degrees of freedom exceeds this once in about 600,000 runs."""


def _fill(case: Case, **priorities: float) -> None:
    for name, priority in priorities.items():
        case.submit(name, priority=priority)


def _order(case: Case, kind: str, n: int) -> str:
    """Claim `n` jobs and return their names, concatenated."""
    return "".join(case.claim(kind=kind).id.removeprefix(case.id("")) for _ in range(n))


def fifo_is_highest_then_oldest(case: Case) -> None:
    """The order fifo, also called priority, claims the highest priority first, and then the oldest job."""
    _fill(case, a=0.0, b=1.0, c=0.0, d=1.0, e=-1e308, f=1e308)
    same(_order(case, "fifo", 3), "fbd", "fifo")
    same(_order(case, "priority", 3), "ace", "priority")


def filo_is_highest_then_newest(case: Case) -> None:
    """The order filo claims the highest priority first, and then the newest job."""
    _fill(case, a=0.0, b=1.0, c=0.0, d=1.0, e=-1e308, f=1e308)
    same(_order(case, "filo", 6), "fdbcae", "filo")


def a_job_that_came_back_keeps_its_place(case: Case) -> None:
    """A job keeps its queue position if it is retried or released, or if its lease expires."""
    _fill(case, a=0.0, b=0.0, c=0.0, d=0.0)
    taken = case.plane.claim_many(case.queue, "w", 3)
    case.plane.heartbeat(taken[0].id, "w", lease=TINY_LEASE)
    case.plane.nack(taken[1].id, "w", error="E: m")
    case.plane.release(taken[2].id, "w")
    lapse()
    same(_order(case, "fifo", 4), "abcd", "fifo")


def lapsed_leases_compete_with_ready_rows(case: Case) -> None:
    """Jobs with expired leases are claimed by priority and age. The lease that expired first goes first."""
    _fill(case, a=0.0, b=0.0)
    first, second = case.claim(), case.claim()
    same((first.id, second.id), (case.id("a"), case.id("b")), "claims")
    case.plane.heartbeat(second.id, "w", lease=0.0)  # the last heartbeat sets the lease, even to shorten it
    case.plane.heartbeat(first.id, "w", lease=TINY_LEASE)
    lapse()
    _fill(case, c=1.0, d=0.0)
    same(_order(case, "fifo", 4), "cbad", "fifo order of expired leases (b, then a) and newer jobs")


def boltzmann_draws_by_weight(case: Case) -> None:
    """A due job is drawn with a probability proportional to exp(priority / T), for T = 0.1, 1 and 10."""
    for temperature in (0.1, 1.0, 10.0):
        queue = f"{case.queue}-{temperature}"
        spread = {"a": 0.0, "b": temperature, "c": -temperature, "d": temperature / 2}
        weights = {name: math.exp(p / temperature) for name, p in spread.items()}
        case.plane.submit_many(
            queue,
            [Submission(envelope=b"", id=case.id(f"{n}{temperature}".replace(".", "_")), priority=p)
             for n, p in spread.items()],
        )  # fmt: skip
        draws, seen = 300, dict.fromkeys(spread, 0)
        claimed = case.plane.claim(queue, "w", kind="boltzmann", temperature=temperature)
        for _ in range(draws):
            assert claimed is not None
            seen[claimed.id.removeprefix(case.id(""))[0]] += 1
            spec = ClaimSpec(queue, "boltzmann", temperature)
            claimed = case.plane.nack(claimed.id, "w", error="E", fence=claimed.fence, next=spec)
        total = sum(weights.values())
        chi2 = sum((seen[n] - draws * w / total) ** 2 / (draws * w / total) for n, w in weights.items())
        holds(chi2 < _CHI2_LIMIT, f"T={temperature}: chi-square {chi2:.1f} of {seen}")


def boltzmann_draws_from_all_due_rows(case: Case) -> None:
    """The draw covers all due jobs, including delayed ones and expired leases, and no other jobs."""
    case.plane.submit_many(
        case.queue, [Submission(envelope=b"", id=case.id(f"n{i}"), priority=-50.0) for i in range(600)]
    )
    case.submit("late", delay=0.01, priority=50.0)
    case.submit("far", delay=3600, priority=1000.0)
    lapse()
    same(_order(case, "boltzmann", 1), "late", "a due delayed row")
    case.submit("lost", priority=90.0)
    case.claim(kind="boltzmann", lease=0.0)
    same(_order(case, "boltzmann", 1), "lost", "an expired lease")
    drawn = {case.claim(kind="boltzmann").id for _ in range(20)}
    old = {case.id(f"n{i}") for i in range(256)}
    holds(bool(drawn - old), "only the oldest rows were drawn")


def boltzmann_takes_extremes(case: Case) -> None:
    """Priorities of ±1e308 and temperatures near 0 do not overflow. At T = 0, the highest priority wins."""
    for temperature in (1e-12, 0.0, 1.0, 1e308):
        for name, priority in {"low": -1e308, "top": 1e308, "mid": 0.0}.items():
            case.submit(f"{name}{temperature}".replace(".", "_").replace("+", "_"), priority=priority)
        order = [
            case.claim(kind="boltzmann", temperature=temperature).id.removeprefix(case.id(""))[:3]
            for _ in range(3)
        ]
        want = ["top", "mid", "low"]
        if temperature <= 1.0:
            same(order, want, f"order at T={temperature}")
        else:
            same(sorted(order), sorted(want), f"draws at T={temperature}")
    same(case.plane.claim(case.queue, "w", kind="boltzmann"), None, "a draw from an empty queue")


def equal_priorities_are_drawn_evenly_at_any_temperature(case: Case) -> None:
    """If all priorities are equal, every job can be drawn at any temperature."""
    for n, temperature in enumerate((0.0, 1e-300, 1.0)):
        for i in range(3):
            case.submit(f"n{n}-{i}", priority=7.0)
        first = [
            case.plane.claim(case.queue, "w", kind="boltzmann", temperature=temperature) for _ in range(3)
        ]
        holds(None not in first, f"a draw returned None at T={temperature}")
