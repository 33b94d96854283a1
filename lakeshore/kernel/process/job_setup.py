"""What a notebook has set up for its own jobs. After a recovery, they must not silently run elsewhere."""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from lakeshore.cells.resume.aspects import Aspect, Rebuild
from lakeshore.planes import default
from lakeshore.planes.base import capabilities
from lakeshore.planes.hosted import host_of

if TYPE_CHECKING:
    from lakeshore.planes.ssh.plane import SshDispatch


class _Choice(NamedTuple):
    """A plane that a cell has made the default. It has no address if opening it may need a secret."""

    namespace: str = ""
    agent: str | None = None
    environment: str | None = None
    file: Path | None = None


class DefaultPlane(Aspect):
    """The effect of ``connect`` and ``%lakeshore plane``, and the queues that use the default plane."""

    def reduce(self, obj: Any) -> Rebuild | None:
        """Let the default plane of the next process stand for that of this one."""
        plane = default.chosen_plane()
        if plane is None:
            return None
        is_queue = type(obj) is getattr(sys.modules.get("lakeshore.queues.sync"), "SyncQueue", None)
        if is_queue and obj.plane is plane:
            return Rebuild(partial(obj.__class__, kind=obj.kind, temperature=obj.temperature), (obj.name,))
        return Rebuild(default.default_plane, ()) if obj is plane else None

    def facts(self) -> _Choice | None:
        """Describe the default plane, unless the environment variables decide it."""
        plane = default.chosen_plane()
        if not default.is_overridden():
            return None
        if plane is None:
            return _Choice()
        own = capabilities(plane)
        if (agent := default.agent_url(plane)) is not None:
            environment = (host_of(plane).placement() or {}).get("environment")
            return _Choice(cast("SshDispatch", plane).namespace, agent, environment)
        if own.path is not None:
            return _Choice(own.variables()["LAKESHORE_NAMESPACE"], file=own.path)
        return _Choice()

    def prepare(self, facts: _Choice | None) -> None:
        """Choose the plane again, without contacting its host."""
        if facts is None:
            return
        default.block_default_plane(
            "the kernel was restored without its choice of where jobs go. Run the cell with `%lakeshore "
            "connect` or `%lakeshore plane` again."
        )
        if facts.agent is not None:
            from lakeshore.planes.ssh.own_host import plane_at  # these would delay the kernel's start

            plane = plane_at(facts.agent, facts.namespace)
            plane._known.earlier_id = facts.environment
            default.set_default_plane(plane)
        elif facts.file is not None:
            from lakeshore.planes.sqlite import Dispatch

            default.set_default_plane(Dispatch(facts.file, ns=facts.namespace))


def lost_workers() -> dict[str, str]:
    """Return the entries of `Save.missing` for the workers that end with this process."""
    workers = getattr(sys.modules.get("lakeshore.notebook.kernel_workers"), "_workers", {})
    return {
        f"the worker of queue {worker.queue!r}": "start it again with `%lakeshore worker start`"
        for worker in list(workers.values())
        if worker.running and not worker.is_detached
    }
