"""The script's smoothed curve follows the local mean of all values, however often they were downsampled."""

from __future__ import annotations

import html
import json
import math
import random
import re
import shutil
import subprocess

import pytest

from lakeshore import Dispatch, SyncQueue, run_worker, thunk
from lakeshore.charts.plot import metrics_html, script
from lakeshore.metrics.numbers import Metric
from lakeshore.metrics.recorder import Recorder
from lakeshore.operations.sweep import Sweep
from tests.unit.metrics.test_curves import reader_of

pytestmark = pytest.mark.slow


def data_of(metric):
    return json.loads(html.unescape(re.search("data-plot='(.*?)'", metrics_html({"loss": metric}))[1]))


def smoothed(metric, amount=0.5):
    """Return the points of each line, as the script that pages get computes them."""
    if shutil.which("node") is None:
        pytest.skip("needs Node.js")
    page = "const customElements = {get() {}, define() {}}; class HTMLElement {}"
    page += "class CSSStyleSheet {replaceSync() {}}"
    call = (
        f"const data = {json.dumps(data_of(metric))}, span = data.x[1] - data.x[0];"
        f"const lines = data.lines.map((line) => smoothed(parseLine(line).points, {amount}, span));"
        "console.log(JSON.stringify(lines));"
    )
    code = page + script().removesuffix("})();") + call + "})();"
    return json.loads(subprocess.run(["node"], input=code, text=True, capture_output=True, check=True).stdout)


def spiky(step):
    return 5.0 if step % 50 == 49 else 1.0


def reports_of(recorder, steps, batch):
    reports = []
    for step in steps:
        recorder.values({"loss": spiky(step)}, "step", float(step), False)
        if step % batch == batch - 1:
            reports += recorder.take()
    return reports


@pytest.mark.variants(first=1)
@pytest.mark.parametrize(("n_steps", "batch"), [(10_000, 300), (160_000, 300), (160_000, 10**9)])
def test_spikes_do_not_lift_the_level_for_any_reader(n_steps, batch):
    recorder = Recorder()
    reports = reports_of(recorder, range(n_steps), batch) + recorder.take(last=True)
    for is_coarse, amount in [(False, 0.5), (False, 1), (True, 0.5)]:
        metric = reader_of(reports, is_coarse=is_coarse).curves["loss"]
        (line,) = smoothed(metric, amount)
        assert [y for _, y in line] == pytest.approx([1.08] * len(line), abs=0.025)
        assert max(metric.points) == 5 and not data_of(metric)["isSample"]


def test_the_level_survives_a_resume():
    first = Recorder()
    reports = reports_of(first, range(130_000), 5000)
    reports += first.take(mark=first.mark(7))
    second = Recorder()
    second.restore(reports, 7)
    (line,) = smoothed(reader_of(reports_of(second, range(130_000, 140_000), 5000)).curves["loss"])
    assert line[0][0] == 0 and all(abs(y - 1.08) < 0.02 for _, y in line)


def test_each_run_follows_its_own_trend_despite_skewed_noise_and_gaps():
    noise = random.Random(0)
    metric = Metric("loss")
    for level in (10, 20):
        for step in range(40_000):
            value = level - step / 10_000 + noise.expovariate(1) - 1
            metric.add(math.nan if step % 9001 == 9000 else value, step)
    for level, line in zip((10, 20), smoothed(metric), strict=True):
        errors = [y - (level - x / 10_000) for x, y in line if y is not None and 3000 < x < 37_000]
        assert max(map(abs, errors)) < 0.1


def test_the_outline_of_an_earlier_release_is_called_approximate():
    recorder = Recorder()
    reports = reports_of(recorder, range(1000), 300) + recorder.take(last=True)
    for report in reports:
        report.pop("groups", None)
    assert data_of(reader_of(reports, is_coarse=True).curves["loss"])["isSample"]


def losses(n_steps):
    for step in range(n_steps):
        yield {"loss": spiky(step)}


def test_a_sweep_knows_when_it_has_only_a_sample_of_the_yielded_values():
    with Dispatch(":memory:") as plane:
        q = SyncQueue("gpu", dispatch=plane)
        sweep = Sweep(plane, [q.submit(thunk(losses, n_steps)) for n_steps in (500, 3000)])
        while run_worker(q, once=True):
            sweep.poll()
    assert [job.metrics["loss"].is_sample for job in sweep.jobs.values()] == [False, True]
