"""The panel and the web page agree on the columns, the order and the best job of a sweep."""

import math
import time

import pytest

from lakeshore import Dispatch, SyncQueue, run, run_worker, thunk
from lakeshore.metrics.names import Goal
from lakeshore.metrics.reports import Reported
from lakeshore.notebook.render.sweep import SweepState, View
from lakeshore.operations.comparison import Arrangement, compare
from lakeshore.operations.sweep import Sweep


@pytest.fixture
def queue():
    plane = Dispatch(":memory:")
    yield SyncQueue("ranked", dispatch=plane)
    plane.close()


def trial(n, result, statement=None):
    run.log(statement or {})
    print(f"epoch 1: loss={n + 1}.5\nepoch 2: loss={n}.5")
    yield result
    if n == 0:
        raise ValueError("diverged")


def finished(queue, calls):
    ids = [queue.submit(call.with_options(retries=0)) for call in calls]
    for _ in ids:
        run_worker(queue, once=True)
    sweep = Sweep(queue.plane, ids)
    sweep.poll()
    return list(sweep.jobs.values())


def best_of(jobs, chosen=""):
    """Return the main metric and the best job's `n`, after checking that both front ends agree."""
    panel = View(SweepState("grid", jobs, chosen=chosen), time.time())
    page = compare(jobs, Arrangement(metric=chosen))
    assert [each.key for each in panel.columns if ":" in each.key] == [each.key for each in page.columns]
    assert [each.row["id"] for each in page.runs if each.is_best] == ([panel.best.id] if panel.best else [])
    assert page.main_metric == panel.ranking.metric
    return page.main_metric, panel.best and panel.best.arguments["n"]


@pytest.mark.parametrize(
    ("key", "statement", "expected"),
    [
        ("val_neg_log_loss", None, 3),
        ("val_brier_score", None, 1),
        ("val_brier_skill_score", None, 3),
        ("val_acc", {"minimize": "Val Acc"}, 1),
        ("speed", {"maximize": "speed"}, 3),
        ("speed", {"minimize": "speed"}, 1),
        ("accuracy", {"minimize": "accuracy"}, 1),
    ],
)
def test_the_goal_is_stated_or_follows_from_the_name(queue, key, statement, expected):
    jobs = finished(queue, [thunk(trial, n, {key: n}, statement) for n in range(4)])
    assert best_of(jobs) == (key, expected)
    assert best_of(jobs, "loss") == ("loss", 1), "a statement does not discard the printed metrics"


def test_no_job_is_best_without_an_agreed_goal(queue):
    assert best_of(finished(queue, [thunk(trial, n, {"speed": n}) for n in (1, 2)]), "speed")[1] is None
    calls = [thunk(trial, 1, {}, {"minimize": "loss"}), thunk(trial, 2, {}, {"maximize": "loss"})]
    assert best_of(finished(queue, calls)) == ("loss", None)
    misspelled = [thunk(trial, n, {"speed": n}, {"maximize": "sped"}) for n in (1, 2)]
    assert best_of(finished(queue, misspelled)) == ("loss", None)


def test_only_finite_values_of_successful_jobs_compete(queue):
    values = {0: 0.0, 1: -math.inf, 2: math.nan, 3: 0.1, 4: 0.3, 5: 0.2}
    jobs = finished(queue, [thunk(trial, n, {"val_loss": value}) for n, value in values.items()])
    jobs[3].row["state"] = "running"
    assert best_of(jobs) == ("val_loss", 5)
    assert best_of(jobs[:5]) == ("val_loss", None)


def test_a_column_is_sorted_alike(queue):
    layers = [(128,), None, (64,), 3]
    jobs = finished(queue, [thunk(trial, n, each) for n, each in enumerate(layers)])
    state = SweepState("grid", jobs)
    state.sort_by("argument:result")
    page = compare(jobs, Arrangement(sort="argument:result"))
    expected = [jobs[n].id for n in (3, 1, 2, 0)]
    assert [job.id for job in View(state, 0.0).jobs] == [each.row["id"] for each in page.runs] == expected


def states_too_much():
    run.log(maximize=["a", "b"])
    for n in range(17):
        run.log(minimize=f"{n:02}" + "x" * 200)
    run.log({f"{n:02}" + "x" * 200: 1.0 for n in range(64)})


def test_a_bad_statement_is_reported_and_the_others_hold(queue):
    [job] = finished(queue, [thunk(states_too_much)])
    assert list(job.goals) == list(job.metrics)[:16] and len(job.metrics) == 64
    log = "".join(entry["text"] for entry in queue.logs(job.id))
    assert "ignored 'maximize'" in log and "at most 16" in log


def test_damaged_goals_are_ignored():
    reported = Reported()
    for goals in (None, [1], {"a": 2, "b": "max", "c": [], 4: 1, "d": -1}):
        reported.take({"goals": goals})
    assert reported.goals == {"d": Goal.LOWER}
