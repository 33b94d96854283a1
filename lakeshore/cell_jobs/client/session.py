"""The state that a kernel keeps for `%%lakeshore submit` and `run`. It survives reloading the extension."""

from __future__ import annotations

import atexit
import contextlib
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from lakeshore.cell_jobs.client.hashes import HashGuard
from lakeshore.cell_jobs.client.unloaded import Unloaded
from lakeshore.cell_jobs.held.hook import StatementHook
from lakeshore.cell_jobs.reuse.kernel_jobs import KernelJobs
from lakeshore.cell_jobs.reuse.light_record import LightRecord
from lakeshore.cells.set_up.recorder import recording

if TYPE_CHECKING:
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

    light: LightRecord
    hook: StatementHook
    hashes: HashGuard
    jobs: KernelJobs
    unloaded: Unloaded
    wanted: dict[str, Wanted] = field(default_factory=dict)
    _watches: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)

    def start_recording(self, shell: Any) -> None:
        """Record the statements, and the settings of libraries, from now on."""
        # Otherwise the garbage collector would remove the patches, after Python has emptied `sys`.
        atexit.register(self.stop_recording)
        self.light.start()
        self._watches.enter_context(recording(shell, is_kernel=True))

    def stop_recording(self) -> None:
        """Undo `start_recording`."""
        atexit.unregister(self.stop_recording)
        self._watches.close()
        self.light.stop()


def session_of(shell: Any) -> Session:
    """Return the session of a shell."""
    if "_lakeshore_session" not in vars(shell):
        light = LightRecord(shell)
        jobs = KernelJobs()
        unloaded = Unloaded(shell)
        hook = StatementHook(shell, unloaded)
        hashes = HashGuard(shell)
        shell._lakeshore_session = Session(light, hook, hashes, jobs, unloaded)
    session: Session = shell._lakeshore_session
    return session
