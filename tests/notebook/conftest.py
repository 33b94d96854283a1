"""Real kernels that a test drives cell by cell, each with a temporary default plane."""

from __future__ import annotations

import ast
import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import jupyter_client
import psutil
import pytest
from jupyter_client.manager import KernelManager
from waiting import wait_until

from lakeshore import Dispatch


def pytest_configure(config: pytest.Config) -> None:
    """Ignore unclosed event loops with jupyter-client 7, which Colab uses.

    That version applies nest_asyncio to the test process, after which `asyncio.run` leaves its loop open. The
    warnings would fail whichever test is running when the loop and its socket pair are collected.
    """
    if jupyter_client.version_info < (8,):
        for message in ("unclosed event loop", r"unclosed <socket.socket fd=\d+, family=1,"):
            config.addinivalue_line("filterwarnings", f"ignore:{message}:ResourceWarning")


@dataclass
class Reply:
    """The status of a cell and everything that it published."""

    status: str
    ename: str = ""
    text: str = ""
    outputs: list[tuple[str, dict[str, Any]]] = field(default_factory=list)


class Kernel:
    """A kernel process with the given LAKESHORE_HOME and working directory."""

    def __init__(self, home: Path, cwd: Path, python: Path | None = None) -> None:
        self.home = home
        self.manager = KernelManager(kernel_name="python3")
        if python is not None:
            self.manager.kernel_spec.argv[0] = str(python)
        env = {**os.environ, "LAKESHORE_HOME": str(home)}
        self.manager.start_kernel(cwd=str(cwd), env=env)
        self.client = self.manager.client()
        self.client.start_channels()
        self.client.wait_for_ready(timeout=60)

    def run(self, code: str, timeout: float = 60) -> Reply:
        """Run a cell and collect its output. Retry if the kernel aborts it because of an earlier error."""
        while (reply := self._run(code, timeout)).status == "aborted":
            pass
        return reply

    def _run(self, code: str, timeout: float) -> Reply:
        reply = Reply("")

        def take(message: dict[str, Any]) -> None:
            content = message["content"]
            reply.outputs.append((message["msg_type"], content))
            if message["msg_type"] == "update_display_data":  # from another cell's panel
                return
            reply.text += content.get("text") or content.get("data", {}).get("text/plain", "")
            reply.text += "\n".join(content.get("traceback", ()))

        answer = self.client.execute_interactive(code, timeout=timeout, allow_stdin=False, output_hook=take)
        reply.status, reply.ename = answer["content"]["status"], answer["content"].get("ename", "")
        return reply

    def value(self, expression: str) -> Any:
        """Evaluate an expression whose value has a literal repr."""
        reply = self.run(f"print(repr({expression}))")
        assert reply.status == "ok", reply.text
        return ast.literal_eval(reply.text)

    def begin(self, code: str) -> str:
        """Start a cell, and return its request id once it is running."""
        message = str(self.client.execute(code, allow_stdin=False))
        while True:
            seen = self.client.get_iopub_msg(timeout=60)
            if seen["parent_header"].get("msg_id") == message and seen["msg_type"] == "execute_input":
                return message

    def wait_until_blocked(self) -> None:
        """Wait until the running cell has reached a blocking wait, however slow the machine is.

        While a cell is computing or waiting for a core, at least one thread of the kernel is runnable.
        Several samples are needed, since the threads cannot be read atomically.
        """
        process = psutil.Process(self.manager.provisioner.pid)
        tasks = Path(f"/proc/{process.pid}/task")
        if not tasks.exists():  # only Linux shows the states of threads
            wait_until(lambda: process.cpu_percent(interval=0.5) < 2)
            return
        for _ in range(15):
            time.sleep(0.005)
            wait_until(lambda: all(_state(task) in ("S", None) for task in tasks.iterdir()))

    def interrupt(self, message: str, after: Callable[[], object] = bool) -> tuple[float, Reply]:
        """Interrupt the cell that `begin` started. Return the seconds until it ended, and its reply.

        `after` is called first, to wait until the cell has reached the right point.
        """
        after()
        began = time.monotonic()
        self.manager.interrupt_kernel()
        while (answer := self.client.get_shell_msg(timeout=60))["parent_header"].get("msg_id") != message:
            pass
        seconds, content = time.monotonic() - began, answer["content"]
        text = f"{content.get('evalue', '')}\n" + "\n".join(content.get("traceback", ()))
        return seconds, Reply(content["status"], content.get("ename", ""), text)

    def pid(self) -> int:
        return int(self.value("__import__('os').getpid()"))

    def close(self) -> None:
        with contextlib.suppress(Exception):
            self.client.stop_channels()
        with contextlib.suppress(Exception):
            self.manager.shutdown_kernel(now=True)


@pytest.fixture
def plane(home: Path) -> Iterator[Dispatch]:
    """The default plane of this test's kernels and daemons."""
    opened = Dispatch(home / "dispatch.sqlite")
    yield opened
    opened.close()


@pytest.fixture
def kernels(home: Path, tmp_path: Path) -> Iterator[Callable[[], Kernel]]:
    """Start kernels with the extension loaded."""
    started: list[Kernel] = []

    def start() -> Kernel:
        kernel = Kernel(home, tmp_path)
        started.append(kernel)
        assert kernel.run("%load_ext lakeshore").status == "ok"
        return kernel

    yield start
    for kernel in started:
        kernel.close()


@pytest.fixture(scope="module")
def shared_kernel(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kernel]:
    """One kernel with the extension loaded, for all tests of a module."""
    home = tmp_path_factory.mktemp("home")
    home.chmod(0o700)
    with contextlib.closing(Kernel(home, tmp_path_factory.mktemp("work"))) as kernel:
        assert kernel.run("%load_ext lakeshore").status == "ok"
        yield kernel


@pytest.fixture(scope="module")
def shared_plane(shared_kernel: Kernel) -> Iterator[Dispatch]:
    """The default plane of `shared_kernel`."""
    with contextlib.closing(Dispatch(shared_kernel.home / "dispatch.sqlite")) as opened:
        yield opened


def daemon_once(home: Path, cwd: Path, queue: str = "gpu") -> None:
    """Run one job in a separate process with another working directory."""
    env = {**os.environ, "LAKESHORE_HOME": str(home)}
    command = [sys.executable, "-m", "lakeshore.daemon", "--queue", queue, "--once", "--retries", "0"]
    subprocess.run(command, env=env, cwd=cwd, check=True, capture_output=True, timeout=60)


def _state(thread: Path) -> str | None:
    """Return the state letter of a thread in /proc, or None if it has exited."""
    try:
        return (thread / "stat").read_text().rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return None


def alive(pid: int) -> bool:
    """Return whether a process is running. A zombie counts as dead."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
