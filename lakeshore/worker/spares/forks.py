"""Fork the processes of jobs from a spare, on Linux: `Forks` is the spare's side, `Forked` the worker's.

The worker sends the descriptors of the new process, and a pipe. Only a parent learns how a process has ended,
so the spare writes the id of the process to that pipe, and later its exit code.
"""

from __future__ import annotations

import contextlib
import io
import os
import posix  # `os` has the functions with the patches that follow a job's subprocesses
import random  # noqa: TID251 - only for its class
import select
import signal
import socket
import struct
import subprocess
import warnings
import weakref
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, Self

from lakeshore.base import hooks
from lakeshore.base.gpus.devices import opened_by
from lakeshore.base.locks import Lock
from lakeshore.base.patching import Patches

_NUMBER: Final = struct.Struct("i")
_MOST_DESCRIPTORS: Final = 16
_HARMLESS_THREAD: Final = "jemalloc_bg_thd\n"
"""PyArrow's allocator starts it. Its own fork handlers take its locks, and it only returns unused pages."""


class Forks:
    """The forks of this process.

    Attributes
    ----------
    is_safe : bool
        Whether a fork would still be equal to a process that has made the same imports itself.
    running : dict
        The pipe of each fork that has yet to exit, by its id.
    """

    def __init__(self) -> None:
        self.is_safe = True
        self.running: dict[int, int] = {}
        self._unseeded: weakref.WeakSet[random.Random] = weakref.WeakSet()
        self._seeders: list[Callable[[], object]] = []
        self._wake_up = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.signal(signal.SIGCHLD, lambda number, frame: self._reap())
        signal.set_wakeup_fd(self._wake_up[1], warn_on_full_buffer=False)

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Examine what the imports in the block leave behind."""
        before = set(opened_by(os.getpid()))
        with Patches() as patches:
            patches.add(lambda: random.Random, "seed", self._noting_seeds)
            yield
        self._seeders += hooks.seeders_of_imports()
        # All forks would share an open file's position, a connection, or the state of a device's driver.
        self.is_safe = self.is_safe and before.issuperset(opened_by(os.getpid())) and not _has_threads()

    def _noting_seeds(self, original: Callable[..., None]) -> Callable[..., None]:
        def seed(generator: random.Random, a: Any = None, *args: Any, **kwargs: Any) -> None:
            original(generator, a, *args, **kwargs)
            (self._unseeded.add if a is None else self._unseeded.discard)(generator)

        return seed

    def wait_for_message(self, sock: socket.socket) -> bool:
        """Return False if a signal comes first. A plain read would miss one that arrives just before it."""
        if sock.fileno() in select.select([sock.fileno(), self._wake_up[0]], [], [])[0]:
            return True
        os.read(self._wake_up[0], 4096)
        return False

    def _reap(self) -> None:
        for pid in list(self.running):
            with contextlib.suppress(OSError):  # a nested call has reaped it, or the worker no longer asks
                ended, status = posix.waitpid(pid, os.WNOHANG)
                if ended:
                    with io.FileIO(self.running.pop(pid), "w") as pipe:
                        pipe.write(_NUMBER.pack(os.waitstatus_to_exitcode(status)))

    def fork(self, sock: socket.socket) -> list[int]:
        """Fork with the descriptors that the worker sends next. Return them in the fork, and none here."""
        _, descriptors, _, _ = socket.recv_fds(sock, 1, _MOST_DESCRIPTORS)
        if not descriptors:  # the worker has exited
            os._exit(0)
        pipe, *streams = descriptors[:4]
        pid = _fork()
        if pid:
            os.write(pipe, _NUMBER.pack(pid))
            for descriptor in descriptors[1:]:
                os.close(descriptor)
            self.running[pid] = pipe
            self._reap()
            return []
        os.setpgid(0, 0)
        self.close()
        for standard, descriptor in enumerate(streams):
            os.dup2(descriptor, standard)
        for descriptor in (pipe, *streams, *self.running.values()):
            os.close(descriptor)
        for seed in [*self._seeders, *(each.seed for each in self._unseeded)]:
            seed()
        for finalizer in weakref.finalize._registry:  # type: ignore[attr-defined]
            finalizer.atexit = False  # later jobs need a library's temporary directory too
        for descriptor in descriptors[4:]:
            os.set_inheritable(descriptor, False)
        return descriptors[4:]

    def close(self) -> None:
        """Leave the signals to a job."""
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for descriptor in self._wake_up:
            os.close(descriptor)


def _fork() -> int:
    with warnings.catch_warnings(action="ignore"):  # Python 3.12 warns of any thread, see `_has_threads`
        return posix.fork()


def _has_threads() -> bool:
    """Return whether a fork would lack a thread. Some libraries, such as OpenBLAS, end theirs for a fork."""
    if not (pid := _fork()):
        os._exit(0)
    os.kill(pid, signal.SIGKILL)  # it may be stuck at a lock of such a thread
    posix.waitpid(pid, 0)
    return bool(_other_threads())


def _other_threads() -> list[str]:
    names = []
    for task in Path("/proc/self/task").iterdir():
        with contextlib.suppress(OSError):  # it has ended
            if int(task.name) != os.getpid():
                names.append((task / "comm").read_text(errors="replace"))
    return [name for name in names if name != _HARMLESS_THREAD]


class Forked:
    """A process that a spare has forked, with the part of the interface of `subprocess.Popen` that we use.

    Parameters
    ----------
    sock : socket
        The connection to the spare, which must be waiting for `descriptors`.
    on_close : callable
        Called once the process no longer needs the spare, with which it would die.

    Raises
    ------
    OSError
        If the spare has exited.
    """

    def __init__(self, sock: socket.socket, descriptors: Sequence[int], on_close: Callable[[], None]) -> None:
        self.returncode: int | None = None
        self._on_close = on_close
        self._lock = Lock()
        with contextlib.ExitStack() as ours, contextlib.ExitStack() as theirs:
            ends = []
            for is_input in (False, True, False, False):
                reading, writing = (io.FileIO(*each) for each in zip(os.pipe(), "rw", strict=True))
                own, other = (writing, reading) if is_input else (reading, writing)
                ends.append((ours.enter_context(own), theirs.enter_context(other).fileno()))
            self._pipe, self.stdin, self.stdout, self.stderr = (own for own, _ in ends)
            socket.send_fds(sock, [b"f"], [*(other for _, other in ends), *descriptors])
            theirs.close()
            if (pid := self._read()) is None:
                raise OSError("the spare process has exited")
            self.pid = pid
            self._files = ours.pop_all()

    def _read(self) -> int | None:
        data = self._pipe.read(_NUMBER.size)
        return _NUMBER.unpack(data)[0] if data else None

    def _has_news(self, seconds: float | None) -> bool:
        waiting = select.poll()
        waiting.register(self._pipe, select.POLLIN)
        return bool(waiting.poll(None if seconds is None else seconds * 1000))

    def poll(self) -> int | None:
        """Return the exit code, or None if the process is running."""
        with self._lock:
            if self.returncode is None and self._has_news(0):
                code = self._read()
                self.returncode = -signal.SIGKILL if code is None else code  # it has died with the spare
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit code, or raise `subprocess.TimeoutExpired`."""
        if self.returncode is None:
            self._has_news(timeout)
        if (code := self.poll()) is None:
            raise subprocess.TimeoutExpired("a job's process", timeout or 0.0)
        return code

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process has exited."""
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(signal.SIGKILL)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        if not self._pipe.closed:
            self._files.close()
            self._on_close()
