"""Downsampling, and the way from a job's values to a reader's curves."""

from __future__ import annotations

import math
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lakeshore import wire
from lakeshore.metrics.numbers import (
    EXACT_POINTS,
    MAX_KEYS,
    MAX_POINTS,
    Points,
    Progress,
    add_numbers,
    thinned,
)
from lakeshore.metrics.recorder import Recorder
from lakeshore.metrics.reports import Reported
from lakeshore.metrics.usage import Usage
from lakeshore.planes.base import FRAME_BYTES


def reader_of(reports, **options):
    reported = Reported(**options)
    for report in reports:
        reported.take(wire.unpack(wire.pack(report)))
    return reported


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.floats(allow_nan=False), st.floats()), min_size=1, max_size=60), st.integers(5, 20)
)
def test_thinning_keeps_the_ends_and_the_extremes(curve, most):
    places, points = zip(*curve)
    kept = list(zip(*thinned(Points(places, points, {}), most)[:2]))
    rest = iter(map(repr, curve))
    assert len(kept) <= most and all(repr(point) in rest for point in kept)
    assert repr((kept[0], kept[-1])) == repr((curve[0], curve[-1]))
    finite, kept_finite = ([y for _, y in each if math.isfinite(y)] for each in (curve, kept))
    assert (min(finite, default=0), max(finite, default=0)) == (
        min(kept_finite, default=0),
        max(kept_finite, default=0),
    )
    assert (len(finite) < len(curve)) == (len(kept_finite) < len(kept))


@pytest.mark.slow
@pytest.mark.parametrize("batch", [300, 10**9])
def test_spikes_of_a_long_curve_reach_every_reader(batch):
    noise, recorder, reports = random.Random(0), Recorder(), []
    spikes = {777: 9.0, 20_001: -7.0, 133_333: math.inf, 149_000: 5.0}
    for step in range(150_000):
        recorder.values({"loss": spikes.get(step, noise.random())}, "step", float(step), False)
        if step % batch == batch - 1:
            reports += recorder.take()
    reports += recorder.take(last=True)
    assert sum(len(wire.pack(report)) for report in reports) < 16 * EXACT_POINTS + 150_000
    for is_coarse in (False, True):
        curve = reader_of(reports, is_coarse=is_coarse).curves["loss"]
        assert dict(zip(curve.places, curve.points)).items() >= spikes.items()
        assert curve.places == sorted(curve.places) and (curve.places[0], curve.place) == (0, 149_999)
        assert len(curve.points) <= MAX_POINTS
        assert max(b - a for a, b in zip(curve.places, curve.places[1:])) < (12_000 if is_coarse else 1800)


def test_a_short_curve_is_exact():
    recorder, reports = Recorder(), []
    for step in range(MAX_POINTS):
        recorder.values({"n": step}, "", 0.0, False)
        reports += recorder.take() if step % 300 == 0 else []
    curve = reader_of(reports + recorder.take(last=True)).curves["n"]
    assert curve.places == curve.points == list(range(MAX_POINTS)) and type(curve.value) is int


def test_the_last_frames_hold_every_metric_and_are_small():
    recorder = Recorder()
    recorder.progress(Progress(1.0, 2.0, "n" * 1000), is_stage=False)
    recorder.use(Usage(1.0, 2**40, 2**40, 2**40, False, 1.0, 2**40, 2**40, 2**40))
    for step in range(200):
        recorder.values({f"{n:0100}": step for n in range(MAX_KEYS)}, "step", float(step), False)
    reports = [report for report in recorder.take(last=True) if "points" not in report]
    assert all(len(wire.value_frames(report)[0]) <= FRAME_BYTES for report in reports)
    found = reader_of(reports[-32:], is_coarse=True).curves
    assert [curve.value for curve in found.values()] == [199] * MAX_KEYS


def test_every_value_has_the_keys_that_earlier_releases_read():
    recorder = Recorder()
    recorder.progress(Progress(1.0, 2.0, "a"), is_stage=False)
    recorder.text("stdout", "loss=0.5\n")
    reports = recorder.take(last=True, mark=recorder.mark(7))
    assert {(report["done"], report["total"], report["note"]) for report in reports} == {(1.0, 2.0, "a")}


def test_a_library_s_values_replace_the_printed_ones():
    recorder = Recorder()
    recorder.text("stdout", "step 1 val_acc=0.33\n")
    reports = recorder.take()
    recorder.values({"val_Acc": 1 / 3}, "step", 1.0, True)
    recorder.text("stdout", "step 1 val_acc=0.33\n")
    assert reader_of(reports + recorder.take()).curves["val_acc"].points == [1 / 3]


def test_yielded_steps_are_the_axis_while_they_increase():
    metrics = {}
    for index, step in enumerate((10, 20)):
        add_numbers(metrics, {"step": step, "loss": 1}, index, "")
    assert (metrics["loss"].axis, metrics["loss"].places) == ("step", [10, 20])
    add_numbers(metrics, {"step": 10, "loss": 1}, 2, "")
    assert (metrics["loss"].axis, metrics["loss"].places) == ("", [0, 1, 2])


SCALARS = st.sampled_from([None, True, -1, 2**64, 0.5, math.nan, "a", b"", b"0" * 15, b"\xff" * 16, [], {}])
FIELDS = (
    SCALARS
    | st.lists(SCALARS, max_size=10)
    | st.lists(st.tuples(st.just("a"), st.just(""), SCALARS, SCALARS).map(list))
)
KEYS = st.sampled_from(
    ["done", "total", "note", "left", "usage", "latest", "points", "outline", "logged", "groups"]
)


@pytest.mark.slow
@given(st.lists(st.dictionaries(KEYS, FIELDS), max_size=3), st.booleans())
def test_a_reader_ignores_malformed_values(reports, is_coarse):
    reported = Reported(is_coarse=is_coarse)
    for report in reports:
        reported.take(report)
    if reported.usage is not None:
        assert reported.usage.text(is_running=True)
