"""A worker's child process on Windows, which inherits no descriptors, and has no signals or process groups.

The worker copies its handles into the running child. It sends a signal as a byte, which a thread of the child
raises. A job object ends the child and its programs with the worker:
https://learn.microsoft.com/windows/win32/procthread/job-objects
"""

from __future__ import annotations

import contextlib
import ctypes
import io
import json
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

if sys.platform != "win32":
    raise ImportError("this module is only for Windows")

import _winapi
import msvcrt

_OUTPUT_BYTES: Final = 1024 * 1024
"""The size of the pipes for printed text. The worker cannot wait for them, and only looks now and then."""
_PIPE_BYTES: Final = 4096
_BREAKAWAY_OK: Final = 0x800
_KILL_ON_JOB_CLOSE: Final = 0x2000
_EXTENDED_LIMITS: Final = 9
_LIMITS: Final = struct.Struct("16xI2NIN2I6Q4N")
"""JOBOBJECT_EXTENDED_LIMIT_INFORMATION, without the two time limits before its flags."""

_kernel = ctypes.WinDLL("kernel32")  # `ctypes.windll` would share these declarations with other libraries
_kernel.CreateJobObjectW.restype = ctypes.c_void_p


class Process(subprocess.Popen[bytes]):
    """A Python process that gets a socket and pipes from `inherit`.

    Parameters
    ----------
    descriptors : sequence of int
        Those of the socket and the pipes. The caller closes them.
    signals : file
        The worker's end of the pipe that the child passes to `raise_signals`.

    Attributes
    ----------
    keeps_programs : bool
        Whether the programs that the child has left running outlive a ``with`` block of this object.
    """

    keeps_programs = False

    def __init__(
        self,
        arguments: list[str],
        environment: dict[str, str],
        descriptors: Sequence[int],
        signals: io.FileIO,
    ) -> None:
        self._signals = signals
        # The python.exe of a virtual environment only starts another process. multiprocessing avoids it too.
        python = Path(getattr(sys, "_base_executable", sys.executable))
        (stdout, out), (stderr, err) = _output_pipe(), _output_pipe()
        with out, err:
            super().__init__(
                [python.with_name(python.name.replace("pythonw", "python")), *arguments],
                stdin=subprocess.PIPE,
                stdout=out,
                stderr=err,
                env={**environment, "__PYVENV_LAUNCHER__": sys.executable},
                creationflags=subprocess.CREATE_NO_WINDOW,  # Ctrl-C in the worker's console does not reach it
            )
        self.stdout, self.stderr = stdout, stderr
        self._job = ctypes.c_void_p(_kernel.CreateJobObjectW(None, None))
        self._set_limits(_BREAKAWAY_OK | _KILL_ON_JOB_CLOSE)
        _kernel.AssignProcessToJobObject(self._job, ctypes.c_void_p(self._handle))
        own, same = _winapi.GetCurrentProcess(), _winapi.DUPLICATE_SAME_ACCESS
        handles = map(msvcrt.get_osfhandle, descriptors[1:])
        copies = [_winapi.DuplicateHandle(own, each, self._handle, 0, False, same) for each in handles]
        line = socket.fromfd(descriptors[0], socket.AF_INET, socket.SOCK_STREAM)
        line.settimeout(None)
        assert self.stdin is not None
        os.write(self.stdin.fileno(), json.dumps([line.share(self.pid).hex(), *copies]).encode())
        threading.Thread(target=self._hang_up, args=[line], name="lakeshore-line", daemon=True).start()

    def _hang_up(self, line: socket.socket) -> None:
        """Close the child's socket after its exit. Windows would reset it, which loses its last messages."""
        with line, contextlib.suppress(OSError):
            self.wait()
            line.shutdown(socket.SHUT_WR)
            while line.recv(_OUTPUT_BYTES):  # the worker may be sending
                pass

    def _set_limits(self, flags: int) -> None:
        limits = _LIMITS.pack(flags, *[0] * 16)
        _kernel.SetInformationJobObject(self._job, _EXTENDED_LIMITS, limits, len(limits))

    def send_signal(self, sig: int) -> None:
        """Let the child raise a signal."""
        with contextlib.suppress(ValueError):  # the pipe has been closed
            self._signals.write(bytes([sig]))

    def __exit__(self, *exc_info: Any) -> None:
        super().__exit__(*exc_info)
        if self.keeps_programs:
            self._set_limits(_BREAKAWAY_OK)
        job, self._job = self._job, ctypes.c_void_p()
        if job:
            _kernel.CloseHandle(job)


def socketpair() -> tuple[socket.socket, socket.socket]:
    """Return two connected sockets. They use TCP, which would hold back small messages."""
    ours, theirs = socket.socketpair()
    if ours.getpeername() != theirs.getsockname():  # Python checks this only since 3.11.10 and 3.12.5
        raise ConnectionError("another program has connected to the socket of a job's process")
    for each in (ours, theirs):
        each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
    return ours, theirs


def _output_pipe() -> list[io.FileIO]:
    ends = _winapi.CreatePipe(None, _OUTPUT_BYTES)
    return [
        io.FileIO(msvcrt.open_osfhandle(end, os.O_NOINHERIT), mode)
        for end, mode in zip(ends, "rw", strict=True)
    ]


def inherit() -> tuple[int, ...]:
    """In the child, return the descriptors that were passed to `Process`."""
    shared, *handles = json.loads(os.read(0, _PIPE_BYTES))
    line = socket.fromshare(bytes.fromhex(shared))
    line.set_inheritable(False)
    return line.detach(), *(msvcrt.open_osfhandle(each, os.O_NOINHERIT) for each in handles)


def raise_signals(pipe: int) -> None:
    """In a thread of the child, raise the signals that the worker sends, until it closes the pipe."""
    while numbers := os.read(pipe, 1):
        signal.raise_signal(numbers[0])
        if numbers[0] != signal.SIGINT:  # only that one ends `time.sleep` by itself
            with contextlib.suppress(AttributeError):  # the worker then kills a job that sleeps
                event = ctypes.PYFUNCTYPE(ctypes.c_void_p)(("_PyOS_SigintEvent", ctypes.pythonapi))()
                _kernel.SetEvent(ctypes.c_void_p(event))
