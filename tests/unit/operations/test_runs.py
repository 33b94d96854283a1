"""Renaming jobs, ranking them by their best values, and exporting their curves."""

from __future__ import annotations

import pytest

from lakeshore import Dispatch, SyncQueue, UnknownInvocation, run, run_worker, thunk
from lakeshore.metrics.numbers import EXACT_POINTS


@pytest.fixture
def q():
    plane = Dispatch(":memory:")
    yield SyncQueue("q", dispatch=plane)
    plane.close()


def finished(q, *calls):
    ids = q.submit_many(calls)
    while run_worker(q, once=True, retries=0):
        pass
    return ids


def named(q, name, **search):
    return [row["id"] for row in q.plane.invocations(name=name, **search)]


def yields_a_dip(depth):
    for step in range(3000):
        yield {"step": step, "loss": 1 - depth if step == 1001 else 1 + depth}


def logs(n, fails=False):
    for step in range(n):
        run.log(loss=(step - 7) ** 2 + fails, step=step)
    if fails:
        raise ValueError("stopped")


def test_a_renamed_job_has_only_its_new_name(q):
    first, second, third = q.submit_many([thunk(logs, n).with_options(name="fit") for n in range(3)])
    q.rename(first, "draft")
    q.rename(first, "wide, deep")
    assert named(q, "wide, deep") == named(q, "wide, deep", args={"n": 0}) == [first]
    assert named(q, "draft") == named(q, "wide, deep", args={"n": 1}) == []
    assert named(q, "fit") == [third, second]
    assert q.table([first, second])["name"].tolist() == ["wide, deep", "fit"]

    q.rename(first, "fit")
    assert named(q, "fit") == [third, second, first] and q.tag(first) == []
    other = q.submit(thunk(logs, 0))
    q.rename(other, "fit")
    assert named(q, "fit", limit=2) == [other, third]

    for name in ("", " fit", "x" * 57, "two\nlines", "cell-3"):
        with pytest.raises(ValueError, match="name"):
            q.rename(first, name)
    with pytest.raises(UnknownInvocation):
        q.rename("missing", "fit")


@pytest.mark.slow
def test_the_best_value_is_not_taken_from_a_sample(q):
    shallow, deep, stopped = finished(
        q, thunk(yields_a_dip, 0.25), thunk(yields_a_dip, 0.5), thunk(logs, 20, fails=True)
    )
    ids = [stopped, shallow, deep]
    assert q.table(ids, rank="best")["best_loss"].to_dict() == {deep: 0.5, shallow: 0.75, stopped: 1.0}
    assert list(q.table(ids, rank="best").index) == [deep, shallow, stopped]
    assert list(q.table(ids, rank="last").index) == [shallow, deep, stopped]
    assert list(q.curves(deep)) == ["id", "step", "loss"] and len(q.curves(deep)) == 3000
    with pytest.raises(ValueError, match="'step'"):
        q.table(ids, metric="step")
    with pytest.raises(ValueError, match="'worst'"):
        q.table(ids, rank="worst")


def trains_twice():
    for factor in (1, 10):
        for step in (0, 1, 1):
            run.log(loss=factor * (step + 1), step=step)


def test_restarts_and_repeated_steps_keep_their_own_rows(q):
    curves = q.curves(finished(q, thunk(trains_twice)))
    rows = curves[["restart", "step", "loss"]].values.tolist()
    assert rows == [[0, 0, 1], [0, 1, 2], [0, 1, 2], [1, 0, 10], [1, 1, 20], [1, 1, 20]]


@pytest.mark.slow
def test_curves_are_whole_or_say_that_they_are_not(q):
    whole, longer, empty = finished(q, thunk(logs, 40_000), thunk(logs, EXACT_POINTS + 5000), thunk(logs, 0))
    assert q.curves([whole, empty])["loss"].tolist() == [(step - 7) ** 2 for step in range(40_000)]
    with pytest.warns(UserWarning, match=longer):
        steps = q.curves(longer)["step"].tolist()
    assert steps[:EXACT_POINTS] == list(range(EXACT_POINTS)) and steps[-1] == EXACT_POINTS + 4999


def resumes():
    for step in range(run.resume(0), 6000):
        run.log(loss=step % 7, step=step)
        if step == 4000:
            run.checkpoint(step + 1)
        if step == 5000 and run.attempt == 1:
            raise ValueError("interrupted")


@pytest.mark.slow
def test_a_resumed_curve_is_whole(q):
    id = q.submit(thunk(resumes).with_options(retries=1))
    while run_worker(q, once=True, backoff=0):
        pass
    assert q.curves(id)["step"].tolist() == list(range(6000))
