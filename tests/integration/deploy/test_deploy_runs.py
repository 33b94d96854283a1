"""The commands in deploy/ work as written, on a real PostgreSQL: setup, probes, jobs and shutdown."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import stat
import subprocess
import threading
import time
import types
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from integration.deploy.deployed import (
    DEPLOY,
    Example,
    answers,
    documents,
    of_compose,
    of_kubernetes,
    of_systemd,
    until,
)
from support import postgres_server
from support.long_form import LONG
from support.waiting import wait_until

from lakeshore import Dispatch, HttpDispatch, SyncQueue, thunk
from lakeshore.server import create_app
from lakeshore.server.run import background
from lakeshore.server.tokens import Tokens

pytestmark = pytest.mark.slow

SOURCE = """
import pathlib, time
def job(started, go):
    pathlib.Path(started).touch()
    while not pathlib.Path(go).exists():
        time.sleep(0.02)
    return "done"
def write():
    from lakeshore import run
    run.write("kept.txt").write_text("kept")
    return "kept.txt"
"""


def body(name: str = "job") -> Callable[..., str]:
    """Return a function from `__main__`, which is sent by value like one from a notebook."""
    cell = types.ModuleType("__main__")
    exec(SOURCE, cell.__dict__)
    return cell.__dict__[name]


@pytest.fixture(params=[of_compose, of_kubernetes, of_systemd], ids=lambda make: make.__name__[3:])
def example(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Example]:
    made = request.param(tmp_path, postgres_server.shared().fresh())
    with contextlib.closing(made.machine):
        yield made


def ready(example: Example, name: str = "server") -> None:
    until(lambda: answers(f"{example.url}/readyz")[0] == 200, told=lambda: example.machine.said(name))


@pytest.mark.variants("compose")
def test_the_example_runs_jobs_stops_and_prunes(example: Example, tmp_path: Path) -> None:
    machine = example.machine
    again = example.setup if example.name == "compose" else []
    for words in [*example.setup, *again]:  # the setup is idempotent
        machine.run(words, **example.server_env)
    server = machine.start("server", example.server, **example.server_env)
    ready(example)
    if example.probe:
        machine.run(example.probe)
    assert answers(f"{example.url}/healthz")[0] == 200
    assert answers(f"{example.url}/metrics", example.token("admin"))[0] == 200
    assert answers(f"{example.url}/metrics", example.token("worker"))[0] == 403
    wait_until(lambda: "/metrics" in machine.said("server"))
    said = machine.said("server")
    assert not any(example.token(role) in said for role in example.tokens), "a secret is in the log"
    worker = machine.start("worker", example.worker, **example.worker_env)
    with contextlib.closing(HttpDispatch(example.url, token=example.token("producer"))) as plane:
        q = SyncQueue(example.queue, dispatch=plane)
        (tmp_path / "go").touch()
        first = q.submit(thunk(body(), str(tmp_path / "first"), str(tmp_path / "go")))
        assert q.result(first, timeout=60) == "done", machine.said("worker")

        # Stop the worker while a job runs. It must finish that job first.
        running = q.submit(thunk(body(), str(tmp_path / "started"), str(tmp_path / "later")))
        until((tmp_path / "started").exists, told=lambda: machine.said("worker"))
        worker.send_signal(signal.SIGTERM)
        with pytest.raises(subprocess.TimeoutExpired):
            worker.wait(0.5)
        (tmp_path / "later").touch()
        assert worker.wait(60) == 0, machine.said("worker")
        assert q.result(running, timeout=60) == "done"
        assert plane.get(running)["attempt"] == 1
        waiting = q.submit(thunk(body(), str(tmp_path / "never"), str(tmp_path / "later")))
        check_the_nightly_prune(example, plane, first, waiting)

        if example.name != "systemd" and not LONG:
            return  # the examples start the same server, and a test below stops it in a container
        # Stop the server while a client waits. The client gets its result after the restart.
        told: list[object] = []
        asking = threading.Thread(target=lambda: told.append(q.result(waiting, timeout=120)))
        asking.start()
        until(
            lambda: b"lakeshore_waiters 1.0" in answers(f"{example.url}/metrics", example.token("admin"))[1]
        )
        server.send_signal(signal.SIGTERM)
        assert server.wait(60) == 0, machine.said("server")
        assert "ERROR" not in machine.said("server"), "requests were cancelled instead of drained"
        machine.start("server", example.server, **example.server_env)
        ready(example)
        machine.start("worker", example.worker, **example.worker_env)
        asking.join(120)
        assert told == ["done"], machine.said("worker")


def check_the_nightly_prune(example: Example, plane: HttpDispatch, finished: str, queued: str) -> None:
    """The example's prune command deletes old finished jobs, and no others."""
    example.machine.run(example.prune, **example.server_env)
    assert plane.get(finished) is not None
    at_once = [word.replace("30d", "0s") for word in example.prune]
    assert at_once != example.prune
    example.machine.run(at_once, **example.server_env)
    assert plane.get(finished) is None
    assert plane.get(queued)["state"] == "queued"


@pytest.mark.long
def test_the_scaler_reads_the_depth_of_a_queue(tmp_path: Path) -> None:
    authentication, scaled = documents(DEPLOY / "kubernetes" / "scaler.yaml")
    (reference,) = authentication["spec"]["secretTargetRef"]
    with contextlib.ExitStack() as opened:
        plane = opened.enter_context(Dispatch(tmp_path / "d.sqlite"))
        token, _ = Tokens(plane).create(ns="default", role=reference["key"])
        here = opened.enter_context(background(create_app(plane)))
        for n in range(3):
            plane.submit("default", b"", id=f"job{n}")
        found = {}
        for trigger in scaled["spec"]["triggers"]:
            url = trigger["metadata"]["url"]
            at = re.sub(r"^http://lakeshore\.lakeshore:8080", here, url)
            status, data = answers(at, token)
            assert status == 200
            found[trigger["name"]] = json.loads(data)[trigger["metadata"]["valueLocation"]]
        assert found == {"queued": 3, "running": 0}
        assert answers(at)[0] == 401


APART = ["--pid", "--mount", "--mount-proc", "--fork", "--kill-child"]
CLOSED = """
set -e
count=$1; shift
while [ "$count" -gt 0 ]; do mount --bind "$1" "$1"; shift; count=$((count - 1)); done
mount -o remount,bind,ro /
exec "$@"
"""


def contained(words: list[str], *writable: Path) -> list[str]:
    """Wrap a command so that it runs as PID 1 with a read-only root file system, as in a container."""
    unshare = shutil.which("unshare")
    if unshare is None:
        pytest.skip("no unshare: it makes what a container has")
    places = [str(place) for place in writable]
    return [unshare, *APART, "sh", "-c", CLOSED, "contained", str(len(places)), *places, *words]


def first_process(outer: subprocess.Popen[bytes]) -> int:
    (inner,) = Path(f"/proc/{outer.pid}/task/{outer.pid}/children").read_text().split()
    assert re.search(r"^NSpid:.*\s1$", Path(f"/proc/{inner}/status").read_text(), re.MULTILINE)
    return int(inner)


@pytest.mark.long
def test_they_work_and_drain_in_their_containers(tmp_path: Path) -> None:
    """The processes write only to their volumes, and handle signals as PID 1."""
    example = of_kubernetes(tmp_path, postgres_server.shared().fresh())
    state, own = tmp_path / "state", tmp_path / "tmp"
    (state / "storage").mkdir()
    own.mkdir()
    if subprocess.run(contained(["true"], own), capture_output=True).returncode != 0:
        pytest.skip("no right to make a container's namespaces")
    with contextlib.closing(example.machine) as machine:
        for words in example.setup:
            machine.run(words, **example.server_env)
        env = {**example.server_env, "TMPDIR": str(own)}
        here = [machine.here(word) for word in example.server]
        server = machine.start("server", contained(here, state / "storage", own), **env)
        ready(example)
        here = [machine.here(word) for word in example.worker]
        worker = machine.start("worker", contained(here, state, own), **env)
        with contextlib.closing(HttpDispatch(example.url, token=example.token("producer"))) as plane:
            q = SyncQueue("default", dispatch=plane)
            assert q.result(q.submit(thunk(body("write"))), timeout=60) == "kept.txt", machine.said("worker")
            files = [path.read_bytes() for path in (state / "storage").rglob("*") if path.is_file()]
            assert b"kept" in files
        for outer, name in ((worker, "worker"), (server, "server")):
            os.kill(first_process(outer), signal.SIGTERM)
            assert outer.wait(60) == 0, machine.said(name)


# -- the array job of SLURM ------------------------------------------------------------------------------


@dataclass
class Array:
    """The array script, with a control plane and a stand-in for SLURM's scontrol."""

    example: Example
    script: list[str]
    env: dict[str, str]
    q: SyncQueue
    folder: Path

    def start(self, **env: str) -> subprocess.Popen[bytes]:
        return self.example.machine.start(self.q.name, self.script, **self.env, **env)

    def said(self) -> str:
        return self.example.machine.said(self.q.name)

    def job(self, name: str) -> str:
        return self.q.submit(
            thunk(body(), str(self.folder / f"{name}.started"), str(self.folder / f"{name}.go"))
        )

    def go(self, name: str) -> None:
        (self.folder / f"{name}.go").touch()

    def started(self, name: str) -> None:
        until((self.folder / f"{name}.started").exists, told=self.said)

    def requeued(self) -> list[str]:
        asked = self.folder / "scontrol.asked"
        return asked.read_text().split() if asked.exists() else []

    def nothing_is_left_behind(self) -> bool:
        return not list((self.folder / "scratch").iterdir())


@pytest.fixture(scope="module")
def control(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Example, HttpDispatch]]:
    example = of_systemd(tmp_path_factory.mktemp("control"), "")
    with contextlib.ExitStack() as opened:
        opened.callback(example.machine.close)
        for words in example.setup:
            example.machine.run(words, **example.server_env)
        example.machine.start("server", example.server, **example.server_env)
        ready(example)
        plane = HttpDispatch(example.url, token=example.token("producer"))
        yield example, opened.enter_context(contextlib.closing(plane))


@pytest.fixture
def array(control: tuple[Example, HttpDispatch], tmp_path: Path, request: pytest.FixtureRequest) -> Array:
    example, plane = control
    queue = request.function.__name__[:40]
    stand_in = tmp_path / "bin" / "scontrol"
    stand_in.parent.mkdir()
    stand_in.write_text(f'#!/bin/sh\necho "$@" >>{tmp_path}/scontrol.asked\n')
    (stand_in.parent / "squeue").symlink_to(shutil.which("false"))  # the real one would look for a cluster
    stand_in.chmod(stand_in.stat().st_mode | stat.S_IXUSR)
    (tmp_path / "scratch").mkdir()
    machine = example.machine
    env = {
        "PATH": f"{stand_in.parent}{os.pathsep}{machine.env['PATH']}",
        "LAKESHORE_URL": example.url,
        "LAKESHORE_QUEUE": queue,
        "LAKESHORE_TOKEN_FILE": str(example.tokens["worker"]),
        "LAKESHORE_SCRATCH": str(tmp_path / "scratch"),
        "SLURM_JOB_ID": "4711",
        "SLURM_ARRAY_JOB_ID": "4711",
        "SLURM_ARRAY_TASK_ID": "3",
    }
    script = [str(DEPLOY / "slurm" / "workers.sh"), "--allow-pickled"]
    return Array(example, script, env, SyncQueue(queue, dispatch=plane), tmp_path)


def test_a_task_finishes_its_job_and_requeues_in_time(array: Array) -> None:
    first, second = array.job("first"), array.q.submit({}, delay=3600)
    task = array.start()
    array.started("first")
    task.send_signal(signal.SIGUSR1)
    until(lambda: "draining" in array.said())
    with pytest.raises(subprocess.TimeoutExpired):  # it waits for the job
        task.wait(0.5)
    array.go("first")
    assert task.wait(60) == 0, array.said()
    assert array.q.result(first, timeout=60) == "done"
    assert array.q.status(second)["state"] == "queued"
    assert array.requeued() == ["requeue", "4711_3"], "not the whole array"
    assert array.nothing_is_left_behind()


@pytest.mark.long
def test_a_task_with_a_short_time_limit_drains_near_its_end(array: Array) -> None:
    array.q.submit({}, delay=3600)
    end = int(time.time()) + 10
    task = array.start(SLURM_JOB_END_TIME=str(end))
    task.wait(120)
    assert time.time() >= end - 3 and array.requeued() == ["requeue", "4711_3"], array.said()
    assert array.nothing_is_left_behind()


@pytest.mark.long
def test_an_allocation_that_is_too_short_for_a_given_grace_is_refused(array: Array) -> None:
    task = array.start(LAKESHORE_GRACE="600", SLURM_JOB_END_TIME=str(int(time.time()) + 11 * 60))
    assert task.wait(60) == 2
    assert "--time" in array.said()
    assert array.requeued() == []
    assert array.nothing_is_left_behind()


@pytest.mark.long
def test_a_job_that_outlasts_the_grace_period_is_released(array: Array) -> None:
    job = array.job("long")
    task = array.start(LAKESHORE_GRACE="1")
    array.started("long")
    task.send_signal(signal.SIGTERM)
    assert task.wait(60) == 0, array.said()
    row = array.q.status(job)
    assert (row["state"], row["losses"]) == ("queued", 0)
    assert array.requeued() == [], "a task that was told to stop is not requeued"
    array.go("long")
    task = array.start(LAKESHORE_IDLE="1")
    assert array.q.result(job, timeout=60) == "done"
    assert task.wait(60) == 0, array.said()
    assert "queue is empty" in array.said()
    assert array.requeued() == []
    assert array.nothing_is_left_behind()
