"""Rules for dependencies and schedules, which decide when a job starts."""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from lakeshore.conformance.case import LONG_WAIT, Case, holds, raises, same, takes, together
from lakeshore.errors import DispatchError, InvocationFailed, UnknownInvocation
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import (
    Need,
    Submission,
)
from lakeshore.planes.schedules import Schedule


def _claims(case: Case, n: int = 10) -> list[str]:
    """Claim the jobs that are due, and return their names."""
    claimed = case.plane.claim_many(case.queue, "w", n)
    return sorted(each.id.rpartition("-")[2] for each in claimed)


def _submit(case: Case, name: str, after: Iterable[str] = (), **options: Any) -> str:
    return case.submit(name, after=[case.id(each) for each in after], **options)


def a_job_waits_for_others(case: Case) -> None:
    """A job starts exactly once, after all of its dependencies have succeeded."""
    _submit(case, "a")
    _submit(case, "b")
    _submit(case, "c", after="ab")
    same(case.state("c"), "queued", "state while waiting for dependencies")
    same(case.row("c")["not_before"], None, "not_before")
    same(_claims(case), ["a", "b"], "claims")
    case.plane.ack(case.id("a"), "w")
    same(_claims(case), [], "claims after one of two")
    needs = capabilities(case.plane).needs(case.id("c"))
    wanted = [Need(case.id("a"), "succeeded", False), Need(case.id("b"), "running", False)]
    same(needs, wanted, "needs")
    following = case.plane.ack(case.id("b"), "w", next=case.spec)
    same(following and following.id, case.id("c"), "the claim of the last dependency's completion")
    case.plane.ack(case.id("c"), "w")
    same(_claims(case), [], "claims at the end")


def a_job_fails_with_what_it_needs(case: Case) -> None:
    """If a job fails or is cancelled, its direct and indirect dependents fail immediately."""
    for name, end in (("a", "nack"), ("b", "cancel")):
        _submit(case, name)
        _submit(case, f"{name}1", after=[name])
        _submit(case, f"{name}2", after=[f"{name}1"])
        case.submit(f"{name}3", after_any=[case.id(name)])
        if end == "nack":
            case.plane.nack(case.claim().id, "w", error="E: m")  # a retry, so the dependents keep waiting
            same(case.state("a1"), "queued", "state while the dependency is retried")
            case.plane.nack(case.claim().id, "w", error="E: m", retry=False)
        else:
            case.plane.cancel(case.id(name))
        for each, needs in ((f"{name}1", name), (f"{name}2", f"{name}1")):
            error = raises(InvocationFailed, "result", case.plane.result, case.id(each), timeout=0)
            holds(case.id(needs) in str(error), f"the error does not name the dependency {needs}: {error}")
        same(_claims(case), [f"{name}3"], "claim of the job with after_any")


def a_job_may_wait_for_ended_ones(case: Case) -> None:
    """A dependency on a finished job is resolved immediately. One on an unknown job is rejected."""
    case.plane.ack(case.claimed("a").id, "w")
    case.plane.nack(case.claimed("b").id, "w", error="E", retry=False)
    _submit(case, "c", after="a")
    _submit(case, "d", after="b")
    same(case.state("d"), "failed", "state of a job that depends on a failed job")
    same(_claims(case), ["c"], "claim of a job that depends on a succeeded job")
    raises(UnknownInvocation, "a dependency on an unknown job", _submit, case, "e", ["nobody"])
    same(case.plane.get(case.id("e")), None, "the rejected job")
    raises(ValueError, "a job that depends on itself", _submit, case, "e", ["e"])


def a_graph_is_stored_whole_or_not_at_all(case: Case) -> None:
    """`submit_many` accepts jobs that depend on each other, and rejects cycles."""

    def item(name: str, *after: str) -> Submission:
        return Submission(envelope=b"e", id=case.id(name), after=tuple(map(case.id, after)))

    cycle, dangling = [item("a", "c"), item("b", "a"), item("c", "b")], [item("a"), item("b", "z")]
    raises(ValueError, "a cycle", case.plane.submit_many, case.queue, cycle)
    raises(UnknownInvocation, "a dependency on an unknown job", case.plane.submit_many, case.queue, dangling)
    same(case.plane.count(case.queue), 0, "jobs after the rejected graphs")
    case.plane.submit_many(case.queue, [item("d", "b", "c"), item("b", "a"), item("c", "a"), item("a")])
    order = []
    while names := _claims(case):
        order.append(names)
        for name in names:
            case.plane.ack(case.id(name), "w")
    same(order, [["a"], ["b", "c"], ["d"]], "order")


def a_delay_begins_after_the_others(case: Case) -> None:
    """The delay of a job with dependencies starts when its last dependency finishes."""
    _submit(case, "a")
    _submit(case, "b", after="a", delay=0.3)
    time.sleep(0.35)

    def finish_and_claim() -> str:
        case.plane.ack(case.claim().id, "w")
        return case.claim(wait=LONG_WAIT).id

    same(takes(0.3, finish_and_claim, "the delay after the dependency"), case.id("b"), "the delayed claim")


def a_fan_in_starts_once(case: Case) -> None:
    """If several dependencies finish concurrently, their dependent starts exactly once."""
    for turn in range(5):
        names = [f"{turn}n{index}" for index in range(4)]
        for name in names:
            _submit(case, name)
        _submit(case, f"{turn}last", after=names)
        claimed = case.plane.claim_many(case.queue, "w", 4)
        together(4, lambda index, claimed=claimed: case.plane.ack(claimed[index].id, "w"))  # type: ignore[misc]
        same(_claims(case), [f"{turn}last"], "claims of the dependent")


def a_requeue_reaches_what_failed_with_it(case: Case) -> None:
    """After a job is requeued, the dependents that failed because of it wait for it again."""
    _submit(case, "a")
    _submit(case, "b", after="a")
    _submit(case, "c", after="b")
    case.plane.nack(case.claim().id, "w", error="E", retry=False)
    raises(DispatchError, "a requeue of a job whose dependency failed", case.plane.requeue, case.id("b"))
    same(case.state("b"), "failed", "state after the rejected requeue")
    case.plane.requeue(case.id("a"))
    order = []
    while names := _claims(case):
        order += names
        case.plane.ack(case.id(names[0]), "w")
    same(order, ["a", "b", "c"], "order")


def prune_keeps_what_a_job_needs(case: Case) -> None:
    """Prune does not delete a job that has an unfinished dependent."""
    case.plane.ack(case.claimed("a").id, "w", result=b"r")
    _submit(case, "b", after="a")
    claimed = case.claim()
    case.plane.prune(older_than=0)
    same(case.plane.result(case.id("a"), timeout=0), b"r", "result of the dependency")
    case.plane.ack(claimed.id, "w")
    case.plane.prune(older_than=0)
    case.plane.prune(older_than=0)
    same(case.plane.get(case.id("a")), None, "the dependency after its dependent finished")


def a_due_time_makes_one_job(case: Case) -> None:
    """A schedule is validated and stored, and submits no job before it is due."""
    plane = capabilities(case.plane)
    cron = f"{(time.gmtime().tm_min + 30) % 60} * * * *"  # not due while this rule runs
    schedule = Schedule(name=case.id("s"), queue=case.queue, cron=cron, tz="Asia/Tokyo", envelope=b"")
    next_at = plane.set_schedule(schedule)
    row = next(each for each in plane.schedules() if each.name == schedule.name)
    same(row, replace(schedule, next_at=next_at), "schedule")
    holds(0 < plane.submit_due() <= 3600, "submit_due did not return the seconds until the next due time")
    same(case.plane.count(case.queue), 0, "jobs before it is due")
    for bad in (
        replace(schedule, cron="0 0 30 2 *"),
        replace(schedule, cron="often"),
        replace(schedule, tz="Mars/Base"),
        replace(schedule, missed="maybe"),
    ):
        raises(ValueError, f"{bad}", plane.set_schedule, bad)
    same(plane.remove_schedule(schedule.name), True, "remove")
    same(plane.remove_schedule(schedule.name), False, "a repeated remove")


def a_schedule_is_swapped_only_as_expected(case: Case) -> None:
    """A swap succeeds only if it names the stored envelope. A pause does not recreate or revert anything."""
    plane, name = capabilities(case.plane), case.id("s")

    def stored() -> list[tuple[bytes, bool]]:
        return [(each.envelope, each.paused) for each in plane.schedules() if each.name == name]

    first = Schedule(name=name, queue=case.queue, cron="@yearly", envelope=b"1")
    second = replace(first, envelope=b"2")
    same(plane.swap_schedule(first, b"1"), None, "a swap of a schedule that does not exist")
    holds(plane.swap_schedule(first, None) is not None, "swap did not create a new schedule")
    same([plane.swap_schedule(second, each) for each in (None, b"2")], [None, None], "unexpected swaps")
    holds(plane.pause_schedule(name), "pausing returned False")
    same(stored(), [(b"1", True)], "after the pause")
    holds(plane.pause_schedule(name, False), "resuming returned False")
    same(stored(), [(b"1", False)], "after the resume")
    holds(plane.swap_schedule(second, b"1") is not None, "a swap with the stored envelope was rejected")
    same(stored(), [(b"2", False)], "after the swap")
    plane.remove_schedule(name)
    same([plane.pause_schedule(name, each) for each in (True, False)], [False, False], "after its removal")
    same(stored(), [], "after pausing a removed schedule")


def a_follower_waits_for_the_ending_after_a_requeue(case: Case) -> None:
    """A job with `after_any` waits again if its dependency is requeued, even before its own retry."""
    plane, first = case.plane, case.id("a")
    case.submit("a", delay=3600)
    case.submit("b", after_any=[first], priority=1)
    plane.cancel(first)
    plane.requeue(first)
    same(case.claim().id, first, "the claim after the requeue")
    plane.cancel(first)
    follower = case.claim()
    plane.requeue(first)
    plane.nack(follower.id, "w", error="again")
    same(case.claim().id, first, "the claim after the dependent's error")
    plane.ack(first, "w")
    same(case.claim().id, follower.id, "the claim after the dependency finished")
