"""The routes that say who uses the workers: members, and notebooks that keep a process there."""

from __future__ import annotations

from typing import Any, Final

from lakeshore.base.caching import remember
from lakeshore.planes import protocol
from lakeshore.planes.holders import Holder, Wish
from lakeshore.server import access
from lakeshore.server.context import PRODUCERS, WORKERS, Call, Routes, ServerContext, serves
from lakeshore.server.fields import Fields, flag, name, nested, number, several, whole
from lakeshore.server.namespaces import NamespaceStore
from lakeshore.server.openapi import content_of
from lakeshore.states import State

_SLOT: Final = name("The id of the worker's slot.")
_QUEUE: Final = name("The worker's queue.")
_PROCESS: Final = name("The id that a kernel gives to the process of its cells.")
HOLDER: Final = Fields(
    worker_id=_SLOT,
    queue=_QUEUE,
    host=name("The worker's host name."),
    process=_PROCESS,
    pid=whole("The id of the kept process on that host.", 0, 2**31 - 1),
    idle_since=number("When the last cell finished, or null while a cell is running.", 0, default=None),
    has_objects=flag("Whether the process has the notebook's objects.", default=False),
    uses_gpu=flag("Whether the process has opened a GPU.", default=False),
    n_slots=whole("The number of workers that the queue may have on that host.", 1, 2**31 - 1, default=1),
    is_released=flag("Whether the worker has been asked to end the process.", default=False),
)
FORGET: Final = Fields(queue=_QUEUE, worker_id=_SLOT)
RELEASE: Final = Fields(queue=_QUEUE, worker_id=_SLOT, process=_PROCESS)
_SEARCHED_JOBS: Final = 1000
"""How many of the newest jobs in each state are searched for the cell that a process has run."""
_CACHED_OWNERS: Final = 10_000
_COUNT = Fields(queue=name(), owner=name(default=None), queued=whole(), running=whole())
_CALLER = content_of(
    user=name(default=None),
    is_member=flag(),
    may_start_workers=flag("Whether the token can start workers that run only its user's jobs."),
)


class HolderRoutes(Routes):
    """The handlers of the routes for holders."""

    def __init__(self, context: ServerContext) -> None:
        super().__init__(context)
        self._owners: dict[tuple[str, str, str], str | None] = {}

    @serves(protocol.HOLDERS, rule=access.READS, answers=content_of(holders=several(nested(HOLDER))))
    async def holders(self, call: Call) -> dict[str, Any]:
        """List the workers that keep a notebook's process."""
        holders = await self._context.read(call.plane.holders)
        return {"holders": [holder._asdict() for holder in holders]}

    @serves(
        protocol.HOLDER_REPORT,
        WORKERS,
        rule=access.OWN_WORKER,
        body=HOLDER,
        answers=content_of(released=flag()),
    )
    async def report(self, call: Call) -> dict[str, Any]:
        """Record that a worker keeps a notebook's process, and return whether it should end that process."""
        holder = Holder.from_data(dict(call.body))
        if call.token is not None:
            await self._owner_of(call, holder)  # the process may outlive the jobs that show its owner
        return {"released": await self._context.write(call.plane.report_holder, holder)}

    @serves(protocol.HOLDER_FORGET, WORKERS, rule=access.OWN_WORKER, body=FORGET)
    async def forget(self, call: Call) -> dict[str, Any]:
        """Record that a worker no longer keeps a notebook's process."""
        await self._context.write(call.plane.forget_holder, call.body["queue"], call.body["worker_id"])
        return {"ok": True}

    @serves(protocol.HOLDER_RELEASE, PRODUCERS, rule=access.IN_HANDLER, body=RELEASE)
    async def release(self, call: Call) -> dict[str, Any]:
        """Ask a worker to end a notebook's process, and return whether it keeps that process."""
        if call.token is not None and call.token.is_member:
            holders = await self._context.read(call.plane.holders)
            holder = next((each for each in holders if call.body.items() <= each._asdict().items()), None)
            if holder is None:
                return {"ok": False}
            access.check_owner(call.token, await self._owner_of(call, holder), "this process")
        return {"ok": await self._context.write(call.plane.release_holder, **call.body)}

    async def _owner_of(self, call: Call, holder: Holder) -> str | None:
        key = (call.ns, holder.worker_id, holder.process)
        if key in self._owners:
            return self._owners[key]
        owner = await self._context.read(_find_owner, call.plane.whole, holder)
        return remember(self._owners, key, owner, most=_CACHED_OWNERS)


def _find_owner(plane: NamespaceStore, holder: Holder) -> str | None:
    """Return the owner of the cells that a holder's process has run. Blocks."""
    for state in (State.RUNNING, State.SUCCEEDED, State.FAILED, State.CANCELLED):
        for job in plane.invocations(holder.queue, state=state, limit=_SEARCHED_JOBS):
            if job.get("owner") and job["worker_id"] == holder.worker_id:
                wish = Wish.in_envelope(plane.envelope(job["id"]))
                if wish is not None and wish.process == holder.process:
                    return job.get("owner")
    return None


class SharingRoutes(Routes):
    """The handlers of these routes, none of which changes anything."""

    @serves(protocol.CALLER, rule=access.READS, answers=_CALLER)
    async def caller(self, call: Call) -> dict[str, Any]:
        """Return the user of a personal token, or null, and whether it may only change that user's work."""
        is_member = not access.may_change(call.token, None)
        return {"user": call.user, "is_member": is_member, "may_start_workers": is_member}

    @serves(protocol.OWNERS, rule=access.READS, answers=content_of(owners=several(nested(_COUNT))))
    async def owners(self, call: Call) -> dict[str, Any]:
        """Count the queued and running jobs by queue and owner."""
        counts = await self._context.read_repeatedly(call.plane.owner_counts)
        return {"owners": [count._asdict() for count in counts]}

    @serves(protocol.AHEAD, rule=access.READS, answers=content_of(count=whole(default=None)))
    async def ahead(self, call: Call) -> dict[str, Any]:
        """Count the queued jobs that start before a job, or return null unless it only needs a worker."""
        return {"count": await self._context.read_repeatedly(call.plane.jobs_ahead, call.names["id"])}
