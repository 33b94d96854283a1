"""A worker neither loses nor repeats jobs when it cannot start them or store their outcomes."""

import errno
import subprocess
import threading

import pytest
from support.waiting import wait_until

from lakeshore import (
    Dispatch,
    DispatchError,
    InvocationFailed,
    LakeshoreError,
    PlaneUnavailable,
    WorkerThread,
    run_worker,
    thunk,
)
from lakeshore.worker import batching
from lakeshore.worker.reporting.journals import Flusher
from lakeshore.worker.slot import Slot

N_JOBS = 30


def attempts(plane, jobs):
    return {plane.get(job)["attempt"] for job in jobs}


def test_a_rejected_result_fails_no_other_job_of_its_batch(q, plane, monkeypatch):
    monkeypatch.setattr(batching, "SHORTEST_WINDOW", 600.0)  # every job counts as short
    jobs = [q.submit(thunk(abs, n)) for n in range(N_JOBS)]
    rejected = jobs[10]
    batch_sizes, end_many, ack = [], Dispatch.end_many, Dispatch.ack

    def rejecting_batch(self, worker_id, endings, **options):
        if any(claimed.id == rejected and ending.verb == "ack" for claimed, ending in endings):
            batch_sizes.append(len(endings))
            raise DispatchError("not this one")
        return end_many(self, worker_id, endings, **options)

    def rejecting_one(self, inv_id, *arguments, **options):
        if inv_id == rejected:
            raise DispatchError("not this one")
        return ack(self, inv_id, *arguments, **options)

    monkeypatch.setattr(Dispatch, "end_many", rejecting_batch)
    monkeypatch.setattr(Dispatch, "ack", rejecting_one)
    with WorkerThread(q):
        others = [q.result(job, timeout=60) for job in jobs if job != rejected]
        with pytest.raises(InvocationFailed, match="rejected the result: not this one"):
            q.result(rejected, timeout=60)
    assert batch_sizes[0] > 1
    assert others == [n for n in range(N_JOBS) if n != 10]
    assert attempts(plane, jobs) == {1}


def test_results_that_wait_behind_a_long_job_outlast_an_outage(q, plane, registered, monkeypatch):
    monkeypatch.setattr(batching, "SHORTEST_WINDOW", 600.0)  # until the long job, results are gathered
    monkeypatch.setattr(batching, "LONGEST_HOLD", 600.0)
    is_away, has_failed, may_end = threading.Event(), threading.Event(), threading.Event()
    scheduled, at, end_many = [], Flusher.at, Dispatch.end_many

    def noting(self, target, when):
        if isinstance(target, Slot):
            scheduled.append((self, target))
        at(self, target, when)

    def failing(self, worker_id, endings, **options):
        if is_away.is_set():
            has_failed.set()
            raise PlaneUnavailable("the store is away")
        return end_many(self, worker_id, endings, **options)

    def long():
        is_away.set()
        monkeypatch.setattr(batching, "SHORTEST_WINDOW", 0.01)
        flusher, slot = scheduled[-1]
        slot._batching.window = 0.01
        at(flusher, slot, 0.0)
        may_end.wait(60)

    monkeypatch.setattr(Flusher, "at", noting)
    monkeypatch.setattr(Dispatch, "end_many", failing)
    call, registry = registered(long)
    before = [q.submit(thunk(abs, n)) for n in range(10)]
    running = q.submit(call)
    behind = [q.submit(thunk(abs, n)) for n in range(10)]
    with WorkerThread(q, registry=registry):
        assert has_failed.wait(60)
        assert plane.get(before[-1])["state"] == "running"
        is_away.clear()
        wait_until(lambda: plane.get(before[-1])["state"] == "succeeded")
        may_end.set()
        assert [q.result(job, timeout=60) for job in before + behind] == 2 * list(range(10))
    assert attempts(plane, [*before, running, *behind]) == {1}


def test_a_worker_that_cannot_start_a_process_returns_its_job_untouched(q, plane, monkeypatch):
    def at_the_limit(*_, **__):
        raise OSError(errno.EAGAIN, "Resource temporarily unavailable")

    job = q.submit(thunk(abs, -1).with_options(retries=0))
    with monkeypatch.context() as patch:
        patch.setattr(subprocess.Popen, "_execute_child", at_the_limit)
        with pytest.raises(LakeshoreError, match="could not start a child process"):
            run_worker(q, once=True, isolation="process")
    assert (plane.get(job)["state"], plane.get(job)["attempt"]) == ("queued", 0)
    run_worker(q, once=True)
    assert q.result(job) == 1
