"""Run programs and kernels in a Windows Python: this one, or WINDOWS_PYTHON from `.ci/wine.py`."""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import threading
import uuid

import pytest
from jupyter_client import BlockingKernelClient

from support.kernel import SECONDS, Kernel
from support.waiting import wait_until

IS_NATIVE = os.name == "nt"
PYTHON = sys.executable if IS_NATIVE else os.environ.get("WINDOWS_PYTHON")
needs_windows = pytest.mark.skipif(not PYTHON, reason="WINDOWS_PYTHON is not set; see .ci/wine.py")
_UNUSUAL = ("PYTHON", "LAKESHORE_", "JUPYTER_", "MPL", "PYTEST_")
"""Prefixes of variables that have this system's paths, or would hide the usual encoding of Windows."""


def on_windows(path):
    """Return the name by which the Windows Python knows a temporary path."""
    return str(path) if IS_NATIVE else f"T:/{path.relative_to(tempfile.gettempdir()).as_posix()}"


def environment(home):
    usual = {name: value for name, value in os.environ.items() if not name.startswith(_UNUSUAL)}
    folders = ("LAKESHORE_HOME", "IPYTHONDIR", "JUPYTER_DATA_DIR", "JUPYTER_CONFIG_DIR")
    return usual | {name: on_windows(home / name.lower()) for name in folders}


def run_python(folder, *arguments, timeout=SECONDS):
    """Run Python with its output in a pipe. Return its exit code and that output."""
    done = subprocess.run(
        [PYTHON, *arguments],
        cwd=folder,
        env=environment(folder.parent),
        input=b"",
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=timeout,
    )
    return done.returncode, done.stdout.decode("cp1252", "replace")


def _forward(pipe):
    with open(pipe, encoding="cp1252", errors="replace") as lines:
        for line in lines:
            sys.stderr.write(line)


def _connection(file):
    with contextlib.suppress(OSError, ValueError):
        return json.loads(file.read_bytes())


class WindowsKernel(Kernel):
    """A kernel in a directory. Directories with the same parent share a store.

    Jupyter's manager cannot start it, since Wine has other paths, no Unix sockets and no signals.
    """

    def __init__(self, folder, command=("ipykernel_launcher",)):
        folder.mkdir(exist_ok=True)
        self._command = command
        self._stack = contextlib.ExitStack()
        with contextlib.ExitStack() as on_failure:
            on_failure.enter_context(self._stack)
            super().__init__(folder, folder.with_name("lakeshore_home"))
            on_failure.pop_all()

    def _start(self, **_):
        file = self.folder.with_name(f"{uuid.uuid4()}.json")  # the kernel writes its choice of ports here
        self._process = subprocess.Popen(
            [PYTHON, "-m", *self._command, "-f", on_windows(file)],
            cwd=self.folder,
            env=environment(self.folder.parent),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,  # Python under Wine rejects a file
            stderr=subprocess.STDOUT,
        )
        self._stack.enter_context(self._process)
        self._stack.callback(self._process.kill)
        pipe = os.dup(self._process.stdout.fileno())  # Wine's services may keep it open after the kernel
        threading.Thread(target=_forward, args=(pipe,), daemon=True).start()
        wait_until(lambda: _connection(file) or self._process.poll() is not None)
        assert self._process.poll() is None, "the kernel has exited"
        self._connection = _connection(file)

    def _connect(self):
        self.client = BlockingKernelClient()
        self.client.load_connection_info(self._connection)
        self.client.start_channels(hb=False)
        self._stack.callback(self.client.stop_channels)
        wait_until(self._is_ready)

    def _is_ready(self):
        return self.client.kernel_info(reply=True, timeout=SECONDS) and self.client.iopub_channel.msg_ready()

    def __exit__(self, error, *_):
        self.close(now=error is not None)

    def close(self, *, now=True):
        with self._stack:
            if not now:
                self.client.shutdown()
                self._process.wait(SECONDS)
