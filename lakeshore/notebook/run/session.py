"""The state that a kernel keeps for `%%lakeshore run`. It survives reloading the extension."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field
from typing import Any

from lakeshore.cells.set_up.recorder import recording
from lakeshore.notebook.held.hook import StatementHook
from lakeshore.notebook.run.hashes import HashGuard
from lakeshore.notebook.run.unloaded import Unloaded
from lakeshore.reuse.kernel_jobs import KernelJobs
from lakeshore.reuse.lineage import Lineage
from lakeshore.shipping.project import Wanted


@dataclass(slots=True)
class Session:
    """The state of one kernel.

    Attributes
    ----------
    hook : StatementHook
        Has the kernel's record of held variables.
    wanted : dict
        The files that the jobs of each cell have lacked on a host, by the cell's tag.
    """

    lineage: Lineage
    hook: StatementHook
    hashes: HashGuard
    jobs: KernelJobs
    unloaded: Unloaded
    wanted: dict[str, Wanted] = field(default_factory=dict)
    _watches: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)

    def watch_settings(self, shell: Any) -> None:
        """Record the settings of libraries from now on."""
        self._watches.enter_context(recording(shell, is_kernel=True))

    def stop_watching_settings(self) -> None:
        """Undo `watch_settings`."""
        self._watches.close()


def session_of(shell: Any) -> Session:
    """Return the session of a shell."""
    if "_lakeshore_session" not in vars(shell):
        lineage = Lineage(shell)
        jobs = KernelJobs(lineage.replaced)
        unloaded = Unloaded(shell)
        hook = StatementHook(shell, unloaded)
        shell._lakeshore_session = Session(lineage, hook, HashGuard(shell), jobs, unloaded)
    session: Session = shell._lakeshore_session
    return session
