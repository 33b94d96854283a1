"""The routes for holders: the worker slots that keep a notebook's process between its cells."""

from __future__ import annotations

from typing import Any, Final

from lakeshore.planes import protocol
from lakeshore.planes.holders import Holder
from lakeshore.server.context import PRODUCERS, WORKERS, Call, ServerContext
from lakeshore.server.fields import Fields, flag, name, nested, number, several, whole
from lakeshore.server.openapi import ApiRoute, content_of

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


def holder_routes(context: ServerContext) -> list[ApiRoute]:
    """Return the routes for holders."""
    routes = HolderRoutes(context)
    route = context.route
    ok = content_of(ok=flag())
    return [
        route(protocol.HOLDERS, routes.holders, answers=content_of(holders=several(nested(HOLDER)))),
        route(
            protocol.HOLDER_REPORT, routes.report, WORKERS, body=HOLDER, answers=content_of(released=flag())
        ),
        route(protocol.HOLDER_FORGET, routes.forget, WORKERS, body=FORGET, answers=ok),
        route(protocol.HOLDER_RELEASE, routes.release, PRODUCERS, body=RELEASE, answers=ok),
    ]


class HolderRoutes:
    """The handlers of the routes for holders."""

    def __init__(self, context: ServerContext) -> None:
        self._context = context

    async def holders(self, call: Call) -> dict[str, Any]:
        """List the workers that keep a notebook's process."""
        holders = await self._context.read(call.plane.holders)
        return {"holders": [holder._asdict() for holder in holders]}

    async def report(self, call: Call) -> dict[str, Any]:
        """Record that a worker keeps a notebook's process, and return whether it should end that process."""
        holder = Holder.from_data(dict(call.body))
        return {"released": await self._context.write(call.plane.report_holder, holder)}

    async def forget(self, call: Call) -> dict[str, Any]:
        """Record that a worker no longer keeps a notebook's process."""
        await self._context.write(call.plane.forget_holder, call.body["queue"], call.body["worker_id"])
        return {"ok": True}

    async def release(self, call: Call) -> dict[str, Any]:
        """Ask a worker to end a notebook's process, and return whether it keeps that process."""
        body = call.body
        release = call.plane.release_holder
        return {"ok": await self._context.write(release, body["queue"], body["worker_id"], body["process"])}
