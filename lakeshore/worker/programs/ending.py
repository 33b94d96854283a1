"""Find and end the processes of an attempt. As a program, this module takes marks as its arguments."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import sys
import time
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Final

from lakeshore.base import posix
from lakeshore.base.integrations import registry
from lakeshore.base.patching import tolerating
from lakeshore.base.retry import poll_until
from lakeshore.planes.workers import start_mark
from lakeshore.tracking.accesses import unobserved

if TYPE_CHECKING:
    from pathlib import Path

    from psutil import Process

VARIABLE: Final = "LAKESHORE_ATTEMPT"
"""The variable with the mark. It is never set in the `os.environ` of the job's own process."""
SERVICES: Final = (
    r"\blakeshore(\.(agent|daemon|kernel|planes\.ssh)\b|(\.cli)? (worker start|serve)\b)"
    r"|IFS= read -r line && eval|^ssh: .*\[mux\]|\bssh .*-W "
    r"|_shm_manager\b|\bwandb-core\b|\bpyspark-shell\b|\bdebugpy[./]adapter\b"
)
"""The command lines of processes that serve others too, and so never belong to the attempt that starts them.

These are our own, the masters of ssh with their jumps, and those that a library starts only once for a
process and that exit with it.
"""
GRACE_SECONDS: Final = 2.0
"""The time between SIGTERM and SIGKILL."""
_MOST_ROUNDS: Final = 20
_POLL_SECONDS: Final = 0.02
_UNLESS_UNREADABLE: Final = contextlib.suppress(Exception)
"""Skips a process that has exited, or is another user's. On macOS, psutil may also raise `SystemError`."""


def records() -> Path:
    """Return the directory of the records. Each is named after its mark."""
    return posix.private_folder("attempts")


def identity(pid: int) -> str:
    """Return a text that no other process has, not even a later one with the same id."""
    if sys.platform == "linux":
        return f"{pid} {start_mark(pid)}"
    import psutil  # `start_mark` would run a program

    return f"{pid} {psutil.Process(pid).create_time()}"


def end(mark: str, *, is_final: bool = True) -> None:
    """End the processes of an attempt, and wait until they have exited.

    Unless it `is_final`, the attempt continues, so its record and the programs that it starts next remain.
    """
    if not hasattr(os, "fork"):
        return
    import fcntl  # Windows lacks it

    with unobserved(), tolerating("end the programs of a job"), (records() / mark).open("a+") as record:
        posix.try_flock(record, fcntl.LOCK_EX)  # a second SIGTERM would cut a program's clean-up short
        try:
            for n in range(_MOST_ROUNDS if is_final else 1):  # a program may fork while it is being ended
                record.seek(0)
                found = list(_processes_of(mark, set(record.read().splitlines())))
                if not found:
                    break
                _stop(found, GRACE_SECONDS if n == 0 else 0.0)
            if is_final:
                (records() / mark).unlink(missing_ok=True)
        finally:
            posix.try_flock(record, fcntl.LOCK_UN)  # a fork by another thread would keep the lock


def _processes_of(mark: str, recorded: Collection[str]) -> Iterator[Process]:
    """Yield the processes with the mark or in the record, with their descendants and their sessions."""
    owned: set[int] = set()
    spared: set[int] = set()
    for process in _oldest_first():
        with _UNLESS_UNREADABLE:
            pid, parent = process.pid, process.ppid()
            is_recorded = identity(pid) in recorded
            is_related = parent in owned or os.getsid(pid) in owned
            if parent in spared:
                spared.add(pid)
            elif is_recorded or is_related or process.environ().get(VARIABLE) == mark:
                if pid == os.getpid() or _is_shared(process, mark, is_recorded=is_recorded):
                    spared.add(pid)
                else:
                    owned.add(pid)
                    yield process


def _oldest_first() -> list[Process]:
    import psutil  # a job that succeeds does not need it

    found = {}
    for pid in psutil.pids():
        with _UNLESS_UNREADABLE:
            process = psutil.Process(pid)
            if _is_running(process):
                found[process.create_time(), pid] = process
    return [found[key] for key in sorted(found)]


def _is_shared(process: Process, mark: str, *, is_recorded: bool) -> bool:
    """Return whether a process is a service, or a library's helper that this process will use again."""
    command = " ".join(process.cmdline())
    helpers = (registry.facts_of(package).helper_programs for package in registry.imported())
    if process.ppid() == os.getpid() and any(re.search(each, command) for each in helpers):
        return True
    # The fork of a worker has that worker's command line. It is recorded, but does not show the mark.
    return bool(re.search(SERVICES, command)) and (not is_recorded or process.environ().get(VARIABLE) == mark)


def _stop(processes: list[Process], grace: float) -> None:
    for number, seconds in ((signal.SIGTERM, grace), (signal.SIGKILL, GRACE_SECONDS)):
        for process in processes:
            with _UNLESS_UNREADABLE:
                process.send_signal(number)  # psutil checks that the id has not been reused
        poll_until(lambda: not any(map(_is_running, processes)), time.monotonic() + seconds, _POLL_SECONDS)


def _is_running(process: Process) -> bool:
    with _UNLESS_UNREADABLE:
        return bool(process.is_running() and process.status() != "zombie")
    return False


if __name__ == "__main__":
    for each in sys.argv[1:]:
        end(each)
