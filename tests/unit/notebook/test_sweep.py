"""The panel of many jobs: its table, order, curves and buttons, as HTML and as text."""

from __future__ import annotations

import re
from collections.abc import Iterator
from html import unescape
from typing import Any

import nh3
import pytest

from lakeshore import Dispatch, SyncQueue
from lakeshore.charts.columns import result_columns
from lakeshore.metrics.numbers import Metric, Progress
from lakeshore.metrics.usage import Usage
from lakeshore.notebook.panels.job_feeds import GroupFeed
from lakeshore.notebook.render.sweep import PAGE, SweepState, View, live_parts, sweep_record, sweep_text
from lakeshore.operations.sweep import SweepJob
from lakeshore.wire import Pickled
from tests.unit.notebook.conftest import Notebook

NOW = 1000.0


def job(n: int, state: str = "succeeded", error: str | None = None, **numbers: Any) -> SweepJob:
    """Return a job with `lr` and `seed`. Each keyword becomes a curve that ends at the given value."""
    row = {"id": f"ID{n:03}", "state": state, "queue": "gpu", "attempt": 1, "error": error}
    row |= {"started_at": None if state == "queued" else 990.0, "finished_at": 995.0 if error else None}
    made = SweepJob(f"ID{n:03}", row, "train", {"lr": n / 10, "seed": 0})
    for key, value in numbers.items():
        made.metrics[key] = Metric(key)
        for step in range(1, 5):
            made.metrics[key].add(value * 4 / step)
    return made


def cells(html: str) -> list[list[str]]:
    """The rows of the table as GitHub shows them: without styles, classes, pictures and scripts."""
    tags = {"table", "thead", "tbody", "tr", "td", "th", "b", "code", "div", "span"}
    plain = nh3.clean(html, tags=tags, attributes={}, clean_content_tags={"style", "script"})
    rows = [re.split(r"<t[dh]>", row)[1:] for row in plain.split("<tr>")[1:]]
    return [[unescape(re.sub(r"<[^>]+>", "", cell)).replace("\u00a0", " ") for cell in row] for row in rows]


def test_the_table_has_a_column_for_what_differs() -> None:
    jobs = [job(1, epoch=4, loss=0.25), job(2, epoch=4, loss=0.125), job(3, "queued")]
    state = SweepState("grid", jobs)
    assert cells(sweep_record(state, NOW)) == [
        ["state", "lr", "loss", "epoch", "time", "notes", "id"],
        ["\u25cf succeeded", "0.1", "0.250", "4", "10 s", "", "ID001"],
        ["\u25cf succeeded \u2605", "0.2", "0.125", "4", "10 s", "", "ID002"],
        ["\u25cf queued", "0.3", "", "", "", "", "ID003"],
    ]
    text = sweep_text(state, NOW)
    assert text.startswith(
        "grid \u00b7 1 queued, 2 succeeded\nall with seed=0\nbest loss 0.125 with lr=0.2\n"
    )
    assert "  succeeded  0.2" in text and "%lakeshore stream ID003" in text


def test_of_long_arguments_the_part_that_differs_is_shown() -> None:
    jobs = [job(1, loss=0.25), job(2, loss=0.125)]
    for each, trees in zip(jobs, (10, 210), strict=True):
        model = f"Pipeline([('a', Scaler()), ('forest', Forest(depth=3, trees={trees}, random_state=0))])"
        each.arguments = {"model": model, "lr": 0.1}
    state = SweepState("grid", jobs)
    assert [row[1] for row in cells(sweep_record(state, NOW))] == [
        "model",
        "\u2026trees=10\u2026",
        "\u2026trees=210\u2026",
    ]
    assert "all with lr=0.1\nbest loss 0.125 with model=\u2026trees=210\u2026\n" in sweep_text(state, NOW)


def test_failed_rows_say_why_and_running_ones_how_far_they_are() -> None:
    running = job(1, "running")
    running.progress = Progress(3, 12, "epoch 3")
    jobs = [running, job(2, "failed", "ValueError: <b>\nmore"), job(3)]
    progress = [row[-2] for row in cells(sweep_record(SweepState("grid", jobs), NOW))[1:]]
    assert progress == ["25% \u00b7 epoch 3", "ValueError: <b>", ""]
    parts = live_parts(SweepState("grid", jobs), NOW)
    assert "1 failed with ValueError: &lt;b&gt;" in parts.head
    assert "width:25%" in parts.rows and "&lt;b&gt;" in parts.rows and parts.has_failed


def test_a_click_sorts_and_again_the_other_way() -> None:
    state = SweepState(
        "grid", [job(1, loss=0.3, acc=0.7), job(2, loss=0.1, acc=0.9), job(3), job(4, loss=0.2)]
    )
    order = []
    for key in ("metric:loss", "metric:loss", "metric:acc", "argument:lr", "id", "id"):
        state.sort_by(key)
        order.append("".join(job.id[-1] for job in View(state, NOW).jobs))
    assert order == ["2413", "1423", "2134", "1234", "1234", "4321"]


@pytest.mark.parametrize(
    ("keys", "sort", "expected"),
    [
        (("epoch", "loss", "val_loss"), [], ("val_loss", 1)),
        (("loss", "valAccuracy"), [], ("valAccuracy", 3)),
        (("speed",), [], ("speed", None)),
        (("speed", "loss"), ["metric:speed"], ("speed", None)),
        (("neg_log_loss",), [], ("neg_log_loss", 3)),
        (("brier_score",), [], ("brier_score", 1)),
        (("f1", "loss"), ["metric:loss", "metric:loss"], ("loss", 1)),
    ],
)
def test_the_best_is_found_by_the_name_of_the_main_metric(keys: Any, sort: list[str], expected: Any) -> None:
    jobs = [job(n, **dict.fromkeys(keys, n)) for n in (1, 2, 3)]
    state = SweepState(None, [*jobs, job(0, "failed", "E", **dict.fromkeys(keys, 0))])
    for key in sort:
        state.sort_by(key)
    view = View(state, NOW)
    assert (view.ranking.metric, view.best and int(view.best.id[2:])) == expected


def test_a_config_gives_a_column_for_each_setting_that_differs() -> None:
    jobs = [job(1, loss=0.25), job(2, loss=0.125)]
    for each, depth in zip(jobs, (2, 4), strict=True):
        each.arguments = {"config": {"lr": 0.1, "model": {"depth": depth}}}
        each.usage = Usage(100.0, 1, depth * 2**20)
    state = SweepState("grid", jobs)
    head, first, _ = cells(sweep_record(state, NOW))
    assert dict(zip(head[1:5], first[1:5], strict=True)) == {
        "config.model.depth": "2",
        "loss": "0.250",
        "time": "10 s",
        "peak memory": "2.0 MiB",
    }
    assert "all with config.lr=0.1\nbest loss 0.125 with config.model.depth=4\n" in sweep_text(state, NOW)


def test_the_chosen_metric_is_plotted_first_and_decides_the_best() -> None:
    state = SweepState("grid", [job(n, loss=n, val_loss=n, acc=n) for n in (1, 2)])
    assert View(state, NOW).plotted == ["val_loss", "acc"]
    state.chosen = "acc"
    assert (View(state, NOW).plotted, View(state, NOW).best) == (["acc", "val_loss"], state.jobs[1])
    assert live_parts(state, NOW).choices[1] == "acc"


def test_each_row_of_a_page_has_its_own_line_style() -> None:
    state = SweepState("grid", [job(n, loss=n % PAGE + 1) for n in range(5 * PAGE)])
    assert len(set(re.findall(r"<img[^>]*>", live_parts(state, NOW).rows))) == PAGE


def test_many_jobs_have_pages_and_a_record_with_some_of_each_state() -> None:
    jobs = [job(n, "queued") for n in range(300)]
    jobs += [job(n, "failed", "E" * 500) for n in range(300, 600)]
    jobs += [job(n, loss=n) for n in range(600, 900)]
    state = SweepState("grid", jobs)
    record = sweep_record(state, NOW)
    assert (
        "600 of 900 finished" in record and "ID300" in record and "ID600" in record and "880 more" in record
    )
    assert len(record) < 22_000 and len(sweep_text(state, NOW)) < 6_000
    assert live_parts(state, NOW).page == (1, 20, 900)
    for pages, first in ((1, 21), (1, 41), (-9, 1), (99, 881), (1, 881)):
        state.turn(pages)
        assert live_parts(state, NOW).page == (first, first + PAGE - 1, 900)
    state.sort_by("metric:loss")
    assert state.page == 0 and cells(live_parts(state, NOW).rows)[1][-1] == "ID600"


@pytest.fixture
def queue() -> Iterator[SyncQueue]:
    plane = Dispatch(":memory:")
    yield SyncQueue("gpu", dispatch=plane)
    plane.close()


def test_the_failed_jobs_of_a_panel_run_again_together(queue: SyncQueue) -> None:
    first = queue.submit({"n": 0})
    ids = [queue.submit({"n": 1}, after=first), queue.submit({"n": 2}), queue.submit({"n": 3})]
    feed = GroupFeed(queue.plane, ids)
    for _ in range(3):
        claim = queue.claim()
        assert claim is not None
        if claim.id == ids[2]:
            claim.ack()
        else:
            claim.nack("ValueError: bad", retry=False)
    feed.poll()
    assert feed.ended and feed.state == "failed" and "2 failed" in feed.line()
    feed.requeue()
    feed.poll()
    assert [job.state for job in feed.panel.jobs] == ["queued", "queued", "succeeded"]
    assert queue.status(first)["state"] == "queued", "it made the other fail"  # type: ignore[index]


def test_the_magic_returns_the_numbers(nb: Notebook) -> None:
    nb("def train(lr, n):\n    yield {'loss': lr / n}")
    nb("%%lakeshore submit gpu --quiet\nsweep = {lr: train(lr, 2) for lr in (0.5, 0.25)}")
    nb.drain()
    runs = nb("runs = %lakeshore table sweep\nruns")
    assert runs[["lr", "n", "loss"]].to_numpy().tolist() == [[0.5, 2, 0.25], [0.25, 2, 0.125]]
    assert list(runs.index) == list(nb.names["sweep"].values())
    nb("runs = %lakeshore table sweep\nbest = runs.tail(1)")
    assert list(nb("%lakeshore table best").index) == list(runs.index)[-1:]
    assert nb("%lakeshore result best") == [None]
    assert "'nothing'" in nb.refused("%lakeshore table nothing")


def plots_in(html: str) -> list[str]:
    return re.findall(r'alt="([^",]+ by [^",]+),', html)


def test_a_metric_is_plotted_against_an_argument() -> None:
    state = SweepState("grid", [job(n, loss=1 / n, accuracy=n / 4) for n in (1, 2, 3)])
    options, key = live_parts(state, NOW).choices
    assert (plots_in(live_parts(state, NOW).plot), key) == (["loss by index", "accuracy by index"], "loss")
    assert plots_in(sweep_record(state, NOW)) == ["loss by index"]
    key = dict(options)["accuracy against lr"]
    state.choose(key)
    assert live_parts(state, NOW).choices[1] == key
    assert plots_in(live_parts(state, NOW).plot)[0] == "accuracy by lr"
    assert plots_in(sweep_record(state, NOW)) == ["accuracy by lr"]
    for each in state.jobs:  # as if the jobs had only returned their numbers
        each.metrics = {"loss": Metric("loss", each.latest("loss"))}
    assert plots_in(live_parts(SweepState("grid", state.jobs), NOW).plot) == ["loss by lr"]


def test_a_result_that_is_cut_has_an_ellipsis() -> None:
    model = "MLPClassifier(hidden_layer_sizes=(64, 64), max_iter=500, random_state=0)"
    jobs = [job(1), job(2)]
    for each, text in zip(jobs, (model, "x" * 300), strict=True):
        (shown,) = result_columns(Pickled("MLPClassifier", text, b"")).values()
        each.metrics["result"] = Metric("result", shown)
    assert [each.latest("result") for each in jobs] == [model, "x" * 199 + "\u2026"]
    assert cells(sweep_record(SweepState("grid", jobs), NOW))[1][2] == (
        "MLPClassifier(hidden\u202600, random_state=0)"
    )
