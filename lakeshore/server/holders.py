"""The routes for holders: the worker slots that keep a notebook's process between its cells."""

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
