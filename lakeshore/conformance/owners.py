"""Rules for the owners of jobs, and for the claim order "fair".

The first letter of a job's name is its owner, and ``x`` stands for none.
"""

from __future__ import annotations

import contextlib
from typing import Any

from lakeshore.conformance.case import Case, NotApplicable, lapse, same, together
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Claimed, ClaimSpec, Submission
from lakeshore.planes.limits import Limits
from lakeshore.planes.owners import FAIR


def _submit(case: Case, names: str, **options: Any) -> None:
    for name in names.split():
        owner = None if name[0] == "x" else name[0]
        job = Submission(envelope=b"e", id=case.id(name), owner=owner, **options)
        if owner is None or case.as_user is None:
            case.plane.submit_many(case.queue, [job])
        else:
            with contextlib.closing(case.as_user(owner)) as client:
                client.submit_many(case.queue, [job])
        if owner is not None and case.row(name).get("owner") is None:
            raise NotApplicable("the plane did not record an owner")


def _name(claimed: Claimed) -> str:
    return claimed.id.rpartition("-")[2]


def _run_all(case: Case) -> str:
    """Run the due jobs one at a time, and return their names."""
    names = []
    claimed = case.plane.claim(case.queue, "w", kind=FAIR)
    while claimed is not None:
        names.append(_name(claimed))
        claimed = case.plane.ack(claimed.id, "w", fence=claimed.fence, next=ClaimSpec(case.queue, FAIR))
    return " ".join(names)


def a_job_has_its_owner(case: Case) -> None:
    """Rows, claims and listings have the owner, and a child inherits the owner of its parent."""
    _submit(case, "a1 b1 x1")
    _submit(case, "x2", parent=case.id("a1"))
    owners = [claimed.owner for claimed in case.plane.claim_many(case.queue, "w", 4)]
    same(owners, ["a", "b", None, "a"], "the owners of the claims")
    same(case.row("x1").get("owner"), None, "the owner of a job without one")
    for state in (None, "running"):
        rows = capabilities(case.plane).invocations(case.queue, state=state, owner="a")
        same([row["id"] for row in rows], [case.id("x2"), case.id("a1")], "the jobs of one owner")


def fair_serves_the_owner_who_waited_longest(case: Case) -> None:
    """Owners take turns, each with their oldest job. Jobs without an owner count as those of one owner."""
    _submit(case, "x1 x2 c1 c2 c3 c4 a1 a2 x3 b1")
    same(_run_all(case), "x1 c1 a1 b1 x2 c2 a2 x3 c3 c4", "claims")
    _submit(case, "c5 a3 b2")
    same(_run_all(case), "b2 a3 c5", "claims after the queue was empty")


def fair_serves_the_owner_with_the_fewest_running_jobs(case: Case) -> None:
    """A running job counts against its owner, even if another owner was served later."""
    _submit(case, "a1 a2 b1 b2 b3")
    same(_name(case.claim("other", kind=FAIR, lease=600)), "a1", "the first claim")
    same(_run_all(case), "b1 b2 b3 a2", "claims while that job runs")


def fair_keeps_priorities_and_delays(case: Case) -> None:
    """Owners take turns only within the highest priority that has a due job."""
    _submit(case, "b1")
    _submit(case, "a1 a2 a3", priority=1.0)
    _submit(case, "c1", priority=1.0, delay=0.01)
    _submit(case, "d1", priority=2.0, delay=600.0)
    lapse()
    same(_run_all(case), "a1 c1 a2 a3 b1", "claims")


def fair_takes_a_lapsed_job_first(case: Case) -> None:
    """The job of a dead worker does not wait for another turn."""
    _submit(case, "a1 a2 b1 c1")
    case.plane.ack(case.claim(kind=FAIR).id, "w")
    case.claim("dead", kind=FAIR, lease=0.01)
    lapse()
    same(_run_all(case), "b1 c1 a2", "claims")


def fair_holds_under_a_limit(case: Case) -> None:
    """A queue's limits apply, and owners still take turns."""
    _submit(case, "a1 a2 a3 b1 b2")
    capabilities(case.plane).set_limits(case.queue, Limits(paused=True))
    same(_run_all(case), "", "claims in a paused queue")
    capabilities(case.plane).set_limits(case.queue, Limits(running=1))
    same(_run_all(case), "a1 b1 a2 b2 a3", "claims")


def fair_holds_for_concurrent_claims(case: Case) -> None:
    """Workers that claim at the same time serve different owners, and so does one claim of several jobs."""
    _submit(case, "a1 a2 a3 b1 b2 b3 c1 c2 c3")
    claims = together(3, lambda n: case.claim(f"w{n}", kind=FAIR))
    same(sorted(map(_name, claims)), ["a1", "b1", "c1"], "concurrent claims")
    claims = case.plane.claim_many(case.queue, "w", 3, kind=FAIR)
    same([*map(_name, claims)], ["a2", "b2", "c2"], "claim_many")


def waiting_jobs_are_counted(case: Case) -> None:
    """`jobs_ahead` follows the order in which the queue is served, and `owner_counts` has each owner."""
    plane = capabilities(case.plane)
    _submit(case, "a1 a2 a3 a4 b1 b2 x1")
    _submit(case, "c1", delay=600.0)
    same(plane.jobs_ahead(case.id("b1")), 4, "jobs ahead before any fair claim")
    case.claim(kind=FAIR)
    ahead = [plane.jobs_ahead(case.id(name)) for name in ("a1", "c1", "b1", "x1", "a2", "b2", "a4")]
    same(ahead, [None, None, 0, 1, 2, 3, 5], "jobs ahead")
    counts = {
        each.owner: (each.queued, each.running) for each in plane.owner_counts() if each.queue == case.queue
    }
    same(counts, {"a": (3, 1), "b": (2, 0), "c": (1, 0), None: (1, 0)}, "owner_counts")
