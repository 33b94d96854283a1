"""Find, inspect and stop processes with psutil."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final

import psutil
from psutil import Process

from lakeshore.base.retry import poll_until

UNLESS_UNREADABLE: Final = contextlib.suppress(
    psutil.Error,
    OSError,
    SystemError,  # on macOS (psutil issue 2854)
    RuntimeError,  # a system call of macOS has failed without an error number
    IndexError,  # this and the next come from an incomplete file in /proc
    ValueError,
)
"""Skips the rest of a block if a process has exited, or belongs to another user."""
_KILL_SECONDS: Final = 2.0
_POLL_SECONDS: Final = 0.02


def is_running(process: Process) -> bool:
    """Return whether a process is known to run. A zombie has exited."""
    with UNLESS_UNREADABLE:
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False


def is_zombie(pid: int) -> bool:
    """Return whether a process is known to have exited, although it still has its id."""
    with UNLESS_UNREADABLE:
        return bool(Process(pid).status() == psutil.STATUS_ZOMBIE)
    return False


def command_of(process: Process) -> str:
    """Return a command line in the form that `exemptions` expects."""
    return " ".join(process.cmdline())


def files_open_in(processes: Iterable[Process], *, for_writing: bool = False) -> set[str]:
    """Return the open files that this user may see. Only Linux can omit those that are only being read."""
    paths = set()
    for process in processes:
        with UNLESS_UNREADABLE:
            for file in process.open_files():
                if not for_writing or getattr(file, "mode", None) != "r":
                    paths.add(file.path)
    return paths


def all_processes() -> list[Process]:
    """Return the processes of this machine, oldest first."""
    return _oldest_first(psutil.pids())


def newer_processes() -> list[Process]:
    """Return the processes that may have been started by this one, oldest first."""
    pids = []
    for pid in psutil.pids():
        with UNLESS_UNREADABLE:
            if pid not in (0, os.getpid()) and os.getsid(pid):  # the system's many threads have no session
                pids.append(pid)
    since = Process().create_time()
    return [process for process in _oldest_first(pids) if process.create_time() >= since]


def _oldest_first(pids: Iterable[int]) -> list[Process]:
    found = {}
    for pid in pids:
        with UNLESS_UNREADABLE:
            process = Process(pid)
            found[process.create_time(), pid] = process
    return [found[key] for key in sorted(found)]


def ancestors() -> Iterator[Process]:
    """Yield the parent of this process, then its parent, and so on."""
    with UNLESS_UNREADABLE:
        process = Process()
        while process := process.parent():
            yield process


def children() -> list[Process]:
    """Return the children of this process, oldest first. Errors of psutil are left to the caller."""
    return sorted(Process().children(), key=lambda child: (child.create_time(), child.pid))


def descendants(pid: int | None = None) -> list[Process]:
    """Return the descendants of a process, by default of this one. One that has exited has none."""
    with UNLESS_UNREADABLE:
        return list(Process(pid).children(recursive=True))
    return []


def programs_among(
    candidates: Iterable[Process],
    *,
    is_marked: Callable[[Process], bool],
    is_exempt: Callable[[Process], bool],
) -> list[Process]:
    """Return the running programs of a job or a kernel. Unlike `descendants`, they include orphans.

    Parameters
    ----------
    candidates : iterable of Process
        The processes to examine, oldest first.
    is_marked : callable
        Whether a process is one of the programs. Its descendants and its session then belong to them too.
    is_exempt : callable
        Whether to omit such a process, with its descendants. The calling process is always exempt.
    """
    owned: dict[int, Process] = {}
    spared: set[int] = set()
    for process in candidates:
        with UNLESS_UNREADABLE:
            pid, parent = process.pid, process.ppid()
            is_related = parent in owned or os.getsid(pid) in owned
            if parent in spared:
                spared.add(pid)
            elif (is_related or is_marked(process)) and is_running(process):
                if pid == os.getpid() or is_exempt(process):
                    spared.add(pid)
                else:
                    owned[pid] = process
    return list(owned.values())


def stop(processes: Collection[Process], grace: float) -> None:
    """Send SIGTERM, and SIGKILL after `grace` seconds. Then wait briefly until the processes have exited."""
    for number, seconds in ((signal.SIGTERM, grace), (signal.SIGKILL, _KILL_SECONDS)):
        for process in processes:
            with UNLESS_UNREADABLE:
                process.send_signal(number)  # psutil checks that the id has not been reused
        poll_until(lambda: not any(map(is_running, processes)), time.monotonic() + seconds, _POLL_SECONDS)


def account_of(pid: int) -> tuple[int, int]:
    """Return the effective user and group of a process on POSIX, or raise `ProcessLookupError`."""
    try:
        process = psutil.Process(pid)
        return process.uids().effective, process.gids().effective
    except psutil.Error:
        raise ProcessLookupError(pid) from None
