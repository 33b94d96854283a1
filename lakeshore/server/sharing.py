"""The routes that tell the members of a lab who they are, and whose jobs are waiting."""

from __future__ import annotations

from typing import Any

from lakeshore.planes import protocol
from lakeshore.server import access
from lakeshore.server.context import Call, Routes, serves
from lakeshore.server.fields import Fields, flag, name, nested, several, whole
from lakeshore.server.openapi import content_of

_COUNT = Fields(queue=name(), owner=name(default=None), queued=whole(), running=whole())
_CALLER = content_of(
    user=name(default=None),
    is_member=flag(),
    may_start_workers=flag("Whether the token can start workers that run only its user's jobs."),
)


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
