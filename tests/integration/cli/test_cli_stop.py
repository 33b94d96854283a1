"""`lakeshore worker stop` stops the workers of `worker start`, and no other process."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time

import pytest
from support.waiting import wait_until

from lakeshore import Dispatch, SyncQueue, thunk
from lakeshore.cli.app import run
from lakeshore.cli.worker import Process
from lakeshore.planes.default import set_default_plane


@pytest.fixture
def plane(home):
    plane = Dispatch(home / "dispatch.sqlite")
    set_default_plane(plane)
    yield plane
    set_default_plane(None)
    plane.close()


@pytest.fixture
def cli(plane, capsys):
    def call(*argv):
        code = run([*argv, "--json"])
        return code, json.loads(capsys.readouterr().out)

    return call


@pytest.fixture
def start(plane):
    """Start a module as a process, and wait until the plane has seen `count` workers."""
    started = []

    def call(*command, count=1):
        started.append(subprocess.Popen([sys.executable, "-m", *command], stderr=subprocess.DEVNULL))
        wait_until(lambda: len(plane.workers()) >= count)
        return started[-1]

    yield call
    for process in started:
        process.kill()
        process.wait()


WORKER = ("lakeshore.cli", "worker", "start", "--queue", "gpu", "--isolation", "inline", "--grace", "600")


def submit_waiting_job(plane, path):
    """Submit a job that runs until `path` exists, and wait for it to start."""

    def wait_for(path):
        while not os.path.exists(path):
            time.sleep(0.01)

    job = SyncQueue("gpu", dispatch=plane).submit(thunk(wait_for, str(path)))
    wait_until(lambda: plane.get(job)["state"] == "running")
    return job


@pytest.mark.quick
def test_a_running_job_ends_first(cli, start, plane, tmp_path, monkeypatch):
    supervisor = start(*WORKER, "--workers", "2", count=2)
    job = submit_waiting_job(plane, tmp_path / "go")
    assert cli("worker", "stop", "other") == (0, [])
    ended_within = Process.ended_within

    def release_the_job_and_wait(process, timeout):  # both workers have been signalled by now
        (tmp_path / "go").touch()
        return ended_within(process, timeout)

    monkeypatch.setattr(Process, "ended_within", release_the_job_and_wait)
    code, rows = cli("worker", "stop", "gpu")
    assert code == 0
    assert [row["outcome"] for row in rows] == ["stopped", "stopped"]
    assert plane.get(job)["state"] == "succeeded"
    assert supervisor.wait(60) == 0
    assert cli("worker", "stop") == (0, [])


def test_a_queue_without_a_worker_is_named_with_those_that_have_one(start, capsys):
    start(*WORKER)
    for words in ("worker stop cpu", "worker status cpu", "workers cpu"):
        assert run(words.split()) == 0
        assert re.search("no worker.*'cpu'.*'gpu'", capsys.readouterr().out), words


def test_a_timeout_exits_with_1_and_now_releases_the_job(cli, start, plane, tmp_path):
    start(*WORKER)
    job = submit_waiting_job(plane, tmp_path / "never")
    code, rows = cli("worker", "stop", "--timeout", "0.1")
    assert code == 1
    assert [row["outcome"] for row in rows] == ["drains"]
    code, rows = cli("worker", "stop", "--now")
    assert (code, rows[0]["outcome"]) == (0, "stopped")
    row = plane.get(job)
    assert (row["state"], row["attempt"]) == ("queued", 0)


def test_others_are_left_alone(cli, start, plane):
    daemon = start("lakeshore.daemon", "--queue", "gpu")
    plane.claim("gpu", f"kernel-{os.getpid()}-1")
    code, rows = cli("worker", "stop")
    assert code == 0
    assert {row["pid"]: row["outcome"] for row in rows} == {
        daemon.pid: "left alone",
        os.getpid(): "left alone",
    }
    assert all("not started by" in row["reason"] for row in rows)
    assert daemon.poll() is None
