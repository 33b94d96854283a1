"""Actions that change jobs, queues and schedules.

Each action is one function that returns data. Front ends parse the arguments, ask for confirmation, and
render the outcome.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from lakeshore.base.text import nearest
from lakeshore.errors import DispatchError, NotSupported, PlaneUnavailable
from lakeshore.ids import new_id
from lakeshore.operations.find import is_generated, rows_of
from lakeshore.operations.ownership import own_jobs
from lakeshore.operations.status import origin_of
from lakeshore.operations.summary import name_of
from lakeshore.planes.base import capabilities, existing_row
from lakeshore.planes.contract import Plane
from lakeshore.planes.kernel_queues import kernel_of
from lakeshore.planes.owners import SHARED, user_of
from lakeshore.planes.schedules import submissions_for
from lakeshore.planes.search import check_new_name, is_name_tag
from lakeshore.states import TRANSITIONS, State

SCHEDULE_ACTIONS: Final = ("run", "pause", "resume", "remove")
_REQUEUEABLE: Final = (State.FAILED, State.CANCELLED)


def states_for(verb: str) -> list[State]:
    """Return the states of the jobs that ``cancel``, ``interrupt`` or ``requeue`` can change."""
    verb = "cancel" if verb == "interrupt" else verb
    (sources,) = (transition.sources for transition in TRANSITIONS if transition.verb == verb)
    return sorted(sources)


def select(plane: Plane, queue: str | None, states: Iterable[str]) -> list[str]:
    """Return the ids of the `own_jobs` in these states, newest first. None means all but kernels' queues."""
    rows = rows_of(plane, queue, state=states, limit=sys.maxsize, **own_jobs(plane))
    return list(dict.fromkeys(row["id"] for row in rows if queue or not kernel_of(row["queue"])))


def cancel(plane: Plane, ids: Iterable[str]) -> dict[str, bool]:
    """Cancel jobs, and return for each id whether the job was queued or running.

    The newest job is cancelled first, because cancelling a dependency fails or starts its dependents.
    """
    outcomes = dict.fromkeys(ids, False)

    def submitted(id: str) -> tuple[float, str]:
        row = plane.get(id)
        return 0.0 if row is None else row["submitted_at"], id

    for id in sorted(outcomes, key=submitted, reverse=True) if len(outcomes) > 1 else list(outcomes):
        outcomes[id] = bool(plane.cancel(id))
    return outcomes


class Requeue(NamedTuple):
    """The outcome of `requeue` for one job.

    Attributes
    ----------
    requeued : bool
        Whether the job was queued again, either directly or together with a dependency.
    blocked_by : str or None
        The failed or cancelled dependency that must be requeued first.
    error : DispatchError or None
        The plane's rejection, if there is such a dependency.
    state : str or None
        The job's state, if that state is why the job was not requeued.
    """

    requeued: bool
    blocked_by: str | None = None
    error: DispatchError | None = None
    state: str | None = None

    @property
    def reason(self) -> str:
        """Why the job was not requeued, as a phrase that follows the job id."""
        if self.blocked_by is None:
            found = "the job no longer exists" if self.state is None else f"its state is {self.state}"
            return f"was not requeued: {found}. Only failed or cancelled jobs can be requeued."
        return f"depends on {self.blocked_by}, which did not succeed. Requeue that job first."


def requeue(plane: Plane, ids: Iterable[str], *, resume: bool = False) -> dict[str, Requeue]:
    """Queue failed or cancelled jobs again, and return the outcome for each id.

    The order of `ids` does not matter. A plane rejects a job while one of its dependencies is failed or
    cancelled, so rejected jobs are retried for as long as another job makes progress.

    Raises
    ------
    DispatchError
        If a job can never be requeued, for example because a dependency was deleted. The other jobs are
        requeued first.
    """
    rows: dict[str, Mapping[str, Any]] = {id: plane.get(id) or {} for id in ids}
    outcomes = dict.fromkeys(rows, Requeue(False))
    # Dependencies are usually older than their dependents, so in this order one pass is usually enough.
    pending = sorted(rows, key=lambda each: (rows[each].get("submitted_at") or 0.0, each))
    has_requeued = False
    while True:
        rejected: dict[str, DispatchError] = {}
        for id in pending:
            try:
                # A third-party plane may not accept `resume`.
                requeued = plane.requeue(id, resume=True) if resume else plane.requeue(id)
            except (PlaneUnavailable, NotSupported):
                raise
            except DispatchError as error:
                rejected[id] = error
            else:
                # Requeuing a job also requeues the jobs that failed because of it.
                has_followed = has_requeued and rows[id].get("state") in _REQUEUEABLE
                if requeued or has_followed:
                    outcomes[id] = Requeue(True)
                else:
                    row = plane.get(id)
                    outcomes[id] = Requeue(False, state=None if row is None else row["state"])
                has_requeued |= bool(requeued)
        if len(rejected) in (0, len(pending)):
            break
        pending = list(rejected)
    for id, rejection in rejected.items():
        if (origin := origin_of(plane, id)) == id:
            raise rejection
        outcomes[id] = Requeue(False, origin, rejection)
    return outcomes


def tag(plane: Plane, id: str, add: Iterable[str] = (), remove: Iterable[str] = ()) -> list[str]:
    """Add and remove tags, and return the job's resulting tags."""
    return capabilities(plane).tag(id, add, remove)


def share(plane: Plane, ids: Iterable[str], *, is_shared: bool) -> None:
    """Let the other users of a control plane read some jobs, or make these private again."""
    for id in ids:
        tag(plane, id, *(([SHARED], []) if is_shared else ([], [SHARED])))


def rename(plane: Plane, id: str, name: str) -> None:
    """Give a job another name, by which it is listed and found. Its original name undoes this.

    Raises
    ------
    ValueError
        If the name is invalid, or has the form of the names that cells get by default.
    UnknownInvocation
        If no job has this id.
    """
    row = existing_row(plane, id, "rename")
    add = []
    if name != name_of(plane, id):
        add.append(check_new_name(name))
        if is_generated(name):
            raise ValueError(f"name: {name!r} is reserved for the job of that cell. Choose another name.")
    remove = [each for each in row.get("tags") or () if is_name_tag(each)]
    tag(plane, id, add, remove)


def limit(
    plane: Plane,
    queue: str,
    *,
    running: int | None = None,
    per_minute: float | None = None,
    name: str | None = None,
    clear: bool = False,
) -> bool:
    """Set the limits of a queue, or of its jobs with one `name`. Return whether anything was written.

    A limit that is None is left unchanged, or is removed if `clear` is true.
    """
    given = {"running": running, "per_minute": per_minute}
    changes = {field: number for field, number in given.items() if clear or number is not None}
    if changes:
        capabilities(plane).change_limits(queue, changes, name)
    return bool(changes)


def set_paused(plane: Plane, queue: str, paused: bool) -> None:
    """Pause or resume a queue."""
    capabilities(plane).change_limits(queue, {"paused": paused})


def run_schedule(plane: Plane, name: str) -> str | None:
    """Submit a schedule's job now and return the job id, or None if there is no such schedule."""
    schedule = next((each for each in capabilities(plane).schedules() if each.name == name), None)
    if schedule is None:
        return None
    id = new_id()
    remote = capabilities(plane).remote
    # A job that a client submits belongs to that client.
    if remote is not None and schedule.owner != user_of(plane):
        return id if remote.run_schedule(name, id) else None
    return plane.submit_many(schedule.queue, submissions_for(schedule, id))[0]


def change_schedule(plane: Plane, name: str, action: str) -> bool:
    """Apply ``pause``, ``resume`` or ``remove`` to a schedule. Return False if there is no such schedule."""
    if action == "remove":
        return capabilities(plane).remove_schedule(name)
    return capabilities(plane).pause_schedule(name, {"pause": True, "resume": False}[action])


def schedule_not_found(plane: Plane, name: str) -> str:
    """Return the error message for an unknown schedule, including the names of the existing ones."""
    names = [schedule.name for schedule in capabilities(plane).schedules()]
    return (
        f"schedule {name!r} not found.{nearest(name, names)} Existing schedules: {', '.join(names) or 'none'}"
    )
