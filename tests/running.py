"""Kernels for the tests of `%%lakeshore run`, which start no worker themselves."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from dataclasses import dataclass, field

import psutil
from jupyter_client import KernelManager
from kernel_front import processes_of
from waiting import wait_until

from lakeshore.worker.launch import is_stoppable

RUN = "%%lakeshore run q\n"
COUNT = "open('runs', 'a').write('x')\n"
"""A line that counts how often a cell has run."""
HOLD = COUNT + "import os, time\nwhile not os.path.exists('go'): time.sleep(0.02)\n"
"""Lines that count, and wait for the file `go`."""


@dataclass
class Seen:
    """What a cell has shown: all of it as `text`, and each output in order."""

    text: str = ""
    value: str | None = None
    error: str | None = None
    outputs: list[tuple[str, dict]] = field(default_factory=list)

    def note(self, message):
        kind, content = message["msg_type"], message["content"]
        if kind.startswith("comm") or kind in ("status", "execute_input"):
            return
        plain = content.get("data", {}).get("text/plain", "")
        self.text += content.get("text", "") + plain + "\n".join(content.get("traceback", ()))
        if kind == "execute_result":
            self.value = plain
        if plain.startswith("lakeshore:"):
            self.text += "\n"  # a status line may be repeated, and must not run into the next one
        else:
            self.outputs.append((kind, content))


class Kernel:
    def __init__(self, folder, home, **env):
        self.folder, self.home = folder, home
        self.manager = KernelManager()
        env = {**os.environ, "LAKESHORE_HOME": str(home), **env}
        self.manager.start_kernel(cwd=str(folder), env=env, stderr=subprocess.DEVNULL)
        self.client = self.manager.client()
        self.client.start_channels()
        self.client.wait_for_ready(60)
        self.ok("%load_ext lakeshore")

    def run(self, code, *, then=None, answer=None, once=None):
        """Run a cell, and give a question the `answer`.

        Call `then` when its job has counted itself, or else whenever the cell has shown the text `once`.
        """
        seen = Seen()
        request = self.client.execute(code, allow_stdin=answer is not None, stop_on_error=False)
        if answer is not None:
            seen.text += self.client.get_stdin_msg(timeout=90)["content"]["prompt"]
            self.client.input(answer)
        if then is not None and once is None:
            self.wait_for("runs")
            then()
        while True:
            message = self.client.get_iopub_msg(timeout=120)
            if message["parent_header"].get("msg_id") == request:
                if message["content"].get("execution_state") == "idle":
                    break
                seen.note(message)
                if once is not None and once in seen.text:
                    then()
        while (reply := self.client.get_shell_msg(timeout=60))["parent_header"].get("msg_id") != request:
            pass
        seen.error = reply["content"].get("ename")
        return seen

    def ok(self, *cells):
        """Run cells that must not fail, and return the last one's value as text."""
        for code in cells:
            seen = self.run(code)
            assert seen.error is None, f"{code}\n{seen.error}: {seen.text}"
        return seen.value

    def wait_for(self, name):
        deadline = time.monotonic() + 90
        while not (self.folder / name).exists():
            assert time.monotonic() < deadline, "the cell did not start"
            time.sleep(0.02)

    def kill_in(self, code):
        """Start a cell, and kill the kernel as soon as its job has counted itself."""
        self.client.execute(code)
        self.wait_for("runs")
        self.close()

    def close(self):
        if self.manager.has_kernel:
            self.client.stop_channels()
            self.manager.shutdown_kernel(now=True)


def stop_workers(home):
    """End the workers of a LAKESHORE_HOME as `lakeshore worker stop --now` does, without a new Python."""
    asked = set()
    deadline = time.monotonic() + 45

    def have_ended():
        workers = []
        for process in processes_of(home):
            with contextlib.suppress(psutil.Error):
                if not is_stoppable(process.cmdline()):
                    continue
                workers.append(process)
                if time.monotonic() > deadline:
                    process.kill()
                elif process not in asked:
                    process.send_signal(signal.SIGTERM)
                    process.send_signal(signal.SIGINT)
        asked.update(workers)
        return not workers

    wait_until(have_ended, 120)


@contextlib.contextmanager
def project(root):
    """Give a function that starts kernels, which share the folder ``root/project`` and a store."""
    started = []
    (root / "project").mkdir()

    def start(**env):
        started.append(Kernel(root / "project", root / "home", **env))
        return started[-1]

    try:
        yield start
    finally:
        for kernel in started:
            kernel.close()
        stop_workers(root / "home")
