"""`result_of` and `after`: a later job gets the result of an earlier one, wherever it runs."""

import re
import sys
from pathlib import Path

import numpy as np
import pytest

from lakeshore import (
    Dispatch,
    InvocationFailed,
    SyncQueue,
    UnknownInvocation,
    result_of,
    run,
    run_worker,
    thunk,
)

ISOLATIONS = ["inline", "process"]


class Model:
    def __init__(self, scale):
        self.scale = scale

    def predict(self, x):
        return x * self.scale


@pytest.fixture
def q(tmp_path):
    with Dispatch(tmp_path / "d.sqlite") as plane:
        yield SyncQueue("gpu", dispatch=plane)


def drain(q, **options):
    run_worker(q, stop=lambda: q.count("queued") + q.count("running") == 0, log=False, **options)


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ISOLATIONS)
def test_results_of_every_kind_reach_the_later_job(q, isolation):
    def fit(scale):
        return Model(scale)

    def numbers(n):
        return np.arange(n)

    def use(model, parts, x):
        return model.predict(x) + int(parts["all"][0].sum())

    model, array = q.submit(thunk(fit, 3)), q.submit(thunk(numbers, 4))
    used = q.submit(thunk(use, result_of(model), {"all": [result_of(array)]}, x=5))
    assert [need.id for need in q.plane.needs(used)] == sorted([model, array])
    drain(q, isolation=isolation)
    assert q.result(used) == 21


@pytest.mark.slow
def test_the_results_of_several_jobs_keep_their_order_and_keys(q):
    sweep = q.submit_many([thunk(pow, n, 2) for n in range(200)])
    call = thunk(pow, 2, 5)
    jobs = [
        q.submit(thunk(max, result_of(sweep))),
        q.submit(thunk(list, result_of(tuple(sweep[:3])))),
        q.submit(thunk(dict, result_of({"a": sweep[3], "b": [sweep[4], (sweep[5],)]}))),
        *q.submit_many([call, thunk(sum, result_of([call, sweep[1]]))])[1:],
    ]
    assert len(q.plane.needs(jobs[0])) == 200
    drain(q)
    assert [q.result(job) for job in jobs] == [199**2, [0, 1, 4], {"a": 9, "b": [16, [25]]}, 33]


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ISOLATIONS)
def test_a_large_result_and_none(q, isolation):
    large, nothing = q.submit(thunk(np.zeros, 9_000_000)), q.submit(thunk(print))
    used = q.submit(thunk(lambda array, none: (array.nbytes, none), result_of(large), result_of(nothing)))
    drain(q, isolation=isolation)
    assert q.result(used) == (72_000_000, None)


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ISOLATIONS)
def test_it_stands_beside_arguments_that_are_pickled(q, isolation):
    first = q.submit(thunk(pow, 2, 3))
    second = q.submit(thunk(lambda model, x: model.predict(x), Model(10), result_of(first)))
    assert [need.id for need in q.plane.needs(second)] == [first]
    drain(q, isolation=isolation)
    assert q.result(second) == 80


def test_a_graph_is_submitted_in_one_call(q):
    train = thunk(pow, 2, 3)
    test = thunk(pow, result_of(train), 2)
    report = thunk(max, result_of(train), result_of(test))
    notice = thunk(str, "done").after(report, any_ending=True)
    ids = q.submit_many([notice, report, test, train])
    drain(q)
    assert [q.result(id) for id in ids] == ["done", 64, 64, 8]


def test_what_the_first_job_lacks_the_later_one_names(q):
    first = q.submit(thunk(pow, 2, "x"))
    second = q.submit(thunk(abs, result_of(first)))
    drain(q, retries=0)
    with pytest.raises(InvocationFailed, match=f"{first}.* failed"):
        q.result(second)
    with pytest.raises(UnknownInvocation, match="'nobody'"):
        q.submit(thunk(abs, result_of("nobody")))
    with pytest.raises(UnknownInvocation, match="(?i)submit"):
        q.submit(thunk(abs, result_of(thunk(pow, 2, 3))))


@pytest.mark.parametrize("isolation", ISOLATIONS)
def test_a_result_that_was_deleted_fails_the_job_by_name(q, isolation):
    first = q.submit(thunk(pow, 2, 3))
    drain(q)
    second = q.submit(thunk(abs, result_of(first)))
    q.cancel(second)
    q.plane.prune(older_than=0, states=["succeeded"])
    assert q.requeue(second)
    drain(q, isolation=isolation)
    with pytest.raises(InvocationFailed, match=f"UnknownInvocation: .*{first}.*pruned"):
        q.result(second)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_large_result_takes_little_memory_on_its_way(q):
    """The child needs at most 2.5 times the value, and the worker a part of it."""

    def peak(value):
        return int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1]) * 1024

    size = 200_000_000
    large = q.submit(thunk(np.zeros, size // 8))
    drain(q, isolation="process")
    small, used = q.submit(thunk(peak, np.zeros(1))), q.submit(thunk(peak, result_of(large)))
    Path("/proc/self/clear_refs").write_text("5")  # the peak starts anew
    before = peak(None)
    drain(q, isolation="process")
    assert q.result(used) - q.result(small) < 2.5 * size
    assert peak(None) - before < 0.5 * size


def test_a_requeue_reads_each_job_of_a_graph_once(q, monkeypatch):
    layers = [[q.submit(0)]]
    for _ in range(6):
        layers.append([q.submit(n, after=layers[-1]) for n in range(2)])
    other = q.submit(0)
    blocked = q.submit(0, after=[other, *layers[-1]])
    q.cancel(other)
    q.cancel(layers[0][0])
    kind, visited = q.plane._write(type), []
    rows = kind.rows

    def noted(tx, name, params):
        if name == "followers":
            visited.append(params["id"])
        return rows(tx, name, params)

    monkeypatch.setattr(kind, "rows", noted)
    q.requeue(layers[0][0])
    assert {visited.count(id) for layer in layers for id in layer} == {1}
    assert blocked not in visited
    for layer in layers:
        assert [each.id for each in q.plane.claim_many(q.name, "w", 9)] == layer
        for id in layer:
            q.plane.ack(id, "w")
    assert q.status(blocked)["state"] == "failed"


def test_a_job_that_still_waits_also_waits_for_one_that_is_requeued(q):
    a, b = q.submit(1), q.submit(2)
    last = q.submit(3, after_any=[a, b])
    q.cancel(a)
    q.requeue(a)
    q.cancel(b)
    again = q.claim()
    assert q.claim() is None
    q.ack(again)
    assert q.claim().id == last


def test_prune_keeps_a_job_that_is_needed_since_it_was_chosen(q, monkeypatch):
    first = q.submit(1)
    q.ack(q.claim(), 7)
    write = q.plane._write

    def after_a_submit(work, **options):
        monkeypatch.setattr(q.plane, "_write", write)
        q.submit(thunk(abs, result_of(first)))
        return write(work, **options)

    monkeypatch.setattr(q.plane, "_write", after_a_submit)
    assert q.plane.prune(older_than=0) == 0


def test_a_call_in_place_of_an_id_to_wait_for_is_refused_with_the_fix(q):
    with pytest.raises(ValueError, match="(?i)^after.*submit"):
        q.submit(thunk(abs, 2), after=thunk(abs, 1))
    assert q.count() == 0


@pytest.mark.parametrize("isolation", ISOLATIONS)
def test_a_result_that_cannot_be_loaded_does_not_disturb_the_next_job(q, isolation):
    class Unloadable:
        def __reduce__(self):
            return int, ("no number",)

    def save_and_resume():
        run.resume()
        run.checkpoint("saved")
        return run.resume("lost")

    broken = q.submit(thunk(lambda: Unloadable()))
    sound = q.submit(thunk(pow, 2, 3))
    drain(q)
    failing = q.submit(thunk(abs, result_of(broken)))
    resuming = q.submit(thunk(save_and_resume))
    reading = q.submit(thunk(abs, result_of(sound)))
    drain(q, isolation=isolation, retries=0)
    assert q.status(broken)["state"] == "succeeded"
    with pytest.raises(InvocationFailed, match="no number"):
        q.result(failing)
    assert q.result(resuming) == "saved"
    assert q.result(reading) == 8
