"""`Idleness`: decide when a kernel has had no work for long enough to give up its GPU."""

from __future__ import annotations

import math
import time
from typing import Final

from lakeshore import settings
from lakeshore.kernel.host.kernel_process import KernelProcess
from lakeshore.kernel.options import KernelOptions

IDLE_SECONDS: Final = 3600.0
_SLURM_SECONDS: Final = 1200.0
_UNNAMED_SECONDS: Final = 15.0
"""The limit for a detached kernel without a notebook, whose program has probably exited."""
_SAMPLE_SECONDS: Final = 10.0
_WORKING_SHARE: Final = 0.2
"""A thread or a program that a cell has left behind is at work if it uses this much of a core."""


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
