"""The routes for holders: the worker slots that keep a notebook's process between its cells."""

from __future__ import annotations

from typing import Any, Final

from lakeshore.planes import protocol
from lakeshore.planes.holders import Holder
from lakeshore.server.context import PRODUCERS, WORKERS, Call, Routes, serves
from lakeshore.server.fields import Fields, flag, name, nested, number, several, whole
from lakeshore.server.openapi import content_of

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


class HolderRoutes(Routes):
    """The handlers of the routes for holders."""

    @serves(protocol.HOLDERS, answers=content_of(holders=several(nested(HOLDER))))
    async def holders(self, call: Call) -> dict[str, Any]:
        """List the workers that keep a notebook's process."""
        holders = await self._context.read(call.plane.holders)
        return {"holders": [holder._asdict() for holder in holders]}

    @serves(protocol.HOLDER_REPORT, WORKERS, body=HOLDER, answers=content_of(released=flag()))
    async def report(self, call: Call) -> dict[str, Any]:
        """Record that a worker keeps a notebook's process, and return whether it should end that process."""
        holder = Holder.from_data(dict(call.body))
        return {"released": await self._context.write(call.plane.report_holder, holder)}

    @serves(protocol.HOLDER_FORGET, WORKERS, body=FORGET)
    async def forget(self, call: Call) -> dict[str, Any]:
        """Record that a worker no longer keeps a notebook's process."""
        await self._context.write(call.plane.forget_holder, call.body["queue"], call.body["worker_id"])
        return {"ok": True}

    @serves(protocol.HOLDER_RELEASE, PRODUCERS, body=RELEASE)
    async def release(self, call: Call) -> dict[str, Any]:
        """Ask a worker to end a notebook's process, and return whether it keeps that process."""
        return {"ok": await self._context.write(call.plane.release_holder, **call.body)}
