"""Decide whether a SIGTERM that was sent to all processes may have changed what a job computes.

SLURM, systemd and tools that kill a process tree signal the job's subprocesses as well as its worker. The
job's own process ignores the signal, but it would then continue with the result of half a script, or fail
because its pool is broken. Such a job is *affected*: it must return to its queue without storing anything.
A job is affected if the signal found subprocesses, or a handler of the job's own, and the worker stops too.

The processes do not get the signal at the same moment. SLURM starts with the deepest ones (`_get_list` in
src/plugins/proctrack/linuxproc/kill_tree.c), so a job may see its script end before it sees the signal.
After a subprocess has ended, the decision therefore waits briefly.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from typing import Final

from lakeshore.base.processes import exemptions
from lakeshore.base.processes.identity import has_begun_to_exit
from lakeshore.base.retry import poll_until

if sys.platform != "win32":
    import resource

SIGNAL_WAIT: Final = 1.0
"""Seconds after the end of a subprocess within which the same signal is expected in this process."""
DRAIN_WAIT: Final = 3.0
"""Seconds after a signal in this process within which the worker is expected to start draining."""
_WAIT_SHARE: Final = 0.05
"""The share of its time that a job waits for the signal if nothing suggests that there is one. A script can
handle the signal and exit normally, but most that exit normally have simply finished."""
_HANDLER_DELAY: Final = 60.0
"""The seconds by which a call of C code may delay the signal's handler."""
_STEP: Final = 0.005
_BY_SIGTERM: Final = (-signal.SIGTERM, 128 + signal.SIGTERM)
"""The exit codes of a process that the signal has ended, and of a shell that was waiting for one."""


class Watch:
    """What this process knows about the signal. It does nothing until `start` is called.

    The attributes that end in ``_at`` are `time.monotonic` times. There is no lock, because signal handlers
    call these methods. `lakeshore.worker.patches.processes` calls most of those that start with ``note``.

    Attributes
    ----------
    handler : callable or None
        This process's own handler of SIGTERM, which calls `note_signal`. It is None until `start` is called.
    """

    def __init__(self) -> None:
        self.handler: object = None
        self._is_draining: Callable[[], bool] | None = None
        self._is_from_worker: Callable[[], bool] = bool
        self._on_suspicion: Callable[[], object] = bool
        self._pid = 0
        self._has_finished = False
        self._checked_at = -math.inf
        self._ended_at = -math.inf  # any subprocess
        self._terminated_at = -math.inf  # a subprocess, by another process's SIGTERM
        self._exposed_at: float | None = None  # the signal has found subprocesses
        self._handled_at: float | None = None  # the signal has reached a handler of the job
        self._signal_at = -math.inf  # the latest signal, whatever it has found
        self._usage: object = None
        self._signalled: set[int] = set()  # the subprocesses that the job itself is terminating

    def start(self, is_draining: Callable[[], bool], is_from_worker: Callable[[], bool] = bool) -> None:
        """Watch this process for the rest of its life. Call this after setting its handler of SIGTERM.

        Parameters
        ----------
        is_from_worker : callable
            Returns whether the signal that is being handled is the worker's request to stop the job.
        """
        if sys.platform == "win32":  # where no other process can send the signal
            return
        self.handler = signal.getsignal(signal.SIGTERM)
        self._is_draining = is_draining
        self._is_from_worker = is_from_worker
        self._pid = os.getpid()
        self._usage = resource.getrusage(resource.RUSAGE_CHILDREN)

    def begin_job(self) -> None:
        """Note that a job starts. An earlier signal still counts, since the job may use an earlier pool."""
        if self._is_draining is None:
            return
        self._look_for_exits()
        self._ended_at = -math.inf  # those were the subprocesses of the worker, or of an earlier job
        self._has_finished = False
        self._checked_at = time.monotonic()

    def finish_job(self) -> None:
        """Note that the job's own code has finished unaffected, so that a later signal does not matter."""
        self._has_finished = True

    @contextlib.contextmanager
    def alerting(self, callback: Callable[[], object]) -> Iterator[None]:
        """In the block, call a function when `is_suspected` becomes true, possibly in a signal handler."""
        self._on_suspicion = callback
        try:
            yield
        finally:
            self._on_suspicion = bool

    def note_signal(self) -> None:
        """Note a SIGTERM that is not the worker's request to stop the job."""
        if self._is_draining is None:
            return
        self._look_for_exits()
        now = time.monotonic()
        self._signal_at = now
        has_lost_one = now < self._ended_at + SIGNAL_WAIT or now < self._terminated_at + _HANDLER_DELAY
        if has_lost_one or _has_subprocesses():
            self._exposed_at = now
            self._on_suspicion()

    def note_handler(self) -> None:
        """Note that the job's own handler of SIGTERM is being called."""
        # A forked process must not read the worker's request, which would then be missing in the job's.
        if os.getpid() == self._pid and not self._is_from_worker():
            self._handled_at = time.monotonic()
            self.note_signal()

    def note_kill(self, pid: int) -> None:
        """Note that the job sends SIGTERM to a process, as a pool does when it is closed."""
        if not has_begun_to_exit(pid):  # a broken pool also signals a process that is exiting
            self._signalled.add(pid)

    def note_exit(self, pid: int | None, code: int) -> None:
        """Note that a subprocess has ended."""
        self._look_for_exits()
        if pid in self._signalled:
            self._signalled.discard(pid)
        elif code in _BY_SIGTERM:
            self._terminated_at = time.monotonic()
            # The handler may have run while the exit was being noted, and then has found nothing.
            if self._exposed_at is None and self._terminated_at < self._signal_at + SIGNAL_WAIT:
                self._exposed_at = self._signal_at
            self._on_suspicion()

    def _look_for_exits(self) -> None:
        """Notice subprocesses that have ended, even if code that is not patched has waited for them."""
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        if usage != self._usage:
            self._ended_at = time.monotonic()  # first, since the signal's handler may run between these lines
            self._usage = usage

    def is_suspected(self) -> bool:
        """Return whether the signal may have ended a subprocess, so that `is_affected` is worth a call."""
        is_suspected = self._exposed_at is not None or self._terminated_at > self._checked_at
        return is_suspected and os.getpid() == self._pid

    def is_affected(self, *, has_failed: bool = False, trusts_handler: bool = False) -> bool:
        """Return whether the job must return to its queue instead of storing what it has computed.

        Parameters
        ----------
        has_failed : bool
            Whether the job has raised an error. A pool reports a dead process before it waits for it.
        trusts_handler : bool
            Whether to disregard the job's own handler, because it exists to save the job's checkpoint.
        """
        if self._is_draining is None or self._has_finished or os.getpid() != self._pid:
            return False
        self._await_signal(has_failed=has_failed)
        signalled_at = self._exposed_at
        if signalled_at is None and not trusts_handler:
            signalled_at = self._handled_at
        if signalled_at is None:
            return False
        if wait_for(self._is_draining, signalled_at + DRAIN_WAIT):
            return True
        # The job's own script has sent the signal, as `kill 0` does, and would do so in every attempt.
        self._exposed_at = None
        self._handled_at = None
        return False

    def _await_signal(self, *, has_failed: bool) -> None:
        self._look_for_exits()
        now = time.monotonic()
        brief = min(SIGNAL_WAIT, _WAIT_SHARE * (now - self._checked_at))
        until = max(self._ended_at + brief, self._terminated_at + SIGNAL_WAIT)
        if has_failed and _has_subprocesses():
            until = now + SIGNAL_WAIT
        if until > now:
            wait_for(lambda: self._exposed_at is not None, until)
        self._checked_at = time.monotonic()


watch: Final = Watch()


def wait_for(condition: Callable[[], bool], until: float) -> bool:
    """Wait until a condition holds or a `time.monotonic` time has come, and return whether it holds."""
    return poll_until(condition, until, _STEP)


def _has_subprocesses() -> bool:
    """Return whether this process has a child whose end could matter, or may have one."""
    try:
        if hasattr(os, "waitid"):  # macOS lacks it before Python 3.13
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        from lakeshore.base.processes import tree  # it loads psutil

        commands = [tree.command_of(child) for child in tree.children()]
    except ChildProcessError:
        return False
    except Exception:  # noqa: BLE001 - a child has just ended, or the signal has interrupted this import
        return True
    return not all(map(exemptions.ignores_sigterm, commands))
