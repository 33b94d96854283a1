"""What a *member*, the holder of a personal producer token, may do.

Each route declares a `Rule`, which runs before the handler of a member's request. A route without a rule
refuses members, so a new route cannot change the work of other owners by accident. What a token may read is
not up to a route: see `lakeshore.server.privacy`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from lakeshore.planes.contract import check_id
from lakeshore.server.context import Call, Rule
from lakeshore.server.http import Refusal
from lakeshore.server.tokens import Token

READS: Final = Rule()
"""The route changes nothing that has an owner."""
IN_HANDLER: Final = Rule()
"""The handler limits its own changes."""


def may_change(token: Token | None, owner: str | None) -> bool:
    """Return whether a token whose role allows a change may apply it to the work of this owner."""
    return token is None or not token.is_member or token.user == owner


def check_owner(token: Token | None, owner: str | None, what: str) -> None:
    """Raise `Refusal` (403) unless a token may change `what`, such as ``job 'x'``."""
    if may_change(token, owner):
        return
    if owner is None:
        raise Refusal(
            "forbidden", f"{what} has no owner, so a personal token needs the admin role to change it."
        )
    raise Refusal("forbidden", f"{what} belongs to {owner}, and only its owner or an admin can change it.")


def check_jobs(call: Call, ids: Iterable[str]) -> None:
    """Raise `Refusal` unless the caller may change all of these jobs that exist. Blocks."""
    for id, owner in call.plane.owners_of([check_id(id) for id in ids]).items():
        check_owner(call.token, owner, f"job {id!r}")


def own_job(id_in: Callable[[Call], str]) -> Rule:
    """Return the rule of a route that changes one job."""
    return Rule(lambda call: check_jobs(call, [id_in(call)]))


def check_worker(call: Call) -> None:
    """Raise `Refusal` if the worker id of a member's request is that of somebody else's worker. Blocks."""
    worker_id = call.body["worker_id"]
    if call.user is not None and worker_id is not None and not call.plane.may_use_id(call.user, worker_id):
        message = f"the worker id {worker_id!r} is in use by a worker that is not yours. Choose another id."
        raise Refusal("forbidden", message)


OWN_WORKER: Final = Rule(check_worker)
"""The route speaks for a worker. Any claim that it makes is limited to the member's jobs."""
OWN_CLAIM: Final = own_job(lambda call: call.body["invocation_id"])
"""The route reports on a claim, which the handler verifies."""


def own_schedule(name_in: Callable[[Call], str]) -> Rule:
    """Return the rule of a route that changes the schedule with a stored name."""

    def check(call: Call) -> None:
        for schedule in call.plane.schedules():
            if schedule.name == name_in(call):
                check_owner(call.token, schedule.owner, f"schedule {schedule.name!r}")

    return Rule(check)


def shared(action: str) -> Rule:
    """Return the rule of a route that refuses members. `action` is a phrase such as ``pause a queue``."""

    def check(call: Call) -> None:
        message = f"a personal token needs the admin role to {action}, because that affects other users."
        raise Refusal("forbidden", message)

    return Rule(check)
