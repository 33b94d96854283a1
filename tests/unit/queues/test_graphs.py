"""Calls that name each other: each submit makes new jobs, and a requeue costs as much as what follows it."""

import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from lakeshore import Dispatch, SyncQueue, result_of, run_worker, thunk, wire


@pytest.fixture
def q():
    with Dispatch(":memory:") as plane:
        yield SyncQueue("q", dispatch=plane)


def drain(q):
    while run_worker(q, once=True):
        pass


@dataclass
class Box:
    value: object


@pytest.mark.parametrize("how", ["list", "reversed list", "iterator", "one by one"])
def test_a_graph_that_is_submitted_again_runs_again(q, tmp_path, how):
    file = tmp_path / "data"
    data = thunk(lambda: int(file.read_text()))
    graph = [
        data,
        thunk(abs, result_of(data)),
        thunk(lambda box: box.value, Box(result_of(data))),  # inside of a pickle
        thunk(lambda: int(file.read_text())).after(data),
    ]
    seen = set()
    for number in (1, 2):
        file.write_text(str(number))
        if how == "one by one":
            jobs = [q.submit(call) for call in graph]
        elif how == "reversed list":
            jobs = q.submit_many(graph[::-1])[::-1]
        else:
            jobs = q.submit_many(graph if how == "list" else iter(graph))
        drain(q)
        assert [q.result(job) for job in jobs] == [number] * 4
        assert {need.id for job in jobs[1:] for need in q.plane.needs(job)} == {jobs[0]} == {data.id}
        seen.update(jobs)
    assert len(seen) == 8


def test_an_iterator_that_names_a_call_before_it_comes_again_is_refused(q):
    data = thunk(pow, 2, 3)
    graph = [thunk(abs, result_of(data)), data]
    q.submit_many(iter(graph))
    with pytest.raises(ValueError, match="as a list"):
        q.submit_many(iter(graph))
    assert q.count() == 2


def test_result_of_takes_a_call_that_was_submitted_before(q):
    first, again, chosen = thunk(pow, 2, 3), thunk(pow, 2, 4), thunk(pow, 2, 5)
    q.submit(first, key="k")
    assert q.submit(again, key="k") == first.id == again.id
    q.submit(chosen, id="chosen")
    q.schedule(first, "@yearly")  # no job, so the call stands for the same one
    job = q.submit(thunk(list, result_of([first, again, chosen])).after(first))
    drain(q)
    assert q.result(job) == [8, 8, 32]


def test_each_thread_that_submits_a_named_call_makes_a_job(q):
    call = thunk(pow, 2, 3)
    result_of(call)
    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(q.submit, [call] * 40))) == 40


@pytest.mark.parametrize("wrap", [lambda value: value, Box], ids=["packed", "pickled"])
def test_a_result_that_was_pruned_is_named(q, wrap):
    first = q.submit(thunk(pow, 2, 3))
    drain(q)
    second = q.submit(thunk(lambda value: 1, wrap(result_of(first))))
    q.cancel(second)
    q.plane.prune(older_than=0, states=["succeeded"])
    q.requeue(second)
    drain(q)
    error = q.status(second)["error"]
    assert error.startswith("UnknownInvocation: result_of")
    assert first in error


def test_bytes_that_look_like_the_mark_of_a_result_are_no_dependency(q):
    mark = wire.pack(wire.ResultOf("x"))[-10:-2]
    jobs = [q.submit(thunk(len, mark + tail)) for tail in (b"\x03\xff\xfe\xfd", b"\x00")]
    drain(q)
    assert [q.result(job) for job in jobs] == [12, 9]


def steps_of(q, work):
    """Return how many thousands of steps SQLite takes for `work`."""
    steps = []
    q.plane._write(lambda tx: tx.raw.set_progress_handler(lambda: bool(steps.append(1)), 1000))
    work()
    q.plane._write(lambda tx: tx.raw.set_progress_handler(None))
    return len(steps)


@pytest.mark.slow
def test_the_requeue_of_a_chain_is_linear(q):
    def cost(n):
        calls = [thunk(abs, 0)]
        for _ in range(n):
            calls.append(thunk(abs, result_of(calls[-1])))
        jobs = q.submit_many(calls)
        q.cancel(jobs[0])
        steps = steps_of(q, lambda: q.requeue(jobs[0]))
        assert q.status(jobs[-1])["state"] == "queued"
        return steps

    assert 0 < cost(100) * 12 > cost(1000)


@pytest.mark.slow
@pytest.mark.parametrize("order", [list.sort, list.reverse, random.Random(0).shuffle])
def test_requeuing_all_that_one_job_needs_is_about_linear(q, order):
    def cost(n):
        parents = q.submit_many([thunk(abs, 0)] * n)
        last = q.submit(thunk(abs, 0), after=parents)
        for job in parents:
            q.cancel(job)
        order(parents)
        steps = steps_of(q, lambda: [q.requeue(job) for job in parents[:-1]])
        assert q.status(last)["state"] == "failed"
        q.requeue(parents[-1])
        assert q.status(last)["state"] == "queued"
        return steps

    assert 0 < cost(60) * 20 > cost(600)


def test_a_copy_of_a_named_call_does_not_leave_the_others_on_its_earlier_job(q):
    data = thunk(pow, 2, 3)
    graph = [data, thunk(abs, result_of(data))]
    q.submit_many(graph)
    with pytest.raises(ValueError, match="before result_of"):
        q.submit_many([data.with_options(retries=3).with_options(name="again"), graph[1]])
    assert q.count() == 2


def test_a_call_may_run_again_beside_one_that_names_its_earlier_job_by_id(q):
    call = thunk(pow, 2, 3)
    first = q.submit(call)
    again, follower = q.submit_many([call, thunk(abs, result_of(first))])
    assert again != first == q.plane.needs(follower)[0].id
