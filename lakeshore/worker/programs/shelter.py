"""A process group for the programs of the jobs on a kernel's threads.

Jupyter interrupts a cell by sending SIGINT to the kernel's whole group, so those programs must not be in it.
They share another group, because the leader of a group cannot call `os.setsid`. It ends with the kernel.
"""

from __future__ import annotations

import atexit
import contextlib
import contextvars
import functools
import os
import subprocess
import threading
from typing import Final

from lakeshore.base import posix
from lakeshore.base.locks import RLock
from lakeshore.base.patching import tolerating
from lakeshore.tracking.accesses import unobserved
from lakeshore.worker import os_process
from lakeshore.worker.programs.attempt import Attempt

_SENTINEL: Final = "exec 3<&0; { read _ <&3 || kill -KILL 0; } &"
"""A script that keeps its group alive, and kills the group if its input is closed without a line."""

_lock: Final = RLock()


def group_for(attempt: Attempt) -> int | None:
    """Return the group for a program that the attempt is about to start, or None for this process's own."""
    is_on_thread = attempt.thread != threading.main_thread().ident and attempt.pid == os.getpid()
    if not is_on_thread or getattr(os_process.shell(), "kernel", None) is None:
        return None
    with _lock, tolerating("protect the programs of a job from interrupts"):
        return contextvars.Context().run(_live_group)  # the sentinel belongs to no attempt
    return None


def _live_group() -> int:
    try:
        os.killpg(_group(), 0)
    except OSError:  # a job has ended the group of one of its programs
        _group.cache_clear()
    return _group()


@functools.cache
def _group() -> int:
    reading, writing = os.pipe()
    posix.after_fork(functools.cache(lambda: os.close(writing)))  # only once, if a fork forks again
    with unobserved(), os.fdopen(reading, "rb") as pipe:
        leader = subprocess.Popen(  # noqa: S603 - a fixed script
            ["/bin/sh", "-c", _SENTINEL],
            stdin=pipe,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            env={},
            process_group=0,
        )
        leader.wait()
    atexit.register(_close, os.getpid(), leader.pid, writing)
    return leader.pid


def _close(kernel: int, group: int, pipe: int) -> None:
    """End the kernel's descendants in the group, as ipykernel does in its own. Daemons keep running."""
    if os.getpid() != kernel:
        return
    from lakeshore.base.processes import tree  # only a shutdown needs psutil

    for process in tree.descendants():
        with tree.UNLESS_UNREADABLE:
            if os.getpgid(process.pid) == group:
                process.terminate()
    with contextlib.suppress(OSError):  # the sentinel has been ended
        os.write(pipe, b"\n")
