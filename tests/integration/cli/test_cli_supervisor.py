"""`lakeshore worker` forwards stop requests to its daemons, and divides the cores between them."""

import contextlib
import os
import signal
import subprocess
import sys

import psutil
import pytest
from support.waiting import wait_until

from lakeshore import Dispatch, SyncQueue, thunk
from lakeshore.worker.cores import usable_cores


@pytest.fixture
def q(home):
    with Dispatch(home / "dispatch.sqlite") as plane:
        yield SyncQueue("gpu", dispatch=plane)


@pytest.fixture
def start(q):
    started = []

    def call(*words):
        environment = {name: value for name, value in os.environ.items() if not name.endswith("_THREADS")}
        command = [sys.executable, "-m", "lakeshore.cli", "worker", *words, "--queue", q.name]
        started.append(subprocess.Popen(command, env=environment))
        return started[-1]

    yield call
    for process in started:
        process.terminate()
        process.wait(60)


def submit_waiting_job(q, folder):
    """Submit a job that finishes shortly after the file ``signalled`` appears."""

    def work(folder):
        import pathlib
        import time

        pathlib.Path(folder, "began").touch()
        while not pathlib.Path(folder, "signalled").exists():
            time.sleep(0.02)
        time.sleep(0.7)  # a worker that counted two signals would release the job in this time

    return q.submit(thunk(work, str(folder)))


@pytest.mark.variants("start")
@pytest.mark.parametrize("words", [["start"], ["once", "--isolation", "inline"]], ids=["start", "once"])
def test_one_signal_to_all_processes_keeps_the_grace_period(q, start, tmp_path, words):
    job = submit_waiting_job(q, tmp_path)
    supervisor = start(*words, "--grace", "300")
    wait_until((tmp_path / "began").exists, 60)
    for process in psutil.Process(supervisor.pid).children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.terminate()
    supervisor.terminate()
    supervisor.send_signal(signal.SIGUSR1)  # as a wrapper script forwards its own signal
    (tmp_path / "signalled").touch()
    assert supervisor.wait(60) == 0
    assert (q.status(job)["state"], q.status(job)["attempt"]) == ("succeeded", 1)


@pytest.mark.quick
def test_a_second_signal_releases_the_job_at_once(q, start, tmp_path):
    job = submit_waiting_job(q, tmp_path)
    supervisor = start("start", "--grace", "300")
    wait_until((tmp_path / "began").exists, 60)
    supervisor.terminate()
    supervisor.send_signal(signal.SIGINT)
    assert supervisor.wait(60) == 0
    assert q.status(job)["state"] == "queued"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux signals a thread of another process")
def test_a_signal_that_reaches_another_thread_stops_the_workers(q, start):
    job = q.submit(thunk(int))
    supervisor = start("start")
    q.result(job, timeout=60)
    # kill(2) with the id of a thread signals the process, and prefers that thread.
    os.kill(
        max({thread.id for thread in psutil.Process(supervisor.pid).threads()} - {supervisor.pid}),
        signal.SIGTERM,
    )
    assert supervisor.wait(60) == 0


@pytest.mark.variants(first=1)
@pytest.mark.parametrize("flag", ["--workers", "--concurrency"])
def test_workers_share_the_cores(q, start, flag):
    job = q.submit(thunk(os.getenv, "OPENBLAS_NUM_THREADS"))
    start("start", flag, "2")
    assert q.result(job, timeout=60) == str(max(1, usable_cores() // 2))
