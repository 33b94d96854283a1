"""Survive the SIGTERM that SLURM sends to all processes. The worker gets it too, and asks for a save."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from typing import Any, Final

from lakeshore import settings
from lakeshore.agent.slurm import commands
from lakeshore.base.patching import Patches
from lakeshore.base.processes import exemptions, tree
from lakeshore.kernel.process.keeper_link import KeeperLink
from lakeshore.kernel.saving.attempt import Interrupts
from lakeshore.worker import os_process
from lakeshore.worker.patches import processes
from lakeshore.worker.patches.wrappers import Function, around
from lakeshore.worker.sigterm_effects import watch

_SHELLS: Final = ("sh", "bash", "dash", "zsh", "ksh", "csh", "tcsh", "fish")


def outlast_termination(keeper: KeeperLink) -> None:
    """In an allocation, treat the signal as a job does. See `lakeshore.worker.sigterm_effects`."""
    if settings.allocation():
        signal.signal(signal.SIGTERM, lambda *_: watch.note_signal())
        os_process.end_by_default()
        watch.start(keeper.is_stopping)
        processes.patch(Patches())
    Patches().add(lambda: os, "system", around(_system, "os"), on_top=True)


def _system(original: Function, command: Any) -> Any:
    """Be `os.system`, but wait in Python, where the handler of a signal can save the cell."""
    # The original reports a shell that cannot start, and other threads cannot ignore an interrupt.
    with contextlib.suppress(OSError, ValueError), Interrupts():
        # With `cwd`, Python does not use `posix_spawn`, which would omit the variables of `os.putenv`.
        code = subprocess.call(  # noqa: S603 - the user's own command
            ["sh", "-c", command],  # noqa: S607 - only its name
            executable="/bin/sh",
            cwd=".",
            close_fds=False,
            restore_signals=False,
        )
        return code << 8 if code >= 0 else -code
    return original(command)


def terminate_at_time_limit() -> None:
    """Give the programs the SIGTERM that they would get in a batch job, once the limit has almost come."""
    if watch.is_suspected() or commands.LAST_CALL not in commands.log_of(settings.allocation()):
        return
    watch.note_signal()
    shells = []
    programs = []
    for child in tree.descendants():
        with tree.UNLESS_UNREADABLE:
            if child.name() in _SHELLS:  # its end would hang up on a program that is writing a checkpoint
                child.suspend()
                shells.append(child)
            elif not exemptions.may_ignore_sigterm(tree.command_of(child)):
                child.terminate()
                programs.append(child)
    while any(map(tree.is_running, programs)):  # the keeper ends all processes at the limit
        time.sleep(0.05)
    for shell in shells:
        with tree.UNLESS_UNREADABLE:
            shell.terminate()
            shell.resume()


def leave_if_affected(keeper: KeeperLink, *, has_failed: bool) -> None:
    """End without a save if the signal may have cut a cell's subprocess short. The cell then continues."""
    if watch.is_affected(has_failed=has_failed):
        keeper.leave()
