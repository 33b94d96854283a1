"""Keep ``%tensorboard`` from reusing a server that was killed with its kernel or its allocation."""

from __future__ import annotations

from types import ModuleType

from lakeshore.base.patching import Patches
from lakeshore.base.processes.identity import exists
from lakeshore.worker.patches.install import IN_KERNELS


def _omit_dead_servers(patches: Patches, manager: ModuleType) -> None:
    patches.add(
        lambda: manager,
        "get_all",
        lambda recorded: lambda: [server for server in recorded() if exists(server.pid)],
    )


IN_KERNELS.add("tensorboard.manager", _omit_dead_servers)
