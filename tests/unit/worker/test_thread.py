"""`WorkerThread`: start, stop, signals and exit."""

import asyncio
import contextlib
import signal
import subprocess
import sys
import textwrap
import threading

import pytest
from support.waiting import wait_until, within

from lakeshore import Dispatch, JobCancelled, WorkerThread, thunk
from lakeshore.base import locks


def test_a_worker_thread_starts_once_and_stops(q):
    worker = WorkerThread(q)
    assert (worker.running, worker.state, worker.stopping) == (False, "stopped", False)
    assert worker.start() is worker.start()
    assert (worker.running, worker.state, worker.stopping) == (True, "running", False)
    assert q.call(thunk(lambda: 2)) == 2
    assert worker.stop(timeout=60)
    assert (worker.running, worker.state, worker.stopping) == (False, "stopped", False)
    assert worker.executed == 1
    assert worker.current is None


def test_q_worker_starts_a_thread(q):
    with q.worker(retries=0) as worker:
        assert worker.running
    assert "stopped" in repr(worker)


@pytest.mark.parametrize("options", [{"once": True}, {"thread": 2}, {"lease": -1}])
def test_a_bad_option_is_refused_before_a_thread_starts(q, options):
    with pytest.raises(ValueError, match=rf"(^|['`]){next(iter(options))}\b"):
        WorkerThread(q, **options)


def test_an_async_body_runs_beside_a_running_event_loop(q):
    async def body():
        await asyncio.sleep(0.01)
        return "async"

    async def main():
        with WorkerThread(q):
            inv = q.submit(thunk(body))
            while q.status(inv)["state"] != "succeeded":
                await asyncio.sleep(0.01)
            return q.result(inv)

    assert asyncio.run(main()) == "async"


def test_signal_handlers_are_left_alone(q):
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    with WorkerThread(q):
        q.call(thunk(lambda: 1))
        assert {number: signal.getsignal(number) for number in before} == before


def test_a_closed_plane_ends_the_worker_with_an_error(q, plane):
    worker = WorkerThread(q).start()
    plane.close()
    wait_until(lambda: not worker.running)
    assert worker.error is not None


LEAVE = """
    import sys, time
    from lakeshore import Dispatch, SyncQueue, thunk
    q = SyncQueue("gpu", dispatch=Dispatch(sys.argv[1]))
    inv = q.submit(thunk({job}))
    w = q.worker()
    while w.current != inv:
        time.sleep(0.01)
    print(inv)
"""


@pytest.mark.slow
@pytest.mark.parametrize("job", ["time.sleep, 600", "eval, 'any(0 for _ in iter(int, 1))'"])
def test_the_interpreter_exits_and_releases_the_job(tmp_path, job):
    file = tmp_path / "d.sqlite"
    code = textwrap.dedent(LEAVE.format(job=job))
    done = subprocess.run([sys.executable, "-c", code, str(file)], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
    plane = Dispatch(str(file))
    row = plane.get(done.stdout.strip())
    assert (row["state"], row["attempt"]) == ("queued", 0)
    plane.close()


@pytest.mark.slow
def test_the_interpreter_exits_and_releases_a_job_that_is_about_to_begin(tmp_path):
    code = """
        import sys, threading, time
        from lakeshore import Dispatch, SyncQueue, thunk
        q, is_claimed = SyncQueue("gpu", dispatch=Dispatch(sys.argv[1])), threading.Event()
        print(q.submit(thunk(pow, 2, 3)))
        q.worker(on_event=lambda event: (is_claimed.set(), time.sleep(600)))
        is_claimed.wait()
    """
    command = [sys.executable, "-c", textwrap.dedent(code), str(tmp_path / "d.sqlite")]
    job = subprocess.check_output(command, text=True, timeout=60).strip()
    with Dispatch(tmp_path / "d.sqlite") as plane:
        assert plane.get(job)["state"] == "queued"


@pytest.fixture
def stuck(q, registered, monkeypatch):
    """A worker whose one body sits in C code until the test's end."""
    monkeypatch.setattr("lakeshore.worker.thread.STOP_WAIT", 600.0)
    monkeypatch.setattr("lakeshore.worker.thread.STUCK_AFTER", 0.1)
    monkeypatch.setattr("lakeshore.worker.heartbeat.RELEASE_AT_ONCE_AFTER", 0.1)
    gate, began = locks.Lock(), threading.Event()
    gate.acquire()

    def job():
        while True:
            with contextlib.suppress(JobCancelled):  # it may arrive before the lock is reached
                began.set()
                with gate:
                    return

    call, registry = registered(job)
    worker = WorkerThread(q, registry=registry, lease=600.0, grace=600.0)
    inv = q.submit(call)
    worker.start()
    assert began.wait(60)
    yield worker, inv, registry
    gate.release()
    wait_until(lambda: not worker.running)


def test_stop_does_not_wait_forever_for_a_body_in_c_code(q, stuck):
    worker, inv, _ = stuck
    q.cancel(inv)
    with within(60):
        assert worker.stop() is False
    assert (worker.running, worker.state, worker.stopping) == (True, "stopping", True)
    assert "stopping" in repr(worker)
    with WorkerThread(q) as other:
        assert q.call(thunk(lambda: 3), timeout=60) == 3
        assert other.executed == 1
    assert worker.executed == 1


def test_stop_is_bounded_by_its_timeout(stuck):
    worker, *_ = stuck
    with within(60):
        assert worker.stop(timeout=0.2) is False
    assert worker.state == "stopping"


def test_the_next_worker_runs_the_job_of_a_stuck_body(q, stuck):
    worker, inv, registry = stuck
    assert worker.stop(drain=False) is False
    wait_until(lambda: q.status(inv)["state"] == "queued")
    with WorkerThread(q, registry=dict.fromkeys(registry, lambda: "done")):
        assert q.result(inv, timeout=60) == "done"
    assert worker.executed == 1
