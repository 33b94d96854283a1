"""Run programs and kernels in a Windows Python: this one, or WINDOWS_PYTHON from `.ci/wine.py`."""

import ast
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import threading
import uuid
from dataclasses import dataclass

import pytest
from jupyter_client import BlockingKernelClient
from waiting import wait_until

IS_NATIVE = os.name == "nt"
PYTHON = sys.executable if IS_NATIVE else os.environ.get("WINDOWS_PYTHON")
SECONDS = 240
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


@dataclass
class Seen:
    """What a cell has shown: all its `text`, the `repr` of its last value, and the name of its error."""

    text: str = ""
    value: str | None = None
    error: str | None = None


class Kernel:
    def __init__(self, client):
        self.client = client

    def run(self, code):
        seen = Seen()

        def note(message):
            kind, content = message["msg_type"], message["content"]
            if kind == "execute_result":
                seen.value = content["data"]["text/plain"]
            if not kind.startswith("comm"):
                seen.text += content.get("text", "") + content.get("data", {}).get("text/plain", "")
                seen.text += "\n".join(content.get("traceback", ()))

        reply = self.client.execute_interactive(
            code, output_hook=note, timeout=SECONDS, allow_stdin=False, stop_on_error=False
        )
        seen.error = reply["content"].get("ename")
        return seen

    def ok(self, *cells):
        """Run cells that must not fail, and return the last one's value, which must be a literal."""
        for code in cells:
            seen = self.run(code)
            assert seen.error is None, f"{code}\n{seen.text}"
        with contextlib.suppress(ValueError, SyntaxError):
            return ast.literal_eval(seen.value)
        return seen.value


def _forward(pipe):
    with open(pipe, encoding="cp1252", errors="replace") as lines:
        for line in lines:
            sys.stderr.write(line)


def _connection(file):
    with contextlib.suppress(OSError, ValueError):
        return json.loads(file.read_bytes())


@contextlib.contextmanager
def kernel_in(folder, command=("ipykernel_launcher",)):
    """Run a kernel in a directory. Directories with the same parent share a store."""
    folder.mkdir(exist_ok=True)
    file = folder.with_name(f"{uuid.uuid4()}.json")  # the kernel chooses its ports, and writes them here
    with subprocess.Popen(
        [PYTHON, "-m", *command, "-f", on_windows(file)],
        cwd=folder,
        env=environment(folder.parent),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,  # Python under Wine rejects a file
        stderr=subprocess.STDOUT,
    ) as process:
        pipe = os.dup(process.stdout.fileno())  # Wine's services may keep it open for longer than the kernel
        threading.Thread(target=_forward, args=(pipe,), daemon=True).start()
        client = BlockingKernelClient()
        try:
            wait_until(lambda: _connection(file) or process.poll() is not None)
            assert process.poll() is None, "the kernel has exited"
            client.load_connection_info(_connection(file))
            client.start_channels(hb=False)
            wait_until(
                lambda: client.kernel_info(reply=True, timeout=SECONDS) and client.iopub_channel.msg_ready()
            )
            yield Kernel(client)
            client.shutdown()
            process.wait(SECONDS)
        finally:
            process.kill()
            if client.shell_port:
                client.stop_channels()
