"""The state that a kernel keeps for `%%lakeshore run`. It survives reloading the extension."""

from __future__ import annotations

import atexit
import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from lakeshore.cell_jobs.client.hashes import HashGuard
from lakeshore.cell_jobs.client.unloaded import Unloaded
from lakeshore.cell_jobs.held.hook import StatementHook
from lakeshore.cell_jobs.reuse.history import saved
from lakeshore.cell_jobs.reuse.kernel_jobs import KernelJobs
from lakeshore.cell_jobs.reuse.lineage import Lineage
from lakeshore.cells.set_up.recorder import recording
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

    def start_recording(self, shell: Any) -> None:
        """Record how variables are computed, and the settings of libraries, from now on."""
        # Otherwise the garbage collector would remove the patches, after Python has emptied `sys`.
        atexit.register(self.stop_recording)
        self.lineage.start()
        self._watches.enter_context(recording(shell, is_kernel=True))

    def stop_recording(self) -> None:
        """Undo `start_recording`."""
        atexit.unregister(self.stop_recording)
        self._watches.close()
        self.lineage.stop()

    def saved_statements(self, redacted: Callable[[str], str]) -> saved.Saved:
        """Return the recorded statements, without credentials, for a save of the durable kernel."""
        return saved.to_saved(self.lineage.history, redacted, is_running=self.lineage.is_in_statement)


def session_of(shell: Any) -> Session:
    """Return the session of a shell."""
    if "_lakeshore_session" not in vars(shell):
        lineage = Lineage(shell)
        jobs = KernelJobs(lineage.replaced)
        unloaded = Unloaded(shell)
        hook = StatementHook(shell, unloaded)
        hashes = HashGuard(shell, lineage.variables)
        shell._lakeshore_session = Session(lineage, hook, hashes, jobs, unloaded)
    session: Session = shell._lakeshore_session
    return session
