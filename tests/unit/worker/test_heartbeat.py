"""The heartbeat renews leases, and stops bodies that are cancelled, timed out or lost."""

import asyncio
import contextlib
import re
import threading
import time

import pytest
from support.waiting import wait_until

from lakeshore import Dispatch, InvocationFailed, PlaneUnavailable, SyncQueue, WorkerThread, run, thunk
from lakeshore.worker.heartbeat import Heartbeat


@pytest.fixture
def begun(tmp_path, monkeypatch):
    """A file that a job creates once it is ready to be stopped. Cancellations and timeouts wait for it."""
    path, stop = tmp_path / "begun", Heartbeat._stop_job

    def stop_once_begun(*args, **options):
        if path.exists():
            stop(*args, **options)

    monkeypatch.setattr(Heartbeat, "_stop_job", stop_once_begun)
    return path


def test_a_cancelled_body_is_stopped_and_the_next_job_runs(q, plane, spin):
    with WorkerThread(q) as worker:
        inv = q.submit(thunk(spin))
        wait_until(lambda: worker.current == inv)
        q.cancel(inv)
        assert q.call(thunk(lambda: "next"), timeout=60) == "next"
    assert plane.get(inv)["state"] == "cancelled"


@pytest.mark.parametrize("kind", ["generator", "async"])
def test_a_cancelled_body_can_clean_up(q, tmp_path, kind, begun):
    closed = tmp_path / "closed"

    def generator():
        try:
            begun.touch()
            while True:
                yield 1
                time.sleep(0.01)
        finally:
            closed.touch()

    async def coroutine():
        try:
            asyncio.get_running_loop().call_soon(begun.touch)  # once this coroutine is suspended
            await asyncio.sleep(600)
        except asyncio.CancelledError:
            closed.touch()
            raise

    with WorkerThread(q) as worker:
        inv = q.submit(thunk({"generator": generator, "async": coroutine}[kind]))
        wait_until(begun.exists)
        q.cancel(inv)
        wait_until(closed.exists)
        wait_until(lambda: worker.current is None)


def test_later_checks_do_not_interrupt_the_clean_up_of_a_cancelled_job(q, tmp_path, begun, monkeypatch):
    monkeypatch.setattr("lakeshore.worker.heartbeat.STOP_AGAIN_AFTER", 600.0)
    cleaned = tmp_path / "cleaned"

    def job():
        try:
            begun.touch()
            while True:
                time.sleep(0.01)
        finally:
            for _ in range(50):  # about ten checks of the job's row
                time.sleep(0.01)
            cleaned.touch()

    with WorkerThread(q) as worker:
        inv = q.submit(thunk(job))
        wait_until(begun.exists)
        q.cancel(inv)
        wait_until(lambda: worker.current is None)
    assert cleaned.exists()


def test_a_body_can_read_run_cancelled(q, plane):
    def job():
        while not run.cancelled:
            time.sleep(0.005)
        return "left"

    with WorkerThread(q) as worker:
        inv = q.submit(thunk(job))
        wait_until(lambda: worker.current == inv)
        q.cancel(inv)
        wait_until(lambda: worker.current is None)
    assert plane.get(inv)["state"] == "cancelled"


@pytest.mark.parametrize("kind", ["sync", "async", "generator"])
def test_a_timeout_fails_the_job_with_its_traceback(q, plane, drain, kind, begun):
    def spin():
        begun.touch()
        while True:
            pass

    async def forever():
        begun.touch()
        await asyncio.sleep(600)

    def slowly():
        yield from range(4)
        begun.touch()
        while True:
            yield 4
            time.sleep(0.01)

    job = {"sync": spin, "async": forever, "generator": slowly}[kind]
    inv = q.submit(thunk(job).with_options(timeout=0.1))
    drain(retries=0)
    row = plane.get(inv)
    assert re.match(r"TimeoutError: .* 0\.1 s", row["error"])
    if kind == "sync":
        assert "in spin" in row["traceback"]
    if kind == "generator":
        got = []
        with pytest.raises(InvocationFailed, match="TimeoutError"):
            for value in q.stream(inv, timeout=60):
                got.append(value)
        assert got[:4] == [0, 1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sync", "async", "generator"])
def test_a_body_that_catches_its_timeout_still_fails(q, plane, drain, kind, isolation, begun):
    def swallows():
        with contextlib.suppress(BaseException):
            begun.touch()
            while True:
                time.sleep(0.01)
        return "swallowed"

    async def awaits():
        with contextlib.suppress(BaseException):
            begun.touch()
            await asyncio.sleep(600)
        return "swallowed"

    def yields():
        with contextlib.suppress(BaseException):
            begun.touch()
            while True:
                time.sleep(0.01)
                yield 1
        return "swallowed"

    job = {"sync": swallows, "async": awaits, "generator": yields}[kind]
    inv = q.submit(thunk(job).with_options(timeout=0.1))
    drain(retries=0, isolation=isolation)
    assert re.match(r"TimeoutError: .* 0\.1 s", plane.get(inv)["error"])


def test_a_timed_out_job_is_retried(q, plane, drain, begun):
    def job():
        if run.attempt == 1:
            begun.touch()
            while True:
                pass
        return "second"

    inv = q.submit(thunk(job).with_options(timeout=0.1))
    assert drain(limit=1, retries=1) == 1
    begun.unlink()
    assert drain(retries=1) == 1
    assert q.result(inv) == "second"


def test_the_lease_is_renewed_while_a_body_runs(q, plane, registered):
    go = threading.Event()
    call, registry = registered(lambda: go.wait(60) and run.attempt)
    inv = q.submit(call)
    with WorkerThread(q, lease=0.15, registry=registry):
        first = wait_until(lambda: plane.get(inv)["lease_expires_at"])
        wait_until(lambda: plane.get(inv)["lease_expires_at"] > first + 3 * 0.15)
        go.set()
        assert q.result(inv, timeout=60) == 1
    assert plane.get(inv)["losses"] == 0


def test_the_result_of_a_lost_claim_is_dropped(q, plane, registered):
    """Its lease lapsed unseen (as after SIGSTOP) and another has the job: nothing of the first is kept."""
    entered, go = threading.Event(), threading.Event()
    call, registry = registered(lambda: (entered.set(), go.wait(60), "stale")[-1])
    events = []
    inv = q.submit(call)
    with WorkerThread(q, lease=60, on_event=events.append, registry=registry):
        assert entered.wait(60)
        plane.cancel(inv)
        plane.requeue(inv)
        claimed = plane.claim("gpu", "other")
        assert claimed.id == inv
        go.set()
        wait_until(lambda: any(event.kind == "ended" for event in events))
    assert plane.get(inv)["worker_id"] == "other"
    assert [event.ending for event in events if event.kind == "ended"] == ["lost"]
    plane.ack(inv, "other", result=b"\x01", fence=claimed.fence)
    assert q.result(inv) == 1


class Flaky(Dispatch):
    """A plane that is away for some calls of some verbs."""

    def __init__(self):
        super().__init__(":memory:")
        self.away = {}

    def _maybe(self, verb):
        if self.away.get(verb, 0) > 0:
            self.away[verb] -= 1
            raise PlaneUnavailable(f"{verb}: the disk is full")

    def claim(self, *args, **options):
        self._maybe("claim")
        return super().claim(*args, **options)

    def ack(self, *args, **options):
        self._maybe("ack")
        return super().ack(*args, **options)

    def heartbeat(self, *args, **options):
        self._maybe("heartbeat")
        return super().heartbeat(*args, **options)


def test_a_result_is_stored_once_the_plane_is_back():
    plane = Flaky()
    q = SyncQueue("gpu", dispatch=plane)
    plane.away = {"claim": 1, "ack": 3, "heartbeat": 2}
    events = []
    inv = q.submit(thunk(lambda: time.sleep(0.4) or 5))
    with WorkerThread(q, lease=0.9, on_event=events.append):
        assert q.result(inv, timeout=60) == 5
    assert plane.get(inv)["attempt"] == 1
    assert [event.kind for event in events][:2] == ["plane_away", "plane_back"]


def test_a_result_is_stored_after_its_lease_expired_in_an_outage():
    plane = Flaky()
    q = SyncQueue("gpu", dispatch=plane)
    plane.away = {"ack": 10**6, "heartbeat": 10**6}
    inv = q.submit(thunk(lambda: 5))
    with WorkerThread(q, lease=0.3):
        wait_until(lambda: plane.away["ack"] < 10**6)
        wait_until(lambda: plane.get(inv)["lease_expires_at"] < time.time())
        plane.away = {}
        assert q.result(inv, timeout=60) == 5
    assert plane.get(inv)["attempt"] == 1


def test_a_result_after_another_worker_s_claim_is_dropped_with_a_warning(caplog):
    plane = Flaky()
    q = SyncQueue("gpu", dispatch=plane)
    plane.away = {"ack": 10**6, "heartbeat": 10**6}
    events = []
    inv = q.submit(thunk(lambda: 5))
    with WorkerThread(q, lease=0.3, on_event=events.append):
        wait_until(lambda: plane.away["ack"] < 10**6)
        wait_until(lambda: (claimed := plane.claim("gpu", "other")) and claimed.id == inv)
        plane.away = {}
        wait_until(lambda: any(event.ending == "lost" for event in events))
    assert re.search(rf"job {inv} \(attempt 1\): .*result.*discarded", caplog.text)
    assert plane.get(inv)["worker_id"] == "other"


def test_a_worker_stopped_in_an_outage_warns_of_the_lost_result(caplog):
    plane = Flaky()
    q = SyncQueue("gpu", dispatch=plane)
    plane.away = {"ack": 10**6, "heartbeat": 10**6}
    inv = q.submit(thunk(lambda: 5))
    worker = WorkerThread(q, grace=0.2).start()
    wait_until(lambda: plane.away["ack"] < 10**6)
    assert worker.stop(timeout=60)
    assert re.search(rf"job {inv} \(attempt 1\): .*result.*discarded.*unavailable", caplog.text)
