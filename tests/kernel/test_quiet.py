"""While nothing changes, a notebook sends no messages, each of which would keep a hub's server running."""

import asyncio
import contextlib
import queue
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from jupyter_client import write_connection_file
from support.cells import GATE
from support.far_plane import FAR, FarPlane
from support.kernel import SECONDS
from support.waiting import wait_until

from lakeshore import Dispatch
from lakeshore.base import quiet
from lakeshore.kernel.client.front_end import FrontEnd, Waiting
from lakeshore.kernel.client.relay import BusySign
from lakeshore.kernel.messages import Message
from lakeshore.kernel.packets import Request

SET_UP = """%load_ext lakeshore
import os, time, lakeshore.base.quiet
from lakeshore import SyncQueue, thunk
lakeshore.base.quiet.QUIET_SECONDS = 1.5
q = SyncQueue("gpu")

def hold(n):
    open("pid", "w").write(str(os.getpid()))
    time.sleep(600)
"""
SUBMIT = "%%lakeshore submit gpu{}\ndef f(n):\n    return n\n\n{}"


def wait_for_silence(notebook):
    """Wait for a pause that is much longer than that between the updates of any display."""
    deadline = time.monotonic() + 60
    with contextlib.suppress(queue.Empty):
        while True:
            message = notebook.client.get_iopub_msg(timeout=4)
            assert time.monotonic() < deadline, message["content"]


def wait_for_text(notebook, text):
    deadline = time.monotonic() + SECONDS
    while text not in str(content := notebook.client.get_iopub_msg(timeout=SECONDS)["content"]):
        assert time.monotonic() < deadline, content


@pytest.mark.variants("lakeshore")
@pytest.mark.parametrize("kernel", ["python3", "lakeshore"])
def test_waiting_jobs_fall_silent_and_still_show_a_change(notebook, home, kernel):
    nb = notebook(kernel=kernel)
    nb.ok(
        SET_UP,
        "%lakeshore worker start idle",
        SUBMIT.format("", "first = f(1)"),
        SUBMIT.format(" --text", "second = f(2)"),
        SUBMIT.format("", "sweep = [f(n) for n in range(3)]"),
        "later = q.submit(thunk(hold, 1), delay=3600)\n%lakeshore stream later",
        "after = q.submit(thunk(hold, 2), after=first)\n%lakeshore stream after",
        "%lakeshore",
    )
    nb.ok("%lakeshore pause paused")
    nb.send("%%lakeshore run paused\nx = 1")
    wait_for_text(nb, "is paused")
    wait_for_silence(nb)
    with Dispatch(home / "dispatch.sqlite") as plane:
        plane.cancel(plane.invocations("gpu")[-1]["id"])
    wait_for_text(nb, "cancelled")


@pytest.mark.long
def test_a_running_job_is_activity_until_its_worker_dies(notebook, folder):
    nb = notebook(kernel="python3")
    command = [sys.executable, "-m", "lakeshore.daemon", "--queue", "gpu"]
    with subprocess.Popen(command, cwd=folder) as worker:
        try:
            nb.ok(SET_UP, "jobs = [q.submit(thunk(hold, n)) for n in range(2)]", "%lakeshore stream jobs")
            nb.ok("first = jobs[0]\n%lakeshore stream first", "%lakeshore")
            wait_until((folder / "pid").exists, SECONDS)
            end = time.monotonic() + 4
            while time.monotonic() < end:
                nb.client.get_iopub_msg(timeout=60)
        finally:
            worker.kill()
    wait_for_text(nb, "is gone")
    wait_for_silence(nb)


@pytest.mark.long
def test_a_forgotten_prompt_falls_silent(notebook, folder):
    nb = notebook()
    nb.send(f"{GATE}\ninput()")
    wait_for_text(nb, "running on this machine for")
    (folder / "go").touch()
    wait_for_silence(nb)


@pytest.mark.long
def test_the_displays_of_an_unreachable_control_plane_fall_silent(notebook, tmp_path, monkeypatch):
    with contextlib.closing(FarPlane(tmp_path / "far")) as far:
        monkeypatch.setenv("LAKESHORE_URL", far.direct_url)
        nb = notebook(kernel="python3")
        nb.ok(SET_UP, SUBMIT.format("", "first = f(1)"), SUBMIT.format("", "sweep = [f(1), f(2)]"))
        nb.ok("%lakeshore")
        nb.send(FAR + "time.sleep(600)")
        wait_for_text(nb, "running")
        far.workers[0].kill()
    wait_for_text(nb, "waiting for the plane")
    wait_for_silence(nb)


def test_only_durations_may_differ_in_a_quiet_display(monkeypatch):
    now = 0.0
    monkeypatch.setattr(quiet, "time", SimpleNamespace(monotonic=lambda: now))
    display = quiet.Quiet()
    assert not display.has_begun("job 1 is due in 2 h 5 min.")
    now = 60.0
    assert display.has_begun("job 1 is due in 9.5 s.")
    assert not display.has_begun("job 2 is due in 9.5 s.")
    now = 120.0
    assert not display.has_begun("job 2 is due in 9.5 s.", is_active=True)


@pytest.mark.long
def test_the_relay_stops_repeating_that_a_cell_waits(tmp_path, monkeypatch):
    async def count_messages():
        front = FrontEnd(Path(write_connection_file(str(tmp_path / "kernel.json"), key=b"key")[0]))
        sent = []
        front.on_output = lambda message: sent.append(message.kind) or message
        cell = Waiting.of_earlier(Request(Message.new("shell", "execute_request"), 1))
        cell.has_started = True
        front.waiting[cell.request.id] = cell
        line = SimpleNamespace(front=front, has_keeper=True, status=SimpleNamespace(n_cells=1))
        sign = BusySign()
        for seconds in range(0, 600, 30):
            monkeypatch.setattr(quiet, "time", SimpleNamespace(monotonic=lambda: seconds))
            sign.update(line)
            front.show_progress(f"the allocation starts in {600 - seconds} s")
        front.show_progress("the allocation has started")
        front.close()
        return sent

    sent = asyncio.run(count_messages())
    assert sent.count("status") == 2
    assert sent.count("update_display_data") <= 4 and sent[-1] == "update_display_data"
