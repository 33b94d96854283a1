"""Arguments and results as the columns and cells of a table."""

from __future__ import annotations

import argparse
import math
from dataclasses import dataclass
from typing import Any, NamedTuple

import pytest

from lakeshore import Dispatch, SyncQueue, thunk
from lakeshore.charts.columns import argument_columns, differing, result_columns
from lakeshore.charts.numbers import cell_text
from lakeshore.functions.results import pickled


@dataclass
class Config:
    lr: float
    layers: tuple[int, ...] = (64, 32)


class TrainOutput(NamedTuple):
    global_step: int
    metrics: dict[str, float]


@pytest.mark.parametrize(
    ("value", "columns"),
    [
        ({"lr": 0.1, "model": {"depth": 3}}, {"c.lr": 0.1, "c.model.depth": 3}),
        (repr(Config(0.1)), {"c": "Config", "c.lr": 0.1, "c.layers": (64, 32)}),
        (repr(argparse.Namespace(seed=1)), {"c": "Namespace", "c.seed": 1}),
        ((64, 32), None),
        ({}, None),
        ({0: 1.0, 1: 5.0}, None),
        ("SVC(C=10)", None),
        ("Config(lr=<object>)", None),
    ],
)
def test_settings_become_columns(value: Any, columns: dict[str, Any] | None) -> None:
    assert argument_columns({"c": value}) == (columns or {"c": value})


def test_columns_with_the_same_name_are_both_kept() -> None:
    assert argument_columns({"c": {"a.b": 1, "a": {"b": 2}}}) == {"c.a.b": 1, "c.a.b_": 2}


@pytest.mark.parametrize(
    ("value", "columns"),
    [
        (0.5, {"result": 0.5}),
        (None, {}),
        ((0.5, "ok", None, {"f1": 1}), {"result[0]": 0.5, "result[1]": "ok", "result[3].f1": 1}),
        ({"val": {"loss": 0.5}, "note": "x"}, {"val.loss": 0.5}),
        ([1, 2], {"result": "[1, 2]"}),
        (pickled(TrainOutput(24, {"loss": 0.5})), {"global_step": 24, "metrics.loss": 0.5}),
    ],
)
def test_results_become_columns(value: Any, columns: dict[str, Any]) -> None:
    assert result_columns(value) == columns


def test_only_equal_values_count_as_shared() -> None:
    rows = [{"a": 1, "b": 1, "c": math.nan, "d": None, "e": 2}, {"a": True, "b": 1, "c": math.nan, "e": 3}]
    names, shared = differing(rows)
    assert (names, list(shared)) == (["a", "d", "e"], ["b", "c"])


def test_numbers_in_a_cell_are_rounded_and_never_cut() -> None:
    assert cell_text((1 / 3, 2 / 3, 100 / 7)) == "(0.3333, 0.6667, 14.29)"
    assert cell_text([n + 1 / 3 for n in range(100, 106)]) == "[100.3, 101.3, 102.3, 103.3, 104.3, \u2026]"
    assert cell_text("runs/" + "x" * 50 + "/best.pt").endswith("x/best.pt")


def fit(config: dict[str, float]) -> tuple[float, float]:
    return config["lr"], 1 - config["lr"]


def test_a_dataframe_has_the_parts_and_the_whole() -> None:
    pytest.importorskip("pandas")
    plane = Dispatch(":memory:")
    queue = SyncQueue("gpu", dispatch=plane)
    id = queue.submit(thunk(fit, {"lr": 0.25}))
    worker = queue.worker()
    queue.result(id, timeout=60)
    worker.stop()
    row = queue.table(id).loc[id].to_dict()
    plane.close()
    assert (row["config"], row["config.lr"]) == ({"lr": 0.25}, 0.25)
    assert (row["result"], row["result[0]"], row["result[1]"]) == ("(0.25, 0.75)", 0.25, 0.75)


def test_a_numpy_float_is_rounded_like_any_other():
    numpy = pytest.importorskip("numpy")
    assert [cell_text(numpy.float64(x)) for x in (1 / 3, 1e6 / 3)] == [cell_text(1 / 3), cell_text(1e6 / 3)]
