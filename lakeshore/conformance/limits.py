"""Rules for pausing a queue, and for concurrency and rate limits on a queue or on a job name."""

from __future__ import annotations

from typing import Any

from lakeshore.conformance.case import LONG_WAIT, Case, lapse, raises, same, takes, together, wakes
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Ending
from lakeshore.planes.limits import Limits, NameLimits
from lakeshore.wire import Envelope, pack


def _claims(case: Case, kind: str = "fifo") -> list[str]:
    """Claim until no job is due, and return the last part of each id, in order."""
    claims = iter(lambda: case.plane.claim(case.queue, "w", kind=kind), None)
    return [claimed.id.rpartition("-")[2] for claimed in claims]


def _submit(case: Case, name: str, ids: str, priority: float = 0.0) -> None:
    """Submit a job with this name for each letter."""
    for id in ids:
        call = Envelope(case.id(id), {"kind": "ref", "qualname": name}, pack([]), pack({}))
        case.submit(id, call.to_bytes(), priority=priority)


def _limit(case: Case, name: str, running: int | None = None, per_minute: float | None = None) -> None:
    capabilities(case.plane).set_name_limits(case.queue, name, NameLimits(running, per_minute))


def _die(case: Case, names: str, worker: str = "w") -> None:
    """Let the leases of these running jobs expire."""
    for name in names:
        case.plane.heartbeat(case.id(name), worker, lease=0.01)
    lapse()


def a_change_of_limits_leaves_the_others(case: Case) -> None:
    """Changing one limit keeps the others, even if several are changed concurrently."""
    plane, queue = capabilities(case.plane), case.queue
    changes: list[tuple[dict[str, Any], str | None]] = [
        ({"paused": True}, None),
        ({"running": 3}, None),
        ({"per_minute": 6.0}, None),
        ({"running": 1}, "f"),
        ({"per_minute": 2.0}, "f"),
    ]
    together(len(changes), lambda n: plane.change_limits(queue, *changes[n]))
    same(plane.limits(queue), {queue: Limits(3, 6.0, True, {"f": NameLimits(1, 2.0)})}, "limits")
    plane.change_limits(queue, {"running": None, "per_minute": None}, "f")
    plane.change_limits(queue, {"running": None, "paused": False})
    same(plane.limits(queue), {queue: Limits(per_minute=6.0)}, "limits after removing some")
    raises(ValueError, "a concurrency limit of 0", plane.change_limits, queue, {"running": 0})


def a_paused_queue_starts_nothing(case: Case) -> None:
    """A paused queue accepts submissions but starts no jobs. Running jobs continue."""
    plane = capabilities(case.plane)
    running = case.claimed("a")
    plane.set_limits(case.queue, Limits(paused=True))
    case.submit_each("bc")
    same(_claims(case), [], "claims while paused")
    same(plane.ack(running.id, "w", next=case.spec), None, "ack with next= while paused")
    same(plane.limits(case.queue), {case.queue: Limits(paused=True)}, "limits")
    plane.set_limits(case.queue, Limits())
    same(plane.limits(case.queue), {}, "limits after resuming")
    same(_claims(case), ["b", "c"], "claims after resuming")


def a_limit_of_running_jobs_holds(case: Case) -> None:
    """The concurrency limit is never exceeded. A dead worker's job keeps its place within the limit."""
    plane = capabilities(case.plane)
    plane.set_limits(case.queue, Limits(running=2))
    case.submit_each("abcdef")
    claims = together(4, lambda index: plane.claim(case.queue, f"w{index}"))
    first, second = [claimed for claimed in claims if claimed is not None]
    worker = {claimed.id: f"w{index}" for index, claimed in enumerate(claims) if claimed is not None}
    ended = plane.end_many(worker[first.id], [(first, Ending("ack"))], next=case.spec, n=8)
    same(len(ended.claims), 1, "claims with a completion")
    plane.ack(second.id, worker[second.id])
    dying = case.claim("w9")
    same(_claims(case), [], "claims at the limit")
    _die(case, dying.id.removeprefix(case.id("")), "w9")
    again = case.claim("w8")
    same((again.id, again.attempt), (dying.id, 2), "claim after a worker died")
    same(plane.count(case.queue, "running"), 2, "running")


def a_rate_is_kept(case: Case) -> None:
    """Job starts are spaced according to the rate limit, across all workers."""
    plane = capabilities(case.plane)
    plane.set_limits(case.queue, Limits(per_minute=300))
    case.submit_each("abcd")
    takes(0.6, lambda: [case.claim(f"w{n}", wait=LONG_WAIT) for n in range(4)], "four starts at 5 per second")


def a_lowered_limit_holds_for_jobs_of_dead_workers(case: Case) -> None:
    """If more jobs have lost their workers than a lowered limit allows, they rerun within the new limit."""
    for name in "abc":
        case.claimed(name)
    _die(case, "abc")
    capabilities(case.plane).set_limits(case.queue, Limits(running=1))
    for name in "abc":
        same(_claims(case), [name], "claims")
        case.plane.ack(case.id(name), "w")


def a_new_rate_holds_at_once(case: Case) -> None:
    """A changed rate limit applies immediately, measured from the most recent start."""
    plane = capabilities(case.plane)
    case.submit_each("abc")
    plane.set_limits(case.queue, Limits(per_minute=0.01))
    same(_claims(case), ["a"], "claims")
    plane.set_limits(case.queue, Limits(per_minute=600))
    same(case.claim(wait=LONG_WAIT).id, case.id("b"), "the claim at a higher rate")
    plane.set_limits(case.queue, Limits(per_minute=0.01))
    same(plane.claim(case.queue, "w", wait=0.2), None, "the claim at a lower rate")
    plane.set_limits(case.queue, Limits(running=3))
    same(_claims(case), ["c"], "claims without a rate limit")


def other_jobs_pass_a_name_at_its_limit(case: Case) -> None:
    """Jobs whose name is at its limit stay queued in order, while other jobs start.

    Jobs that started before the limit was set count towards it.
    """
    _submit(case, "train", "abcd")
    _submit(case, "score", "x")
    case.submit("y")
    case.claim()
    _limit(case, "train", running=1)
    same(_claims(case), ["x", "y"], "claims at the limit")
    same([case.row("b")[field] for field in ("state", "attempt", "not_before")], ["queued", 0, None], "row")
    _submit(case, "train", "e", priority=1.0)
    same(_claims(case), [], "claims of a higher priority")
    case.plane.cancel(case.id("b"))
    for ended, kind, next in (("a", "fifo", "e"), ("e", "filo", "d"), ("d", "boltzmann", "c")):
        case.plane.ack(case.id(ended), "w")
        same(_claims(case, kind), [next], f"claims after {ended}")


def limits_of_names_change_one_by_one(case: Case) -> None:
    """Each name's limits are independent. Its jobs start as soon as the limit is raised or removed."""
    plane = capabilities(case.plane)
    together(2, lambda index: _limit(case, ("train", "score")[index], running=1))
    plane.set_limits(case.queue, Limits())
    names = {"train": NameLimits(1), "score": NameLimits(1)}
    same(plane.limits(case.queue), {case.queue: Limits(names=names)}, "limits")
    _submit(case, "train", "abcd")
    _submit(case, "score", "xy")
    claims = together(4, lambda _: _claims(case))
    same(sorted(id for ids in claims for id in ids), ["a", "x"], "claims of four workers")
    wakes(lambda: case.claim(wait=LONG_WAIT), lambda: _limit(case, "train", 2), what="a claim")
    _limit(case, "train")
    same(_claims(case), ["c", "d"], "claims without the limit")
    _limit(case, "score")
    same((plane.limits(case.queue), _claims(case)), ({}, ["y"]), "without any limit")


def a_dead_worker_holds_no_place_of_a_name(case: Case) -> None:
    """Jobs that have lost their workers rerun within their name's limit, and do not block other jobs."""
    _submit(case, "train", "ab")
    _claims(case)
    _submit(case, "score", "x")
    _limit(case, "train", running=1)
    _die(case, "ab")
    same(_claims(case), ["a", "x"], "claims")
    case.plane.ack(case.id("a"), "w")
    same(_claims(case), ["b"], "claims after a completion")
    same((case.row("b")["attempt"], case.row("b")["losses"]), (2, 1), "attempt and losses")


def the_rate_of_a_name_is_kept(case: Case) -> None:
    """Starts of jobs with one name are spaced by that name's current rate limit. Other jobs do not wait."""
    _limit(case, "fetch", per_minute=0.01)
    _submit(case, "fetch", "abc")
    _submit(case, "score", "xy")

    def start_all() -> list[str]:
        same(_claims(case), ["a", "x", "y"], "claims")
        _limit(case, "fetch", per_minute=300)
        return [case.claim(wait=LONG_WAIT).id for _ in "bc"]

    same(takes(0.4, start_all, "three starts at 5 per second"), [case.id("b"), case.id("c")], "later claims")
