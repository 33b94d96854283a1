"""`q.interrupt` raises KeyboardInterrupt once, on a thread and in a child process."""

import asyncio
import dataclasses
import signal
import subprocess
import sys
import threading
import time

import pytest
from support.waiting import wait_until

from lakeshore import Dispatch, InvocationCancelled, NotSupported, Queue, SyncQueue, WorkerThread, run, thunk
from lakeshore.inventory import current_inventory
from lakeshore.operations.interrupts import interrupt, is_interrupted

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=["inline", "process"])
def served(request):
    with pytest.MonkeyPatch.context() as patch, Dispatch(":memory:") as plane:
        patch.setattr("lakeshore.worker.heartbeat.CHECK_EVERY", 0.05)
        q = SyncQueue("gpu", dispatch=plane)
        q.isolation = request.param
        with WorkerThread(q, isolation=request.param, retries=3):
            yield q


def interrupted(q, function, mark, *args):
    """Submit a call, and interrupt it once it has created `mark`."""
    job = q.submit(thunk(function, mark, *args))
    wait_until(mark.exists)
    assert q.interrupt(job)
    return job


@pytest.fixture
def mark(tmp_path):
    return tmp_path / "started"


def test_a_function_that_catches_it_keeps_its_result(served, mark):
    def train(mark):
        try:
            mark.touch()
            while True:
                pass
        except KeyboardInterrupt:
            time.sleep(0.3)  # several heartbeats, none of which may repeat it
            return "model", run.cancelled

    job = interrupted(served, train, mark)
    assert served.result(job, 60) == ("model", False)
    row = served.status(job)
    assert is_interrupted(row)
    assert (row["not_before"], row["tags"]) == (None, [])
    assert served.interrupt(job) is False


@pytest.mark.parametrize("ending", ["KeyboardInterrupt", "ValueError", "SystemExit"])
def test_any_other_job_is_cancelled_without_a_retry(served, mark, ending):
    def train(mark, ending):
        try:
            mark.touch()
            while True:
                time.sleep(0.001)
        except KeyboardInterrupt:
            if ending == "KeyboardInterrupt":
                raise
            raise {"ValueError": ValueError, "SystemExit": SystemExit}[ending](1) from None

    job = interrupted(served, train, mark, ending)
    with pytest.raises(InvocationCancelled):
        served.result(job, 60)
    row = served.status(job)
    assert (row["attempt"], row["error"].partition(":")[0]) == (1, ending)
    assert "in train" in row["traceback"]
    assert "/lakeshore/" not in row["traceback"]


def test_a_requeued_job_does_not_see_the_old_request(served, mark):
    def train(mark):
        if mark.exists():
            time.sleep(0.3)
            return "finished"
        mark.touch()
        while True:
            time.sleep(0.001)

    job = interrupted(served, train, mark)
    wait_until(lambda: served.status(job)["state"] == "cancelled")
    assert served.requeue(job)
    assert served.result(job, 60) == "finished"
    assert not is_interrupted(served.status(job))


@pytest.mark.parametrize("kind", ["generator", "async generator"])
def test_a_generator_that_mostly_yields_gets_each_interrupt_and_goes_on(served, tmp_path, kind):
    def count(folder):
        n = 0
        for round in range(3):
            try:
                (folder / str(round)).touch()
                while True:
                    yield (n := n + 1)
            except KeyboardInterrupt:
                yield "caught"

    async def count_async(folder):
        n = 0
        for round in range(3):
            try:
                (folder / str(round)).touch()
                while True:
                    yield (n := n + 1)
                    await asyncio.sleep(0)
            except KeyboardInterrupt:
                yield "caught"

    job = served.submit(thunk(count if kind == "generator" else count_async, tmp_path))
    for round in range(3):
        wait_until((tmp_path / str(round)).exists)
        assert served.interrupt(job)
    values = list(served.stream(job, timeout=60))
    numbers = [value for value in values if value != "caught"]
    assert len(values) - len(numbers) == 3
    assert numbers == sorted(set(numbers))
    assert numbers[-1] - len(numbers) <= 3  # only a `yield` that raised has no value


@pytest.mark.parametrize("wait", ["sleep", "lock", "event", "program", "await", "handler"])
def test_a_blocked_job_is_interrupted(served, mark, wait):
    if served.isolation == "inline" and wait in ("sleep", "lock", "handler"):
        wait = "event"  # only a main thread gets signals

    def blocked(mark, wait):
        lock, event = threading.Lock(), threading.Event()
        lock.acquire()
        program = f"import time; open({str(mark)!r}, 'w'); time.sleep(600)"
        try:
            if wait == "program":
                subprocess.run([sys.executable, "-c", program], check=False, stderr=subprocess.DEVNULL)
                time.sleep(0.01)
                return "not interrupted"
            if wait == "handler":
                signal.signal(signal.SIGINT, lambda *_: lock.release())
            mark.touch()
            {"sleep": lambda: time.sleep(600), "event": event.wait}.get(wait, lock.acquire)()
        except KeyboardInterrupt:
            return "caught"
        return "handled"

    async def awaiting(mark, wait):
        try:
            mark.touch()
            await asyncio.sleep(600)
        except KeyboardInterrupt:
            await asyncio.sleep(0.2)
            return "caught"

    job = interrupted(served, awaiting if wait == "await" else blocked, mark, wait)
    assert served.result(job, 60) == ("handled" if wait == "handler" else "caught")


def test_a_queued_job_is_cancelled(q):
    job = q.submit(thunk(pow, 2, 3))
    assert asyncio.run(Queue("gpu", dispatch=q.plane).interrupt(job))
    assert q.status(job)["state"] == "cancelled"
    assert interrupt(q.plane, ["missing"])["missing"].reason == "The job does not exist."


@pytest.mark.parametrize(
    ("ranks", "takes_interrupts", "sentence"),
    [(2, True, "with ranks"), (None, False, "too old"), (None, None, "too old")],
)
def test_a_job_that_would_not_get_it_keeps_running(q, ranks, takes_interrupts, sentence):
    job = q.submit(thunk(pow, 2, 3).with_options(ranks=ranks))
    if takes_interrupts is not None:
        inventory = dataclasses.replace(current_inventory(), takes_interrupts=takes_interrupts)
        q.plane.describe_worker("w", inventory)
    q.plane.claim("gpu", "w")
    with pytest.raises(NotSupported, match=sentence):
        q.interrupt(job)
    assert q.status(job)["state"] == "running"
    assert not is_interrupted(q.status(job))
