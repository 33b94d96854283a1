"""Survive the SIGTERM that SLURM sends to all processes. The worker gets it too, and asks for a save."""

from __future__ import annotations

import signal

from lakeshore import settings
from lakeshore.kernel.process.keeper_link import KeeperLink
from lakeshore.patching import Patches
from lakeshore.worker import os_process
from lakeshore.worker.patches import processes
from lakeshore.worker.sigterm_effects import watch


def outlast_termination(keeper: KeeperLink) -> None:
    """In an allocation, treat the signal as a job does. See `lakeshore.worker.sigterm_effects`."""
    if settings.allocation():
        signal.signal(signal.SIGTERM, lambda *_: watch.note_signal())
        os_process.end_by_default()
        watch.start(keeper.is_stopping)
        processes.patch(Patches())


def leave_if_affected(keeper: KeeperLink, *, has_failed: bool) -> None:
    """End without a save if the signal may have cut a cell's subprocess short. The cell then continues."""
    if watch.is_affected(has_failed=has_failed):
        keeper.leave()
