"""A wait for a stalled job reports the reason, and the command that helps."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys

import pytest

from lakeshore import Dispatch, Queue, SyncQueue, WaitTimeout, run_worker, thunk, udf, wire
from lakeshore.operations import wait

pytestmark = pytest.mark.filterwarnings("error:waiting for")

NOBODY = "no worker .* 'g p u'"


@pytest.fixture(params=["dispatch.sqlite", "jobs.sqlite", None])
def q(request, tmp_path):
    """Give a queue without a worker, on a default file, another file, and none."""
    plane = Dispatch(":memory:" if request.param is None else str(tmp_path / request.param))
    yield SyncQueue("g p u", dispatch=plane)
    plane.close()


@pytest.fixture(autouse=True)
def at_once(monkeypatch):
    monkeypatch.setattr(wait, "_SHORT_WAIT", 0.02)
    monkeypatch.setattr(wait, "FIRST_CHECK_SECONDS", 0.02)
    monkeypatch.setattr(wait, "_DIAGNOSIS_SECONDS", 600.0)


def assert_no_diagnosis(q, id, timeout):
    with pytest.raises(WaitTimeout, match=id) as plain:
        q.plane.result(id, timeout=timeout)
    with pytest.raises(WaitTimeout) as caught:
        q.result(id, timeout=timeout)
    assert str(caught.value) == str(plain.value)


def test_a_timeout_says_that_nobody_takes_the_job(q, tmp_path):
    inv = q.submit(thunk(int, "7"))
    with pytest.raises(WaitTimeout, match=NOBODY) as caught:
        q.result(inv, timeout=0.03)
    message = str(caught.value)
    if "dispatch" in str(q.plane):
        assert f"lakeshore worker start --queue 'g p u' --plane {tmp_path}" in message
    else:
        assert message.endswith("Run: q.worker()")
    with pytest.raises(WaitTimeout, match=NOBODY):
        asyncio.run(Queue("g p u", dispatch=q.plane).result(inv, timeout=0.03))


def test_a_timeout_names_a_worker_that_is_silent(q, monkeypatch):
    inv = q.submit(1)
    q.plane.claim(q.name, "w-1", lease=0.0)
    with pytest.raises(WaitTimeout, match=r"worker w-1 .* lease expired .* Another worker"):
        q.result(inv, timeout=0.03)
    monkeypatch.setattr("lakeshore.operations.why.PRESENT_SECONDS", -1)
    with pytest.raises(WaitTimeout, match=r"worker w-1 .* lease expired .* Run: .*worker"):
        q.result(inv, timeout=0.03)


def test_a_delayed_job_and_one_of_a_busy_queue_do_not_blame_the_workers(q):
    inv = q.submit(thunk(int, "7"), delay=600)
    with pytest.raises(WaitTimeout, match="due in"):
        q.result(inv, timeout=0.03)
    q.submit(1)
    assert q.claim() is not None
    assert_no_diagnosis(q, q.submit(2), 0.03)


def test_a_wait_for_a_paused_queue_says_so_also_through_other_jobs(q):
    first = q.submit(thunk(int, "7"))
    second = q.submit(thunk(int, "8"), after=first)
    q.pause()
    for id in (first, second):
        with pytest.raises(WaitTimeout, match="'g p u' is paused.*resume"):
            q.result(id, timeout=0.03)
    with pytest.raises(WaitTimeout, match=first):
        q.result(second, timeout=0.03)


def test_a_polling_caller_gets_no_diagnosis(q):
    assert_no_diagnosis(q, q.submit(1), 0)


def test_a_stream_without_a_limit_waits_as_long_for_later_values(q, monkeypatch):
    job = q.submit(1)
    claimed = q.claim()

    def emit(value):
        q.plane.journal_extend(job, wire.value_frames(value), worker_id=q.worker_id, fence=claimed.fence)

    emit("first")
    values = q.stream(job, timeout=None)
    assert next(values) == "first"
    monkeypatch.setattr(wait, "stalled", lambda *_: emit("second"))  # runs after the first read has timed out
    assert next(values) == "second"


def double(x):
    return 2 * x


def each(n):
    yield from range(n)


async def called(q):
    return await q.call(thunk(double, 4))


@pytest.mark.parametrize(
    ("call", "given"),
    [
        (lambda q: udf(queue=q)(double)(4), 8),
        (lambda q: list(udf(queue=q)(each)(3)), [0, 1, 2]),
        (lambda q: list(udf(queue=q)(double).map([4])), [8]),
        (lambda q: list(udf(queue=q)(double).map([4], _ordered=False)), [8]),
        (lambda q: asyncio.run(called(Queue(q.name, dispatch=q.plane))), 8),
    ],
)
def test_an_unlimited_wait_warns_once(call, given, monkeypatch):
    reasons, stalled = [], wait.stalled

    def check_and_work(*args):
        reasons.append(stalled(*args))
        if len(reasons) == 3:
            run_worker(q, once=True)
        return reasons[-1]

    monkeypatch.setattr(wait, "stalled", check_and_work)
    with Dispatch(":memory:") as plane, pytest.warns(UserWarning, match=NOBODY) as warned:
        q = SyncQueue("g p u", dispatch=plane)
        assert call(q) == given
    (one,) = warned
    assert one.filename == __file__


def test_a_changing_duration_is_not_a_new_reason(q, monkeypatch):
    reasons = ["due in 9.5 s", "due in 3.2 s", "due in 2 min", "paused"]
    monkeypatch.setattr(wait, "FIRST_CHECK_SECONDS", 0.0)
    monkeypatch.setattr(wait, "stalled", lambda *_: reasons.pop(0))
    watch = wait.Watch(q.plane)
    assert [watch.check("j") for _ in range(4)] == ["due in 9.5 s", None, None, "paused"]


def test_a_worker_that_leaves_during_the_wait_is_noticed(monkeypatch):
    plane = Dispatch(":memory:")
    q = SyncQueue("g p u", dispatch=plane)
    inv = q.submit(thunk(int, "7"))
    reasons = [None, None, "nobody", "nobody"]

    def stalled(*args):
        if len(reasons) == 1:
            run_worker(q, once=True)
        return reasons.pop(0)

    monkeypatch.setattr(wait, "stalled", stalled)
    with pytest.warns(UserWarning, match="nobody") as warned:
        assert q.result(inv, timeout=None) == 7
    assert len(warned) == 1
    plane.close()


@pytest.mark.slow
def test_a_worker_whose_process_died_is_not_waited_for(tmp_path):
    plane = Dispatch(str(tmp_path / "dispatch.sqlite"))
    q = SyncQueue("g p u", dispatch=plane)
    inv = q.submit(thunk(int, "7"))
    code = "import sys; from lakeshore import *; from lakeshore.planes.workers import traceable_id as id; "
    code += "Dispatch(sys.argv[1]).claim('g p u', id())"
    subprocess.run([sys.executable, "-c", code, str(plane.path)], check=True)
    advice = "q.worker" if os.name == "nt" else "lakeshore worker start"
    with pytest.raises(WaitTimeout, match=f"is gone.* Run: {advice}"):
        q.result(inv, timeout=0.03)
    assert run_worker(q, once=True) == 1
    assert (q.result(inv), q.status(inv)["losses"]) == (7, 1)
    plane.close()


@pytest.mark.slow
def test_a_wait_at_the_end_of_a_long_chain_names_its_first_job(monkeypatch):
    calls = [thunk(int)]
    for _ in range(1100):  # more than the recursion limit
        calls.append(thunk(int).after(calls[-1]))
    with Dispatch(":memory:") as plane:
        q = SyncQueue("g p u", dispatch=plane)
        jobs = q.submit_many(calls)
        with pytest.raises(WaitTimeout, match=f"{jobs[-2]}.*{jobs[0]}.*{NOBODY}") as caught:
            q.result(jobs[-1], timeout=0.03)
        assert len(str(caught.value)) < 1000
        monkeypatch.setattr(wait, "_DIAGNOSIS_SECONDS", -1.0)
        assert_no_diagnosis(q, jobs[-1], 0.03)
