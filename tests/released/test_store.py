"""Stores that the first release left open whole, and its queued jobs still run (see `make_store.py`)."""

from __future__ import annotations

import datetime
from collections.abc import Iterator
from pathlib import Path

import pytest
from released.program import open_store
from released.stores import FIRST, KINDS, runs_stored_functions

from lakeshore import (
    InvocationCancelled,
    InvocationFailed,
    Plane,
    SyncQueue,
    run_worker,
    thunk,
    wire,
)

EPOCHS = [{"epoch": 0, "loss": 0.75}, {"epoch": 1, "loss": 0.5625}, {"epoch": 2, "loss": 0.421875}]
MOMENT = datetime.datetime(2026, 3, 29, 2, 30, tzinfo=datetime.UTC)
DONE = {
    "train": 0.421875,
    "values": (1, "zwei", 3.5, b"\x00", None, {1: (2, 3)}, 2**80, MOMENT),
    "second_attempt": 2,
    "large": bytes(300_000),
}
LATER = {
    "generator": 0.25,
    "method": 8,
    "reference": 5.0,
    "reference_with_source": 3.0,
    "udf": 8,
    "options": 10,
    "calls_udf": 9,
    "unpickled_udf": 12,
    "run": (1, True),
    "cell": 18,
    "cell_async": 3,
}


@pytest.fixture(params=KINDS)
def plane(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Plane]:
    with open_store(request.param(FIRST, tmp_path)) as opened:
        yield opened


def ids(plane: Plane) -> dict[str, str]:
    return {row["key"]: row["id"] for row in plane.invocations()}


def test_all_that_was_recorded_is_there(plane):
    q, job = SyncQueue("done", dispatch=plane), ids(plane)
    assert {key: q.result(job[key], timeout=0) for key in DONE} == DONE
    array = q.result(job["array"], timeout=0)
    assert (array.dtype.str, array.tolist()) == ("<i2", [[0, 1, 2], [3, 4, 5]])
    with pytest.raises(InvocationFailed) as failed:
        q.result(job["fail"], timeout=0)
    assert (failed.value.type, failed.value.message) == ("ValueError", "bad input: π")
    assert "fail" in failed.value.traceback
    with pytest.raises(InvocationCancelled):
        q.result(job["cancelled"], timeout=0)
    assert list(q.stream(job["train"], timeout=0)) == EPOCHS
    assert "".join(each["text"] for each in q.logs(job["train"])) == "epoch 0\nepoch 1\nepoch 2\n"
    assert list(q.topic("metrics").listen(timeout=0)) == [{"loss": 1.0}, {"loss": 0.5}]
    assert plane.get(job["train"])["priority"] == 2.5
    assert q.submit(thunk(print), key="train") == job["train"]
    assert plane.queues() == {
        "delayed": {"queued": 1},
        "done": {"cancelled": 1, "failed": 1, "succeeded": 5},
        "held": {"running": 1},
        "later": {"queued": len(LATER)},
        "plain": {"queued": 1},
    }
    assert "a-lost-worker" in {worker["worker_id"] for worker in plane.workers()}


@runs_stored_functions
def test_queued_jobs_run(plane):
    q, job = SyncQueue("later", dispatch=plane), ids(plane)
    while q.count():
        run_worker(q, once=True, retries=0, allow_pickled=True, allow_modules=["math", "statistics"])
    assert {key: q.result(job[key], timeout=0) for key in LATER} == LATER
    assert "".join(each["text"] for each in q.logs(job["cell"])) == "scale 3\n"


def test_jobs_without_a_function_are_handed_out(plane):
    job = ids(plane)
    with SyncQueue("plain", dispatch=plane).working() as claimed:
        assert (claimed.id, claimed.payload) == (job["payload"], {"path": "a.png", "size": (1, 2)})
    assert plane.claim("delayed", "w") is None
    held = plane.claim("held", "w")
    assert (held.id, held.envelope, held.attempt, held.fence) == ("held", b"held", 2, 2)
    plane.ack("held", "w", result=wire.pack(1), fence=held.fence)
    assert wire.unpack(plane.result("held", timeout=0)) == 1


def test_what_is_old_can_be_pruned_and_what_failed_queued_again(plane):
    job = ids(plane)
    assert plane.requeue(job["fail"]) is True
    assert plane.get(job["fail"])["state"] == "queued"
    assert plane.prune(older_than=0) == 6
    assert plane.get(job["train"]) is None
