"""The state that a kernel keeps for `%%lakeshore submit` and `run`. It survives reloading the extension."""

from __future__ import annotations

import atexit
import contextlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from lakeshore.cell_jobs.client.hashes import HashGuard
from lakeshore.cell_jobs.client.unloaded import Unloaded
from lakeshore.cell_jobs.held.hook import StatementHook
from lakeshore.cell_jobs.reuse.history import saved
from lakeshore.cell_jobs.reuse.kernel_jobs import KernelJobs
from lakeshore.cell_jobs.reuse.late_start import varying_among
from lakeshore.cell_jobs.reuse.light_record import LightRecord
from lakeshore.cell_jobs.reuse.lineage import Lineage
from lakeshore.cells.set_up.recorder import recording
from lakeshore.notebook.notes import listed

if TYPE_CHECKING:
    from lakeshore.shipping.project import Wanted


@dataclass(slots=True)
class Session:
    """The state of one kernel.

    Attributes
    ----------
    light, lineage
        The record of the statements that `submit` needs, and what `observe_all` adds to it for `run`.
    hook : StatementHook
        Has the kernel's record of held variables.
    wanted : dict
        The files that the jobs of each cell have lacked on a host, by the cell's tag.
    """

    light: LightRecord
    lineage: Lineage
    hook: StatementHook
    hashes: HashGuard
    jobs: KernelJobs
    unloaded: Unloaded
    wanted: dict[str, Wanted] = field(default_factory=dict)
    _has_noted_late_start: bool = False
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

    def observe_all(self) -> None:
        """Also record how variables are computed, for the rest of the kernel's life."""
        self.lineage.follow()
        self.jobs.unobserved_until = self.lineage.late_since or 0.0

    def late_start_notes(self, inputs: Iterable[str]) -> list[str]:
        """Return the note for the first job that a new kernel may not recognize, given its variables."""
        if self.lineage.late_since is None or self._has_noted_late_start:
            return []
        names = varying_among(inputs, self.light, self.lineage.variables)
        if not names:
            return []
        self._has_noted_late_start = True
        note = (
            f"this job may not be found again after a restart, because {listed(names)} may then differ, "
            "and the earlier cells were observed only for submit. The notebook's next kernel observes all "
            "cells, unless LAKESHORE_OBSERVE is submit"
        )
        return [note]

    def saved_statements(self, redacted: Callable[[str], str]) -> saved.Saved:
        """Return the recorded statements, without credentials, for a save of the durable kernel."""
        return saved.to_saved(self.lineage.history, redacted, is_running=self.lineage.is_in_statement)


def session_of(shell: Any) -> Session:
    """Return the session of a shell."""
    if "_lakeshore_session" not in vars(shell):
        light = LightRecord(shell)
        lineage = Lineage(shell, light)
        jobs = KernelJobs(lineage.replaced)
        unloaded = Unloaded(shell)
        hook = StatementHook(shell, unloaded)
        hashes = HashGuard(shell, lineage.variables)
        shell._lakeshore_session = Session(light, lineage, hook, hashes, jobs, unloaded)
    session: Session = shell._lakeshore_session
    return session
