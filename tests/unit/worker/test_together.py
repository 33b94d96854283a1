"""Short jobs are claimed and ended together; a long one holds up neither those before nor those behind it."""

from __future__ import annotations

import os
import threading
import time

import pytest
from support.waiting import wait_until

from lakeshore import Dispatch, SyncQueue, WorkerThread, run_worker, thunk
from lakeshore.states import State
from lakeshore.worker import batching

SHORT = 20
"""So many short jobs make a worker claim several at a time."""


@pytest.fixture
def claims(plane, monkeypatch):
    """Note how many jobs each commit ended and claimed."""
    sizes, end_many = [], Dispatch.end_many

    def noted(self, worker_id, endings, **options):
        ended = end_many(self, worker_id, endings, **options)
        sizes.append((len(endings), len(ended.claims)))
        return ended

    monkeypatch.setattr(Dispatch, "end_many", noted)
    return sizes


@pytest.mark.slow
def test_short_jobs_end_and_are_claimed_together(q, plane, claims, monkeypatch):
    monkeypatch.setattr(batching, "SHORTEST_WINDOW", 600.0)  # every job counts as short
    jobs = [q.submit(thunk(lambda n: n, n)) for n in range(100)]
    ended = []
    run_worker(q, stop=lambda: len(ended) >= 200, on_event=ended.append)
    assert [q.result(job) for job in jobs] == list(range(100))
    assert len(claims) < 10
    assert max(ended for ended, _ in claims) > 2
    assert {plane.get(job)["attempt"] for job in jobs} == {1}


@pytest.mark.slow
def test_endings_that_have_waited_go_with_the_next_claim(q, monkeypatch, isolation):
    """While jobs wait too: a commit for endings alone takes as long."""
    alone, end_many = [], Dispatch.end_many

    def noted(self, worker_id, endings, *, next=None, n=1):
        if next is None and threading.current_thread() is threading.main_thread():
            alone.append(len(endings))
        return end_many(self, worker_id, endings, next=next, n=n)

    monkeypatch.setattr(Dispatch, "end_many", noted)
    jobs = [q.submit(thunk(lambda n: time.sleep(0.0005 if n > 64 else 0) or n, n)) for n in range(300)]
    ended = []
    run_worker(q, stop=lambda: len(ended) >= 600, on_event=ended.append, isolation=isolation)
    assert [q.result(job) for job in jobs] == list(range(300))
    assert len(alone) <= 1


def test_a_long_job_holds_up_no_other(q, plane, registered):
    """While it runs, the results before it can be read, and those behind it are queued at their old place."""
    begun, go_on = threading.Event(), threading.Event()
    long, registry = registered(lambda: (begun.set(), go_on.wait(60)) and None)
    before = [q.submit(thunk(lambda: 1)) for _ in range(SHORT)]
    running = q.submit(long)
    behind = [q.submit(thunk(lambda: 2)) for _ in range(SHORT)]
    with WorkerThread(q, registry=registry):
        assert begun.wait(60)
        assert [q.result(job) for job in before] == [1] * SHORT
        # `count` would not do: it includes the jobs of a batch that have not started.
        wait_until(lambda: all(plane.get(job)["state"] == State.QUEUED for job in behind))
        rows = [plane.get(job) for job in behind]
        assert {(row["state"], row["attempt"], row["worker_id"]) for row in rows} == {("queued", 0, None)}
        assert plane.get(running)["state"] == State.RUNNING
        assert plane.claim("gpu", "other").id == behind[0]
        plane.release(behind[0], "other")
        go_on.set()
        assert [q.result(job) for job in behind] == [2] * SHORT


def test_what_has_not_begun_goes_back_when_the_worker_stops(q, plane, registered):
    worker = WorkerThread(q)
    stopping, registry = registered(lambda: worker.stop(timeout=0) and None)
    before = [q.submit(thunk(lambda: 1)) for _ in range(SHORT)]
    last = q.submit(stopping)
    behind = [q.submit(thunk(lambda: 2)) for _ in range(SHORT)]
    worker = WorkerThread(q, registry=registry)
    worker.start()
    wait_until(lambda: not worker.running)
    assert [plane.get(job)["state"] for job in [*before, last]] == [State.SUCCEEDED] * (SHORT + 1)
    assert {(plane.get(job)["state"], plane.get(job)["attempt"]) for job in behind} == {("queued", 0)}


def test_a_job_cancelled_before_it_begins_stays_cancelled(q, plane, registered):
    """Its worker may hold it already."""
    behind = []
    cancelling, registry = registered(lambda: plane.cancel(behind[0]))
    before = [q.submit(thunk(lambda: 1)) for _ in range(SHORT)]
    last = q.submit(cancelling)
    behind += [q.submit(thunk(lambda: 2)) for _ in range(SHORT)]
    with WorkerThread(q, registry=registry):
        assert q.result(last) is True
        assert [q.result(job) for job in behind[1:]] == [2] * (SHORT - 1)
    assert plane.get(behind[0])["state"] == State.CANCELLED
    assert {plane.get(job)["state"] for job in before} == {State.SUCCEEDED}


def test_on_event_may_end_the_worker_while_a_long_job_runs(q, registered, monkeypatch):
    """The ends of the jobs before it are reported from another thread then."""
    monkeypatch.setattr(batching, "SHORTEST_WINDOW", 0.25)
    exited = threading.Event()
    long, registry = registered(lambda: exited.wait(5))
    for n in range(1, 10 * SHORT):  # on a busy machine some long ones are claimed alone
        q.submit(thunk(lambda: 1) if n % SHORT else long)

    def listen(event):
        if event.kind == "ended" and threading.current_thread() is not threading.main_thread():
            exited.set()
            raise SystemExit("enough")

    with pytest.raises(SystemExit, match="enough"):
        run_worker(q, registry=registry, on_event=listen)


def test_a_plane_of_the_user_needs_no_new_verb(plane):
    """One that was written for an earlier version ends its jobs one by one."""

    class Theirs:
        def __getattr__(self, name):
            if name == "end_many":
                raise AttributeError(name)
            return getattr(plane, name)

    q, ended = SyncQueue("gpu", dispatch=Theirs()), []
    jobs = [q.submit(thunk(lambda n: n, n)) for n in range(SHORT)]
    run_worker(q, stop=lambda: len(ended) >= 2 * SHORT, on_event=ended.append, allow_pickled=True)
    assert [q.result(job) for job in jobs] == list(range(SHORT))


@pytest.mark.slow
def test_a_child_process_keeps_the_prints_of_each_job_apart(q):
    """It begins the next job without its worker, except after one that printed."""

    def body(n):
        if n % 3 == 0:
            os.write(1, f"{n}\n".encode())
        elif n % 3 == 1:
            print(n)
        return n

    jobs, ended = [q.submit(thunk(body, n)) for n in range(60)], []
    run_worker(q, stop=lambda: len(ended) >= 120, on_event=ended.append, isolation="process")
    assert [q.result(job) for job in jobs] == list(range(60))
    logs = ["".join(item["text"] for item in q.logs(job, timeout=0)) for job in jobs]
    assert logs == [f"{n}\n" if n % 3 < 2 else "" for n in range(60)]


@pytest.mark.slow
def test_a_long_job_in_a_child_process_holds_up_no_other(q, plane, tmp_path):
    """Those that were sent to the child with it are taken back."""

    def wait_for(path):
        path.with_suffix(".begun").touch()
        while not path.exists():
            time.sleep(0.01)

    before = [q.submit(thunk(lambda: 1)) for _ in range(SHORT)]
    running = q.submit(thunk(wait_for, tmp_path / "go"))
    behind = [q.submit(thunk(lambda: 2)) for _ in range(SHORT)]
    with WorkerThread(q, isolation="process"):
        wait_until((tmp_path / "go.begun").exists)
        assert [q.result(job) for job in before] == [1] * SHORT
        # The child runs ahead of the worker, which may therefore claim more jobs before it releases them all.
        wait_until(lambda: {plane.get(job)["attempt"] for job in behind} == {0})
        (tmp_path / "go").touch()
        assert [q.result(job) for job in behind] == [2] * SHORT
    assert {plane.get(job)["attempt"] for job in [*before, running, *behind]} == {1}


def test_a_batch_that_turns_out_slow_returns_the_jobs_that_it_has_held_too_long(q, monkeypatch):
    """No job is long, but together they would keep the last ones from other workers."""
    monkeypatch.setattr(batching, "SHORTEST_WINDOW", 600.0)  # every job counts as short
    jobs = [q.submit(thunk(time.sleep, batching.LONGEST_HOLD if n == 4 else 0)) for n in range(8)]
    with WorkerThread(q):
        assert [q.result(job, timeout=60) for job in jobs] == [None] * 8
    rows = [q.plane.get(job) for job in jobs]
    assert rows[5]["fence"] > 1  # it was first claimed with the slow one
    assert {row["attempt"] for row in rows} == {1}
