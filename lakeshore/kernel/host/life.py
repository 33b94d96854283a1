"""The life of one process of a kernel: when it is idle, when it must shut down, and why it has ended."""

from __future__ import annotations

import asyncio
import math
import signal
import time
from dataclasses import dataclass, field
from typing import Final

from lakeshore import settings
from lakeshore.kernel.host.kernel_process import KernelProcess
from lakeshore.kernel.host.recovery import Death, stopped
from lakeshore.kernel.options import KernelOptions
from lakeshore.kernel.packets import Ending, Start
from lakeshore.kernel.saving.head import Save
from lakeshore.worker.outcome import how_ended

_EXIT_SECONDS: Final = 10.0
"""The time for exit handlers and for closing files. jupyter_client gives a plain kernel five seconds."""
IDLE_SECONDS: Final = 3600.0
_SLURM_SECONDS: Final = 1200.0
_UNNAMED_SECONDS: Final = 15.0
"""The limit for a detached kernel without a notebook, whose program has probably exited."""
_SAMPLE_SECONDS: Final = 10.0
_WORKING_SHARE: Final = 0.2
"""A thread or a program that a cell has left behind is at work if it uses this much of a core."""


@dataclass(eq=False)
class Life:
    """What the keeper knows about the current process.

    Attributes
    ----------
    earlier : Death
        How the previous process has ended.
    continues : bool
        Whether the cell that was running then gets another try.
    save, save_failure
        Its own latest save, and the reason if a later one has failed.
    is_loading : bool
        Whether it is loading a save. Only a process whose start is watched reports that.
    is_replaced, is_retiring : bool
        Whether it was asked to end for the sake of other variables, or because it has no work.
    is_exiting : bool
        Whether it has been told to exit as a plain kernel does.
    review : Task or None
        The check of whether the idle process may end.
    ends_at, stopped_cell_ends_at : float
        The monotonic times at which it is ended in any case, and if its interrupted cell still runs.
    """

    process: KernelProcess
    start: Start
    earlier: Death
    continues: bool
    started_at: float = field(default_factory=time.monotonic)
    tasks: list[asyncio.Task[None]] = field(default_factory=list)
    n_snapshots: int = 0
    save: Save | None = None
    save_failure: str | None = None
    was_ready: bool = False
    is_loading: bool = False
    is_replaced: bool = False
    is_retiring: bool = False
    is_exiting: bool = False
    review: asyncio.Task[None] | None = None
    ends_at: float = math.inf
    stopped_cell_ends_at: float = math.inf
    _expected: Death | None = None

    def end(self, seconds: float, death: Death) -> None:
        """Ask the process to save itself and leave, and have it ended after some seconds."""
        self._expected = self._expected or death
        if not self.is_exiting:
            self.ends_at = min(self.ends_at, time.monotonic() + (seconds if self.was_ready else 0.0))
        if seconds:
            self.process.ask_to_leave()

    def exit(self) -> None:
        """Interrupt the process and shut it down, as Jupyter does, and have it killed if it lingers."""
        if not self.is_exiting:
            self.is_exiting = True
            self.ends_at = time.monotonic() + (_EXIT_SECONDS if self.was_ready else 0.0)
            self.process.signal(signal.SIGINT)
            self.process.shut_down()

    async def on_last_save(self, *, is_closing: bool) -> Ending:
        """Shut down a process that has saved itself."""
        await self.on_leaving(None)
        self.exit()
        return Ending(keeps_variables=not self.is_replaced, is_requested=is_closing or self.is_replaced)

    def cancel_review(self) -> None:
        """Stop checking whether the process may end."""
        if self.review is not None:
            self.review.cancel()

    def replace(self, seconds: float, *, after: Death) -> None:
        """End the process, so that another one starts."""
        self.is_replaced = True
        self.is_retiring = False
        self.end(seconds, after)

    async def on_leaving(self, cannot_resume: str | None) -> None:
        """Note that the process is about to end, and wait for its last output."""
        if cannot_resume is not None:
            cause = self.earlier.cause or "the kernel was stopped"
            self._expected = Death(f"{cause}. The cell cannot resume, because {cannot_resume}", is_fatal=True)
        elif not self.is_replaced:
            self._expected = stopped()
        await self.process.settle()

    async def last_output(self) -> str:
        """Return a paragraph with the last output of a process that has ended, if it was watched."""
        output = self.process.last_output
        return "" if output is None else await asyncio.to_thread(output.report)

    def death(self, code: int) -> Death:
        """Describe the end of the process."""
        kills = self.process.memory_kills
        is_fatal = code >= 0 or (code == -signal.SIGKILL and kills.has_risen())
        return self._expected or Death(f"the kernel {how_ended(code, kills)}", is_fatal, is_crash=True)


def stay_text(id: str, losses: dict[str, str]) -> str:
    """Say why an idle kernel has not ended, and how to end it."""
    lines = "".join(f"\n  {name}: {why}" for name, why in losses.items())
    return (
        f"kernel {id} has kept its memory and any GPU while it was idle, because these might not come back:"
        f"{lines}\nTo release it anyway, run `%lakeshore kernel stop` in its notebook, or "
        f"`lakeshore kernel stop {id}`."
    )


class Idleness:
    """The time since a kernel's last work."""

    def __init__(self, options: KernelOptions) -> None:
        self._options = options
        self._worked_at = time.monotonic()
        self._sampled_at = time.monotonic()
        self._cpu_seconds = 0.0

    def note_work(self) -> None:
        """Start the time again."""
        self._worked_at = time.monotonic()

    def is_over(self, process: KernelProcess, *, is_attached: bool) -> bool:
        """Return whether the kernel has been idle for its limit."""
        limit = self._limit(is_attached=is_attached)
        now = time.monotonic()
        if now < self._worked_at + limit - _SAMPLE_SECONDS:
            return False
        elapsed = now - self._sampled_at
        if elapsed < min(_SAMPLE_SECONDS, limit / 2):
            return False
        used = process.cpu_seconds()
        is_working = used - self._cpu_seconds > _WORKING_SHARE * elapsed
        self._sampled_at = now
        self._cpu_seconds = used
        return not is_working and now >= self._worked_at + limit

    def _limit(self, *, is_attached: bool) -> float:
        options = self._options
        if options.host is None and is_attached and options.idle is None:
            return math.inf
        if options.notebook is None and options.host is not None and not is_attached:
            return _UNNAMED_SECONDS
        default = _SLURM_SECONDS if settings.allocation() else IDLE_SECONDS
        return default if options.idle is None else options.idle
