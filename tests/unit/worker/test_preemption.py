"""Workers that are killed or stopped by signals while their jobs save checkpoints.

``LONG_TESTS=1`` kills workers 200 times at random moments, over 50 jobs.
"""

import asyncio
import os
import random
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from support.long_form import LONG
from support.waiting import wait_until

from lakeshore import Dispatch, WorkerThread, run, thunk
from lakeshore.planes.workers import id_prefix
from lakeshore.worker.reporting.checkpoints import last_attempt

JOBS, KILLS, EPOCHS, WORKERS = (50, 200, 700, 3) if LONG else (2, 2, 40, 1)


@pytest.fixture
def plane(home):
    plane = Dispatch(home / "dispatch.sqlite")
    yield plane
    plane.close()


@pytest.fixture
def daemon(home):
    """Start a worker process: ``daemon("--isolation", "inline")``."""
    processes = []
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])}  # the bodies' module needs it

    def start(*options):
        command = [sys.executable, "-m", "lakeshore.daemon", "gpu", *options]
        processes.append(subprocess.Popen(command, stderr=subprocess.DEVNULL, env=environment))
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.wait()


def epochs(n, seconds=0.02):
    for epoch in range(run.resume(0), n):
        time.sleep(seconds)
        yield epoch
        run.checkpoint(epoch + 1)
    return n


def may_be_killed(q, pid):
    """Whether the worker process `pid` runs a job, or no job is left.

    A job that has lost two workers must have saved a checkpoint since: three that die before one fail it.
    """
    running = q.plane.invocations("gpu", state="running")
    for row in running:
        if row["worker_id"].startswith(id_prefix(pid)):
            return row["losses"] < 2 or last_attempt(q.plane, row["id"]) == row["attempt"]
    return not running and not q.plane.count("gpu")


def first(q, job, n):
    """Wait for the first `n` values of a job."""
    stream = q.stream(job, timeout=60)
    return [next(stream) for _ in range(n)]


@pytest.mark.slow
def test_killed_workers_lose_no_epoch_and_repeat_none(q, daemon):
    jobs = [q.submit(thunk(epochs, EPOCHS)) for _ in range(JOBS)]
    live = {job: [] for job in jobs[:5]}
    readers = [
        threading.Thread(target=lambda job=job: live[job].extend(q.stream(job, timeout=600))) for job in live
    ]
    for reader in readers:
        reader.start()
    chance = random.Random(7)
    workers = [daemon() for _ in range(WORKERS)]
    for _ in range(KILLS):
        n = chance.randrange(WORKERS)
        wait_until(lambda pid=workers[n].pid: may_be_killed(q, pid))
        time.sleep(chance.uniform(0.02, 0.3))
        workers[n].kill()
        workers[n].wait()
        workers[n] = daemon()
    for job in jobs:
        assert q.result(job, timeout=600) == EPOCHS
        assert list(q.stream(job)) == list(range(EPOCHS))
    assert sum(q.plane.get(job)["losses"] for job in jobs) >= KILLS // 2, "most kills must meet a job"
    for reader in readers:
        reader.join(60)
    assert list(live.values()) == [list(range(EPOCHS))] * len(live)


def until_resumed():
    """Run without end at first, and for three more epochs once resumed."""
    start = run.resume(0)
    for epoch in range(start, start + 3 if start else sys.maxsize):
        time.sleep(0.02)
        yield epoch
        run.checkpoint(epoch + 1)
    return start + 3


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_a_worker_that_is_to_stop_puts_the_job_back_at_its_next_checkpoint(q, daemon, isolation):
    job = q.submit(thunk(until_resumed))
    worker = daemon("--isolation", isolation, "--grace", "600")
    first(q, job, 3)
    worker.terminate()
    assert worker.wait(60) == 0
    row = q.plane.get(job)
    assert (row["state"], row["attempt"], row["losses"], row["error"]) == ("queued", 0, 0, None)
    daemon("--isolation", isolation)
    n = q.result(job, timeout=60)
    assert n >= 6
    assert list(q.stream(job)) == list(range(n))


def rarely():
    if run.resume() is None:
        yield "begun"
        while not run.stopping:
            time.sleep(0.01)
        run.checkpoint("saved")
        yield "not reached"


async def rarely_async():
    if run.resume() is None:
        yield "begun"
        while not run.stopping:
            await asyncio.sleep(0.01)
        run.checkpoint("saved")
        yield "not reached"


@pytest.mark.slow
@pytest.mark.parametrize("body", [rarely, rarely_async])
@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_stopping_leaves_time_for_a_checkpoint(q, body, isolation):
    job = q.submit(thunk(body))
    with WorkerThread(q, isolation=isolation) as worker:
        assert first(q, job, 1) == ["begun"]
        assert worker.stop(timeout=60)
    assert q.plane.get(job)["state"] == "queued"
    with WorkerThread(q, isolation=isolation):
        q.result(job)
    assert list(q.stream(job)) == ["begun"]


def test_a_job_that_ends_within_the_grace_has_its_result(q):
    def body():
        yield "begun"
        while not run.stopping:
            time.sleep(0.01)
        return "done"

    job = q.submit(thunk(body))
    with WorkerThread(q) as worker:
        first(q, job, 1)
        assert worker.stop(timeout=60)
    assert q.result(job) == "done"
