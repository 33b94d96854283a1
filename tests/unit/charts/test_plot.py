"""Plots: their axes, lines, legends and values on hover."""

from __future__ import annotations

import colorsys
import json
import math
import re
from collections.abc import Iterable
from html import unescape
from typing import Any
from urllib.parse import unquote
from xml.etree import ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lakeshore.charts.picture import COLOURS, STYLES, Curve, sparkline, stroke, x_axis, y_axis
from lakeshore.charts.plot import TAG, grouped, metrics_html, plot_html, script
from lakeshore.metrics.names import Goal
from lakeshore.metrics.numbers import Metric, Points
from lakeshore.notebook.panels.plot_script import PlotScript

HOSTILE = "</text></svg>\"'><script>alert(1)</script>&\u202e\x00\ud800\uffff"


def metric(key: str, values: Iterable[float], axis: str = "epoch") -> Metric:
    made = Metric(key, axis=axis)
    for place, value in enumerate(values, 1):
        made.add(value, place)
    return made


def picture(html: str) -> ElementTree.Element:
    """Parse the plot's image, which a browser draws only if it is well-formed XML."""
    source = re.findall(r'src="data:image/svg\+xml,([^"]*)"', html)[-1]
    return ElementTree.fromstring(unquote(source))  # noqa: S314 - our own output


def paths(html: str) -> list[str]:
    return [each.attrib["d"] for each in picture(html).findall(".//{*}path")][1:]


def hovers(html: str) -> list[str]:
    return [unescape(text) for text in re.findall(r'data-values="([^"]*)"', html)]


def data(html: str) -> Any:
    """Return what the controls of a plot read."""
    return json.loads(unescape(re.findall(r"data-plot='([^']*)'", html)[0]))


@pytest.mark.parametrize(
    ("values", "labels"),
    [
        ([0.31, 2.29], "0 0.5 1.0 1.5 2.0 2.5"),
        ([0.1, 0.3], "0.10 0.15 0.20 0.25 0.30"),
        ([-3, 12], "\u22125 0 5 10 15"),
        ([0, 48_000], "0 10k 20k 30k 40k 50k"),
        ([0, 4e-5], "0 1e\u22125 2e\u22125 3e\u22125 4e\u22125"),
        ([2, 2], "1.8 1.9 2.0 2.1 2.2"),
        ([2.3, 0.02, 0.01, 0.004], "0.01 0.1 1"),
        ([0.004, 0.8, 0.9, 0.95], "0 0.2 0.4 0.6 0.8 1.0"),
    ],
)
def test_ticks_are_round(values: list[float], labels: str) -> None:
    assert " ".join(label for _, label in y_axis(values).ticks) == labels


def test_epochs_have_no_ticks_between_them() -> None:
    assert [label for _, label in x_axis(1, 3, is_whole=True).ticks] == ["1", "2", "3"]


@given(st.lists(st.floats(-1e299, 1e299), min_size=1, max_size=4))
def test_an_axis_holds_its_values_and_its_labels_are_exact(values: list[float]) -> None:
    for axis in (y_axis(values), x_axis(min(values), max(values), is_whole=False)):
        assert all(0 <= axis.fraction(value) <= 1 for value in values)
        assert 2 <= len(axis.ticks) <= 7
        for value, label in axis.ticks:
            assert (
                float(label.translate({0x2212: "-", ord("k"): "e3", ord("M"): "e6", ord("G"): "e9"})) == value
            )


@pytest.mark.slow
@given(st.lists(st.lists(st.tuples(st.floats(), st.floats()), max_size=6), max_size=7))
def test_any_points_can_be_plotted(lines: list[list[tuple[float, float]]]) -> None:
    curves = [
        Curve(Metric("loss", None, [y for _, y in line], [x for x, _ in line]), "run") for line in lines
    ]
    if html := plot_html("loss", curves):
        assert all(re.fullmatch(r"[Ml\d -]+", path) for path in paths(html))


@pytest.mark.parametrize(
    "keys",
    [
        ["loss", "val_loss"],
        ["train/loss", "eval/loss", "test/loss"],
        ["train_acc", "valAccuracy"],
        ["training's l2", "valid_1's l2"],
        ["validation_0-logloss", "validation_1-logloss"],
        ["train_loss_epoch", "val_loss"],
        ["Train Loss", "Val Loss"],
        ["loss", "train_loss", "eval_loss", "best_val_loss"],
    ],
)
def test_training_and_validation_share_a_plot(keys: list[str]) -> None:
    metrics = {key: metric(key, [2, 1]) for key in ["epoch", "lr", *keys]}
    assert [[each.key for each in group] for group in grouped(metrics)] == [keys, ["lr"]]
    assert len(
        {line.get("stroke") for line in picture(metrics_html(metrics, most=1)).findall(".//{*}path")}
    ) > len(keys)
    assert grouped(metrics, first="lr")[0][0].key == "lr"


def test_curves_with_different_axes_do_not_share_a_plot() -> None:
    assert len(grouped({"loss": metric("loss", [2, 1], "step"), "val_loss": metric("val_loss", [2, 1])})) == 2


def test_hover_gives_the_values_of_each_epoch() -> None:
    html = metrics_html({"loss": metric("loss", [3, 2, 1]), "val_loss": metric("val_loss", [4, 2.5])})
    assert hovers(html) == [
        "epoch 1\nloss: 3\nval_loss: 4",
        "epoch 2\nloss: 2\nval_loss: 2.5",
        "epoch 3\nloss: 1",
    ]


def test_hover_over_many_runs_lists_the_best() -> None:
    curves = [Curve(metric("loss", [9, 9 - n]), f"n={n}", n) for n in range(8)]
    html = plot_html("loss", curves, better=Goal.LOWER)
    assert hovers(html)[-1] == "epoch 2\nn=7: 2\nn=6: 3\nn=5: 4\nn=4: 5\nn=3: 6\nand 3 more"


def test_a_spike_among_a_million_points_is_drawn_and_can_be_read() -> None:
    loss = Metric("loss", axis="step")
    for start in range(0, 1_000_000, 50_000):
        steps = range(start, start + 50_000)
        loss.extend(Points(steps, [7.5 if step == 654_321 else 1 + step % 7 / 10 for step in steps], {}))
    html = metrics_html({"loss": loss})
    assert "from 1 to 7.5" in html and "step 654,321\nloss: 7.5" in hovers(html)
    assert len(html) < 10_000


def test_a_line_has_a_gap_where_it_is_not_a_number() -> None:
    html = metrics_html({"loss": metric("loss", [4, 3, math.nan, 2, 1, math.inf])})
    assert [path.count("M") for path in paths(html)] == [2] and "<b>inf</b>" in html


def test_a_diverged_run_does_not_flatten_the_others() -> None:
    runs = [[2, 1], [2, 0.5], [2, 1e30]]
    html = plot_html("loss", [Curve(metric("loss", values), str(n), n) for n, values in enumerate(runs)])
    texts = list(picture(html).itertext())
    assert "2.0" in texts and "cut off" in texts[-1] and "2: 1.000e+30" in hovers(html)[-1]


def test_a_logarithmic_axis_is_labelled_beside_it() -> None:
    html = metrics_html({"loss": metric("loss", [2.3, 0.02, 0.01, 0.004])})
    upright = picture(html).findall(".//{*}text[@transform='rotate(-90)']")
    assert [each.text for each in upright] == ["log scale"] and "epoch" in picture(html).itertext()


def test_each_restart_of_the_epochs_begins_a_new_line() -> None:
    loss = Metric("loss", 4, [9, 8, 7, 6, 5, 4], [1, 2, 1, 2, 1, 2], axis="epoch")
    html = metrics_html({"loss": loss})
    lines = picture(html).findall(".//{*}path")[1:]
    assert [line.get("stroke-opacity") for line in lines] == [".45", ".45", None]
    assert "<b>4</b> (last of 3 runs)" in html
    assert hovers(html)[0] == "epoch 1\nloss, run 1: 9\nloss, run 2: 7\nloss, run 3: 5"
    assert [values for _, _, values in data(html)["lines"]] == ["9 8", "7 6", "5 4"]
    assert sparkline(loss) == sparkline(metric("loss", [5, 4]))
    assert "(last of many runs)" in metrics_html({"loss": Metric("loss", 1, [2, 1] * 30, [1, 2] * 30)})


@pytest.mark.parametrize(
    ("values", "sent"),
    [
        ([2.34567, 0.987654, math.nan, 0.123456], "2.346 .9877 nan .1235"),
        ([9, 5, 1.000312, 1.000211, 1.000123], "9 5 1.000312 1.000211 1.000123"),
    ],
)
def test_the_controls_get_the_digits_that_a_zoom_needs(values: list[float], sent: str) -> None:
    assert data(metrics_html({"loss": metric("loss", values)}))["lines"][0][2] == sent


def test_only_the_first_and_the_last_plots_of_a_display_carry_the_script() -> None:
    plain, plots = {"text/html": "queued"}, {"text/html": metrics_html({"loss": metric("loss", [2, 1])})}
    display = PlotScript()
    sent = [display.added(plain), display.added(plots), display.added(plots), display.added(plots, last=True)]
    assert [script() in bundle["text/html"] for bundle in sent] == [False, True, False, True]
    assert "</script" not in script() and "<!--" not in script()


def test_one_point_is_not_a_plot() -> None:
    assert plot_html("loss", []) == metrics_html({"loss": metric("loss", [1, math.nan])}) == ""
    assert grouped({"loss": Metric("loss", 1, [3, 2, 1], [1, 1, 0])}) == []


def test_names_stay_text_and_nothing_needs_an_inline_style() -> None:
    html = plot_html(HOSTILE, [Curve(metric(HOSTILE, [2, 1], HOSTILE), HOSTILE)])
    assert set(re.findall(r"<([\w-]+)", html)) == {"div", "b", "span", "img", "i", TAG}
    assert "style=" not in html and "\u202e" not in html
    assert "<script>" in list(picture(html).itertext())[-1]
    assert "\"'><script>" in data(html)["lines"][0][0]


def test_line_styles_are_distinct_and_none_is_red() -> None:
    assert len({stroke(style) for style in range(STYLES)}) == STYLES
    assert all(0.1 < colorsys.rgb_to_hsv(*bytes.fromhex(colour[1:]))[0] < 0.9 for colour in COLOURS)
