"""Dependencies between jobs: start a job when its dependencies succeed, and fail it when one does not.

A waiting job is queued with a `not_before` in the year 10000, so claims do not need to know about
dependencies. Everything here runs in the transaction of the submit or the completion that causes it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Container, Iterable
from typing import Any, Final, NamedTuple

from lakeshore.errors import DispatchError, UnknownInvocation
from lakeshore.planes.contract import Submission
from lakeshore.planes.store.engine import Transaction
from lakeshore.planes.store.sentinels import IN_TURN, WAITING
from lakeshore.states import TERMINAL, State

_ENDINGS: Final = {State.FAILED: "failed", State.CANCELLED: "was cancelled"}


class Affected(NamedTuple):
    """The effects of finished jobs on their dependents.

    Attributes
    ----------
    queues : set of str
        The queues of dependents that may be able to start.
    failed : list of str
        The ids of dependents that failed.
    """

    queues: set[str]
    failed: list[str]


def add(
    tx: Transaction, ns: str, jobs: Iterable[Submission], in_turn: Collection[str], now: float
) -> Affected:
    """Record the dependencies of new jobs, and start or fail the jobs whose dependencies have finished.

    `in_turn` is as for `StoreBase._insert_jobs`.

    Raises
    ------
    UnknownInvocation
        If a dependency does not exist.
    """
    edges: list[dict[str, Any]] = []
    for job in jobs:
        kinds = dict.fromkeys(job.after_any, IN_TURN if job.id in in_turn else 1) | dict.fromkeys(
            job.after, 0
        )
        edges += [
            {"ns": ns, "id": job.id, "needs": needs, "any_ending": kind, "delay": job.delay}
            for needs, kind in kinds.items()
        ]
    states = {}
    for needs in sorted({edge["needs"] for edge in edges}):
        found = tx.rows("needed", {"ns": ns, "id": needs})
        if not found:
            raise UnknownInvocation(
                f"submit: dependency {needs!r} not found in namespace {ns!r}. Check the id. A dependency "
                "must be submitted before the jobs that depend on it, or in the same submit_many call."
            )
        states[needs] = State(found[0].state)
    tx.run_many("add_dependency", edges)
    ended = {id: state for id, state in states.items() if state in TERMINAL}
    return end(tx, ns, ended.items(), now, earlier=ended)


def end(
    tx: Transaction, ns: str, ended: Iterable[tuple[str, State]], now: float, *, earlier: Container[str] = ()
) -> Affected:
    """Start the dependents whose last dependency is in `ended`, and fail those whose dependency failed.

    The jobs in `earlier` ended before this transaction, and have already passed on their turn in a schedule.
    """
    affected = Affected(set(), [])
    todo = deque(ended)
    closed: list[dict[str, Any]] = []
    while todo:
        id, state = todo.popleft()
        succeeded, failing = state is State.SUCCEEDED, []
        if not succeeded and id not in earlier:
            _pass_turn(tx, ns, id)
        for dependent in tx.rows("dependents", {"ns": ns, "id": id}):
            if succeeded or dependent.any_ending:
                closed.append({"ns": ns, "id": dependent.id, "needs": id, "now": now})
                if dependent.is_waiting:
                    affected.queues.add(dependent.queue)
            elif dependent.is_waiting:
                failing.append(dependent.id)
        if failing:
            error = f"DependencyFailed: it waited for job {id}, which {_ENDINGS[state]}"
            rows = [{"ns": ns, "id": waiter, "error": error, "now": now} for waiter in failing]
            tx.run_many("fail_dependent", rows)
            todo += [(waiter, State.FAILED) for waiter in failing]
            affected.failed.extend(failing)
    if closed:
        tx.run_many("close_dependency", closed)
        tx.run_many("start_waiting", list({row["id"]: row for row in closed}.values()))
    return affected


def _pass_turn(tx: Transaction, ns: str, id: str) -> None:
    """Make the later jobs of a schedule wait for the earlier ones, if job `id` finished out of turn."""
    for edge in tx.rows("open_turns", {"ns": ns, "id": id}):
        if any(job.state not in TERMINAL for job in tx.rows("needed", {"ns": ns, "id": edge.needs})):
            turn = {"ns": ns, "id": id, "needs": edge.needs}
            tx.rows("pass_turn", turn)
            tx.rows("pass_last_turn", turn)


def requeue(tx: Transaction, ns: str, id: str, requeue_row: Callable[[str], object]) -> None:
    """Restore the dependencies of a requeued job, and requeue the dependents that failed because of it.

    Queued jobs that depend on any of these jobs through `after_any`, such as notifications, wait again.

    Raises
    ------
    DispatchError
        If one of the job's dependencies has failed, was cancelled or was deleted.
    """
    rows = tx.rows("needs", {"ns": ns, "id": id})
    open_needs = {row.needs: row.state for row in rows if row.open}
    for needs, state in open_needs.items():
        if _blocks(state):
            problem = (
                "was deleted. Submit the call again as a new job instead"
                if state is None
                else (
                    f"{_ENDINGS[state]}. Requeue the dependency instead; that also requeues the jobs that "
                    "failed because of it"
                )
            )
            raise DispatchError(f"requeue: job {id!r} depends on {needs!r}, which {problem}.")
    if open_needs:
        tx.rows("wait_again", {"ns": ns, "id": id, "not_before": WAITING})
    todo = deque([id])
    while todo:
        each = todo.popleft()
        for dependent in tx.rows("followers", {"ns": ns, "id": each}):
            edge = {"ns": ns, "id": dependent.id, "needs": each, "not_before": WAITING}
            tx.rows("reopen_dependency", edge)  # the earlier completion does not count
            if dependent.never_started and not _is_blocked(tx, edge):
                requeue_row(dependent.id)
                todo.append(dependent.id)
            tx.rows("wait_again", edge)


def _blocks(state: str | None) -> bool:
    """Return whether a dependency in this state (None if deleted) cannot succeed without a requeue."""
    return state is None or state in _ENDINGS


def _is_blocked(tx: Transaction, edge: dict[str, Any]) -> bool:
    """Return whether a job has a blocking dependency other than the one in `edge`.

    The search widens from that edge, so requeuing the n dependencies of a job reads O(n log n) rows in any
    order.
    """
    n = 4
    while True:
        rows = tx.rows("needs_around", {**edge, "n": n})
        if any(row.open and _blocks(row.state) for row in rows):
            return True
        if len(rows) < n:
            return False
        n *= 4
