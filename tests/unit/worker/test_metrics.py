"""Metrics and resource use of real jobs, with both kinds of isolation."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy
import pytest
from support.job_curves import curves_of
from support.waiting import wait_until

from lakeshore import run, thunk, wire
from lakeshore.metrics import memory
from lakeshore.metrics.usage import Usage
from lakeshore.notebook.panels.job_feeds import JobFeed
from lakeshore.operations.metrics import JobMetrics, status_of
from lakeshore.operations.sweep import Sweep
from lakeshore.worker.outcome import earlier_attempts


@pytest.fixture(autouse=True)
def _quick_measurements(monkeypatch):
    monkeypatch.setattr("lakeshore.worker.heartbeat.WATCH_AFTER", 0.0)
    monkeypatch.setattr("lakeshore.metrics.meter.MEASURE_EVERY", (0.05, 0.05))
    monkeypatch.setattr("lakeshore.metrics.meter._PAUSE_PER_COST", 0)


def points(metrics):
    return {key: list(zip(curve.places, curve.points)) for key, curve in metrics.items()}


def every_view(q, id):
    """Return a finished job's curves, which the panel, the sweep and the web page must agree on."""
    feed, sweep = JobFeed(q.plane, id), Sweep(q.plane, [id])
    while not feed.ended:
        feed.poll()
    sweep.poll()
    found = points(curves_of(q.plane, id))
    assert points(feed.panel.metrics) == points(sweep.jobs[id].metrics) == found
    return found


@pytest.mark.slow
def test_printed_logged_and_yielded_numbers(q, drain, isolation):
    def prints():
        for epoch in (1, 2):
            print(f"epoch {epoch}: loss={1 / epoch} acc=0.{epoch}")
        yield {"acc": 0.25}

    def logs():
        print("guess=0.5 loss=9.0")
        run.log(loss=numpy.float32(0.5), step=3)
        thread = threading.Thread(target=lambda: run.log({"val/loss": 2, "step": 4}))
        thread.start()
        thread.join()
        with ThreadPoolExecutor(1) as pool:
            pool.submit(run.log, loss=numpy.array(0.25), step=5).result()
        for _ in range(2):
            run.log(n=7, name="text", nothing=None)
        print("loss=9.0")

    printer, logger = q.submit(thunk(prints)), q.submit(thunk(logs))
    unlogged = q.submit(thunk(prints).with_options(log=False))
    drain(isolation=isolation)
    assert every_view(q, printer) == {"loss": [(1, 1), (2, 0.5)], "acc": [(0, 0.25)]}
    assert list(q.stream(printer)) == [{"acc": 0.25}]
    assert (
        "".join(item["text"] for item in q.logs(printer))
        == "epoch 1: loss=1.0 acc=0.1\nepoch 2: loss=0.5 acc=0.2\n"
    )
    assert every_view(q, logger) == {
        "loss": [(3, 0.5), (5, 0.25)],
        "val/loss": [(4, 2)],
        "n": [(0, 7), (1, 7)],
    }
    notes = "".join(item["text"] for item in q.logs(logger) if item["stream"] == "stderr")
    assert notes.count("\n") == 1 and "'name'" in notes
    assert every_view(q, unlogged) == {"acc": [(0, 0.25)]}
    assert q.table([printer, logger]).loss.tolist() == [0.5, 0.25]


def test_log_does_nothing_outside_a_job(capsys):
    assert run.log({"a": object()}, loss=1, step="x") is None
    assert capsys.readouterr() == ("", "")
    with pytest.raises(TypeError, match="float"):
        run.log(0.41)


@pytest.mark.slow
def test_curves_continue_from_the_checkpoint(q, drain, isolation):
    def train(style, resumes=True, size=0):
        start, _ = run.resume((0, b"")) if resumes else (0, b"")
        for step in range(start, 6):
            if style == "log":
                run.log(loss=run.attempt, step=step)
            else:
                print(f"step {step} loss={run.attempt}" if style == "step" else f"loss={run.attempt}")
            if step == 1:
                run.checkpoint((step + 1, bytes(size)))
            if step == 3 and run.attempt < 3:
                raise ValueError

    ids = [q.submit(thunk(train, style)) for style in ("log", "step", "plain")]
    ids.append(q.submit(thunk(train, "log", size=900_000)))
    fresh = q.submit(thunk(train, "step", resumes=False))
    drain(isolation=isolation, retries=2, backoff=0)
    for id in ids:
        assert every_view(q, id) == {"loss": list(enumerate([1, 1, 3, 3, 3, 3]))}
    assert every_view(q, fresh) == {"loss": list(enumerate([3] * 6))}


def test_a_requeued_job_starts_its_curves_again(q, drain):
    def fails():
        run.log({f"loss{run.fence}": 1})
        raise ValueError

    id = q.submit(thunk(fails))
    followed, feed = JobMetrics(q.plane, id), JobFeed(q.plane, id)
    for key in ("loss1", "loss2"):
        drain(retries=0)
        followed.poll(), feed.poll()
        assert list(followed.curves) == list(feed.panel.metrics) == [key]
        q.plane.requeue(id)
        followed.poll(), feed.poll()
        assert not followed.curves and not feed.panel.metrics


@pytest.mark.slow
def test_a_running_job_shows_its_bar_its_numbers_and_its_use(q, isolation, tmp_path):
    def train(gate):
        from tqdm import tqdm

        with tqdm(total=4, desc="fit", ncols=200) as bar:
            bar.update(1)
            bar.set_postfix(loss=0.5)
            while not Path(gate).exists():
                time.sleep(0.01)

    id = q.submit(thunk(train, str(tmp_path / "gate")))
    feed, sweep = JobFeed(q.plane, id), Sweep(q.plane, [id])
    with q.worker(isolation=isolation):
        try:
            for reader, shown in ((feed, feed.panel), (sweep, sweep.jobs[id])):
                wait_until(lambda: (reader.poll(), shown.usage and shown.metrics and shown.progress)[1])
                assert (shown.progress.fraction, shown.metrics["loss"].value) == (0.25, 0.5)
                assert shown.usage.is_shared is (isolation == "inline")
        finally:
            (tmp_path / "gate").touch()
        q.result(id)
    usage = status_of(q.plane, id).usage
    assert 0 < usage.memory_bytes <= usage.peak_memory_bytes


def test_the_last_of_many_quick_reports_arrives_while_the_job_runs(q, tmp_path):
    def train(gate):
        for n in range(29):
            run.progress(n, 40)
        while not Path(gate).exists():
            time.sleep(0.01)

    id = q.submit(thunk(train, str(tmp_path / "gate")))
    with q.worker():
        try:
            wait_until(lambda: getattr(status_of(q.plane, id).progress, "done", 0) == 28)
        finally:
            (tmp_path / "gate").touch()


@pytest.mark.slow
def test_a_job_that_is_killed_for_lack_of_memory_says_so(q, tmp_path, monkeypatch):
    counter, gate = tmp_path / "vmstat", tmp_path / "gate"
    counter.write_text("oom_kill 0\n")
    monkeypatch.setattr(memory, "OWN_GROUPS", tmp_path / "none")
    monkeypatch.setattr(memory, "MACHINE_COUNTERS", counter)
    monkeypatch.setattr(memory, "_RECENT_SECONDS", 600.0)

    def grows(counter, gate):
        while not Path(gate).exists():
            time.sleep(0.01)
        Path(counter).write_text("oom_kill 1\n")
        os.kill(os.getpid(), signal.SIGKILL)

    id = q.submit(thunk(grows, str(counter), str(gate)))
    with q.worker(isolation="process", retries=0):
        try:
            wait_until(lambda: status_of(q.plane, id).usage)
        finally:
            gate.touch()
        wait_until(lambda: q.status(id)["state"] == "failed")
    error = q.status(id)["error"]
    assert error.startswith("ProcessDied") and "lack of memory" in error and "likely" not in error
    assert "MiB of" in error


@pytest.mark.parametrize("used", [100, 950])
def test_the_next_attempt_mentions_a_lost_worker_s_high_memory_use(q, plane, used):
    id = q.submit(thunk(print))
    plane.claim("gpu", "w", lease=0.001)
    for _ in range(2):
        report = {"done": None, "usage": list(Usage(0.0, used, used, 1000))}
        plane.journal_extend(f"{id}.progress", wire.value_frames(report))
    claimed = wait_until(lambda: plane.claim("gpu", "x"))
    assert ("950 B of 1000 B" in earlier_attempts(plane, claimed).summary) is (used == 950)


LIBRARIES = {
    "lightgbm/basic.py": """
class Booster:
    def current_iteration(self): return 4
    def eval_valid(self, feval=None): return [("valid_0", "l2", 0.125, False)]
""",
    "lightgbm/engine.py": "def train(booster): return booster.eval_valid()\ndef cv(booster): "
    "booster.eval_valid()",
    "pytorch_lightning/trainer/connectors/logger_connector/logger_connector.py": """
class _LoggerConnector:
    class trainer: global_step = 50
    def log_metrics(self, metrics, step=None): return "logged"
""",
}


@pytest.mark.slow
def test_values_that_libraries_do_not_print(q, drain, tmp_path, monkeypatch):
    """The libraries are imitated here. ``tests/unit/metrics/make_logs.py`` runs the real ones."""
    for name, code in LIBRARIES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(code)
        for folder in Path(name).parents[:-1]:
            (tmp_path / folder / "__init__.py").touch()

    def train(folder):
        sys.path.insert(0, folder)
        from lightgbm import basic, engine
        from pytorch_lightning.trainer.connectors.logger_connector import logger_connector
        from rich.progress import Progress

        engine.cv(basic.Booster())
        with Progress() as bars:
            bars.update(bars.add_task("[red]load", total=8), completed=2)
        logged = logger_connector._LoggerConnector().log_metrics({"val_loss": numpy.float32(0.5), "epoch": 1})
        return [len(engine.train(basic.Booster())), logged]

    id = q.submit(thunk(train, str(tmp_path)))
    drain(isolation="process")
    assert q.result(id) == [1, "logged"]
    assert points(curves_of(q.plane, id)) == {"val_loss": [(50, 0.5)], "valid_0_l2": [(4, 0.125)]}
    progress = status_of(q.plane, id).progress
    assert (progress.done, progress.total, progress.note) == (2, 8, "load")


def test_a_stated_goal_reaches_the_readers_without_any_metric(q, drain, isolation):
    def benchmark():
        run.log(maximize="speed")
        return {"speed": 3.5}

    id = q.submit(thunk(benchmark))
    drain(isolation=isolation)
    metrics, sweep = JobMetrics(q.plane, id), Sweep(q.plane, [id])
    metrics.poll()
    sweep.poll()
    assert metrics.reported.goals == sweep.jobs[id].goals == {"speed": 1}
    assert not metrics.curves
