"""`Executor.map` passes each item as it was when its iterable produced it."""

from __future__ import annotations

import itertools
import sys
from dataclasses import dataclass

import numpy as np
import pytest

from lakeshore import Dispatch, Executor, SyncQueue
from lakeshore.pools import items


@dataclass
class Config:
    lr: int = 0


def reused(n):
    buffer = np.empty((3, 2), order="F")
    config = Config()
    options = {"config": config, "raw": bytearray(1)}
    for value in range(n):
        buffer[:] = value
        config.lr = value
        options["raw"][0] = value % 256
        yield buffer[1], buffer, options


def seen(item):
    row, buffer, options = item
    return int(row[0]), int(buffer[2, 1]), options["config"].lr, options["raw"][0]


@pytest.mark.parametrize(
    ("n", "options"),
    [
        (3, {}),
        pytest.param(300, {}, marks=pytest.mark.slow),
        (5, {"chunksize": 2}),
        (3, {"buffersize": 2}),
        (7, {"chunksize": 3, "buffersize": 2}),
    ],
)
def test_map_sees_each_state_of_reused_objects(q, n, options):
    results = Executor(q).map(seen, reused(n), timeout=60, **options)
    assert list(results) == [(value, value, value, value % 256) for value in range(n)]


@pytest.mark.parametrize("room", [items.RECORDED_BYTES, 2_000_000, 1000])
def test_map_sees_each_state_of_a_large_buffer(q, monkeypatch, room):
    def chunks():
        buffer = np.empty(200_000)
        for value in range(3):
            buffer[:] = value
            yield buffer
        buffer[:] = -1

    monkeypatch.setattr(items, "RECORDED_BYTES", room)
    assert list(Executor(q).map(lambda chunk: float(chunk[0]), chunks(), timeout=60)) == [0, 1, 2]


def test_map_sees_each_state_of_a_captured_variable(q):
    functions = (lambda: value for value in range(3))  # noqa: B023 - the late binding is the point
    assert list(Executor(q).map(lambda function: function(), functions, timeout=60)) == [0, 1, 2]


def test_items_that_did_not_change_are_not_copied():
    shared = np.ones(3)
    made = [(shared, Config(n), sys, len) for n in range(3)]
    [calls] = items.read_ahead([iter(made), itertools.repeat(shared)], None)
    assert all(call[0] is item and call[1] is shared for call, item in zip(calls, made, strict=True))


@pytest.mark.slow
def test_a_row_of_a_tensor_is_recorded_without_the_other_rows(monkeypatch):
    torch = pytest.importorskip("torch")

    def rows():
        table = torch.zeros(1000, 10)
        for value in range(3):
            table[0] = value
            yield table[0]

    monkeypatch.setattr(items, "RECORDED_BYTES", 5000)
    [calls] = items.read_ahead([rows()], None)
    assert [call[0].tolist() for call in calls] == [[value] * 10 for value in range(3)]


def test_an_iterable_that_raises_leaves_no_job(monkeypatch):
    def broken():
        yield np.ones(1000)
        raise OSError("no more")

    monkeypatch.setattr(items, "RECORDED_BYTES", 1000)
    with Dispatch(":memory:") as plane:
        q = SyncQueue("q", dispatch=plane)
        with pytest.raises(OSError, match="no more"):
            Executor(q).map(len, broken())
        assert (q.count(), q.count("cancelled")) == (0, 1)
