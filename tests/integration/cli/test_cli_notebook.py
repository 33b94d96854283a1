"""`lakeshore run` as a new user types it: without a worker, and without options."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import nbformat
import pytest
from nbformat.v4 import new_code_cell, new_notebook
from support.on_terminal import on_terminal
from support.waiting import wait_until

from lakeshore import Dispatch, SyncQueue
from lakeshore.planes.workers import is_gone

pytestmark = pytest.mark.slow


def write(*cells):
    nbformat.write(new_notebook(cells=[new_code_cell(cell) for cell in cells]), "train.ipynb")


@pytest.fixture
def start(home, tmp_path, monkeypatch):
    """Return a function that runs a notebook with the given cells."""
    monkeypatch.chdir(tmp_path)

    def call(*cells):
        write(*cells)
        command = [sys.executable, "-m", "lakeshore.cli", "run", "train.ipynb"]
        return subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True
        )

    return call


@pytest.mark.quick
def test_a_notebook_runs_without_a_worker(start):
    with start("print('one')", "1 / 0") as process:
        out, err = process.communicate(timeout=120)
    assert (process.returncode, out) == (1, "one\n")
    assert err.count("ZeroDivisionError: division by zero") == 2  # the message, and the end of the traceback
    executed = nbformat.read("train-out.ipynb", as_version=4)
    assert executed.cells[1].outputs[0].ename == "ZeroDivisionError"
    assert not nbformat.read("train.ipynb", as_version=4).cells[1].outputs


def test_ctrl_c_leaves_the_job_running(start, home):
    with start(
        "print('begun', flush=True)", "import os, time\nwhile not os.path.exists('go'): time.sleep(0.1)"
    ) as process:
        assert process.stdout.readline() == "begun\n"
        os.killpg(process.pid, signal.SIGINT)
        _, err = process.communicate(timeout=60)
    assert process.returncode == 130 and "interrupted" in err
    with contextlib.closing(Dispatch(home / "dispatch.sqlite")) as plane:
        q = SyncQueue("notebooks", dispatch=plane)
        (row,) = q.invocations()
        assert row["state"] == "running"
        open("go", "w").close()
        q.result(row["id"], timeout=60)
        (worker,) = q.workers()
        wait_until(lambda: is_gone(worker))


@pytest.mark.long
def test_a_notebook_gets_a_worker_while_that_of_another_run_works(home, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write("import os, time\nwhile not os.path.exists('go'): time.sleep(0.1)")
    with contextlib.closing(Dispatch(home / "dispatch.sqlite")) as plane:
        q = SyncQueue("notebooks", dispatch=plane)
        for running in (1, 2):
            command = [sys.executable, "-m", "lakeshore.cli", "run", "train.ipynb", "--detach"]
            subprocess.run(command, check=True, timeout=60)
            wait_until(lambda running=running: q.count("running") == running)
        open("go", "w").close()
        for row in q.invocations():
            q.result(row["id"], timeout=60)
        wait_until(lambda: all(is_gone(worker) for worker in q.workers()))


@pytest.mark.long
def test_a_notebook_waits_for_a_paused_queue_without_many_workers(start, home):
    with contextlib.closing(Dispatch(home / "dispatch.sqlite")) as plane:
        q = SyncQueue("notebooks", dispatch=plane)
        q.pause()
        with start("print('one')") as process:
            assert "submitted" in process.stderr.readline()
            began = time.monotonic()
            assert "paused" in process.stderr.readline()
            assert len(q.workers()) <= 4 + (time.monotonic() - began) / 10
            q.resume()
            out, _ = process.communicate(timeout=120)
    assert (process.returncode, out) == (0, "one\n")


def release_the_cell(shown):
    if "[2/2]" in shown:
        Path("go").touch()


def test_a_terminal_shows_the_cell_that_runs(home, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # The cell runs until the command has displayed its progress line.
    write("x = 1", "import os, time\nwhile not os.path.exists('go'): time.sleep(0.05)\nprint(x)")
    with open("out.txt", "wb") as out:
        shown, code = on_terminal("run", "train.ipynb", stdout=out.fileno(), on_output=release_the_cell)
    assert code == 0 and "[2/2] import os, time" in shown and "saved" in shown
    assert Path("out.txt").read_text() == "1\n"
