"""`Attempt`: the mark and the record of the programs that one attempt starts."""

from __future__ import annotations

import atexit
import contextlib
import contextvars
import ctypes
import functools
import os
import subprocess
import sys
import threading
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final

from lakeshore import settings
from lakeshore.base import own_copy, posix
from lakeshore.base.locks import RLock
from lakeshore.base.patching import tolerating
from lakeshore.base.processes.identity import pid_namespace, unique_name
from lakeshore.planes.contract import Claimed
from lakeshore.planes.place import short_id
from lakeshore.tracking.accesses import unobserved
from lakeshore.worker import os_process
from lakeshore.worker.programs import ending
from lakeshore.worker.programs.ending import VARIABLE, records

_GUARD: Final = """\
exec 3<&0
{{ read _ <&3; set -- *."$1"; [ -e "$1" ] && {command}; }} &
"""
"""A script that waits in the background until its input is closed, and then ends what has a record."""
_IMPORT_PATH: Final = os.pathsep.join(filter(os.path.isabs, sys.path))
current: Final[ContextVar[Attempt | None]] = ContextVar("attempt", default=None)
_exported: Final = ctypes.create_string_buffer(f"{VARIABLE}=".encode(), 128)
_exports_marks = False
_lock: Final = RLock()
_SENTINEL: Final = "exec 3<&0; { read _ <&3 || kill -KILL 0; } &"
"""A script that keeps its group alive, and kills the group if its input is closed without a line."""
_shelter_lock: Final = RLock()


@dataclass(slots=True)
class Attempt:
    """One attempt at a job, or at a cell of a durable kernel.

    Attributes
    ----------
    identity : str
        Any text that identifies the job on this machine.
    fence : int
        It is higher for each later attempt.
    pid : int
        The process that runs the attempt.
    is_guarded : bool
        Whether the programs end as soon as that process dies, rather than before the next attempt.
    thread : int
        The thread that runs the attempt.
    """

    identity: str
    fence: int
    pid: int
    is_guarded: bool = True
    has_programs: bool = False
    is_over: bool = False
    thread: int = field(default_factory=threading.get_ident)

    @classmethod
    def of(cls, store: str, claimed: Claimed, pid: int) -> Attempt:
        """Return the attempt of a claim, given the result of `store_of`."""
        return cls(f"{store}\0{claimed.id}", claimed.fence, pid)

    @property
    def job(self) -> str:
        """The hash of the identity. Most attempts on a thread never need it."""
        return short_id(self.identity)

    @property
    def mark(self) -> str:
        """The value of the variable, and the name of the record."""
        return f"{self.job}.{self.fence}.{pid_namespace()}-{self.pid}"

    def begin(self) -> None:
        """End the programs of earlier attempts, and mark those that are started in the current context."""
        if self.fence > 1:
            with unobserved(), tolerating("end the programs of an earlier attempt"):
                for record in records().glob(f"{self.job}.*"):
                    if int(record.name.split(".")[1]) < self.fence:
                        ending.end(record.name)
        if _exports_marks:
            _exported.value = f"{VARIABLE}={self.mark}".encode()
        current.set(self)

    def prepare(self) -> None:
        """Create the record, because a program is about to start."""
        if os.getpid() != self.pid:  # a fork cannot know whether the attempt is over
            return
        with _lock, unobserved(), tolerating("record the programs of a job"):
            if not (self.is_over or self.has_programs):
                self.has_programs = True
                (records() / self.mark).touch()
                if self.is_guarded:
                    _start_guard(self.mark.rpartition(".")[2])

    def note(self, pid: int) -> None:
        """Add a process to the record, unless that has been deleted."""
        with (
            unobserved(),
            contextlib.suppress(Exception),  # the program is already running, so the job must get its id
            posix.opened(records() / self.mark, os.O_WRONLY | os.O_APPEND) as record,
        ):
            os.write(record, f"{unique_name(pid)}\n".encode())

    def close(self, *, keeps_programs: bool) -> None:
        """Let the programs outlive the attempt, or else end them and wait until they have exited."""
        with _lock:
            self.is_over = True
        if not keeps_programs:
            ending.end(self.mark)
        elif self.has_programs:
            with unobserved(), tolerating("delete the record of a job's programs"):
                (records() / self.mark).unlink(missing_ok=True)

    def interrupting(self) -> contextlib.AbstractContextManager[None]:
        """Return a context after which the present programs get SIGINT."""
        return ending.interrupting(self.mark)

    def unblock(self) -> None:
        """End the present programs in the background, because the job may be waiting for one of them."""
        if self.has_programs:
            end = functools.partial(ending.end, self.mark, is_final=False)
            threading.Thread(target=end, name="lakeshore-programs", daemon=True).start()


def keep_present_programs() -> None:
    """Let the programs that have been started so far outlive the current attempt, which gets a new mark."""
    if (attempt := current.get()) is not None:
        attempt.close(keeps_programs=True)
        attempt.fence += 1
        attempt.has_programs = attempt.is_over = False


def export_marks() -> None:
    """Mark the programs that C code starts too. This is only right in a process that runs one job at a time.

    The environment refers to the buffer itself (putenv(3)), whereas `os.putenv` would leak a copy per job.
    """
    global _exports_marks
    if sys.platform == "win32":  # see `lakeshore.worker.children.windows`
        return
    _exports_marks = True
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(_exported))  # C code may read it after Python has finished
    ctypes.CDLL(None).putenv(_exported)


@functools.cache
def _start_guard(owner: str) -> None:
    """Start a shell that ends the programs of unfinished attempts once this process has ended."""
    reading, writing = os.pipe()
    posix.after_fork(functools.cache(lambda: os.close(writing)))  # only once, if a fork forks again
    with os.fdopen(reading, "rb") as pipe, own_copy.last_command(ending) as command:
        subprocess.run(  # noqa: S603 - a fixed script
            ["/bin/sh", "-c", _GUARD.format(command=command.text), sys.executable, owner],
            stdin=pipe,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=command.descriptors,
            cwd=records(),
            env=settings.without_token() | {"PYTHONPATH": _IMPORT_PATH},
            start_new_session=True,
            check=True,
        )


# A process group for the programs of the jobs on a kernel's threads. Jupyter interrupts a cell by sending
# SIGINT to the kernel's whole group, so those programs must not be in it. They share another group, because
# the leader of a group cannot call `os.setsid`. It ends with the kernel.


def group_for(attempt: Attempt) -> int | None:
    """Return the group for a program that the attempt is about to start, or None for this process's own."""
    is_on_thread = attempt.thread != threading.main_thread().ident and attempt.pid == os.getpid()
    if not is_on_thread or getattr(os_process.shell(), "kernel", None) is None:
        return None
    with _shelter_lock, tolerating("protect the programs of a job from interrupts"):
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
