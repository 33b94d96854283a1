"""Many jobs as a table: arguments, the newest numbers, and pandas."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

import numpy
import pytest
from support.waiting import wait_until

from lakeshore import Dispatch, SyncQueue, run, thunk, wire
from lakeshore.errors import NotSupported, UnknownInvocation
from lakeshore.operations import sweep
from lakeshore.operations.sweep import Sweep
from lakeshore.operations.tables import table
from lakeshore.planes.base import Newest, newest_of_each
from lakeshore.states import TERMINAL
from lakeshore.worker.loop import Worker


def train(lr: float, depth: int = 2, *data: Any, epochs: int = 3) -> Iterator[dict[str, float]]:
    """Yield losses, and report progress."""
    if lr > 1:
        raise ValueError("loss is nan")
    for epoch in range(epochs):
        run.progress(epoch + 1, epochs)
        yield {"epoch": epoch, "loss": lr / (epoch + 1)}
    return {"accuracy": 1 - lr}  # type: ignore[return-value]


@pytest.fixture
def queue(monkeypatch: pytest.MonkeyPatch) -> Iterator[SyncQueue]:
    monkeypatch.setitem(Worker.__init__.__kwdefaults__, "claim_wait", 0.05)  # so that workers stop quickly
    plane = Dispatch(":memory:")
    yield SyncQueue("gpu", dispatch=plane)
    plane.close()


def work(queue: SyncQueue) -> None:
    with queue.worker(retries=0):
        wait_until(lambda: all(row["state"] in TERMINAL for row in queue.invocations()))


def test_a_sweep_is_a_data_frame(queue: SyncQueue) -> None:
    ids = [queue.submit(thunk(train, lr, depth=depth)) for lr, depth in ((0.5, 2), (0.25, 4), (3.0, 4))]
    queued = table(queue.plane, ids)
    assert list(queued.columns) == ["lr", "depth", "state", "seconds", "error"]
    assert list(queued.state) == ["queued"] * 3 and queued.seconds.isna().all()
    work(queue)
    found = queue.table(ids)
    assert list(found.index) == ids and found.index.name == "id"
    assert list(found.columns) == ["lr", "depth", "epoch", "loss", "accuracy", "state", "seconds", "error"]
    assert found.loc[ids[0]].tolist()[:6] == [0.5, 2, 2, 0.5 / 3, 0.5, "succeeded"]
    assert found.dtypes[["lr", "depth", "loss", "accuracy", "seconds"]].tolist() == [
        "f8",
        "i8",
        "f8",
        "f8",
        "f8",
    ]
    assert found.error[ids[2]] == "ValueError: loss is nan" and found.loss.idxmin() == ids[1]


def test_jobs_that_were_found_are_a_table(queue: SyncQueue) -> None:
    ids = queue.submit_many([thunk(train, lr) for lr in (0.5, 0.25)], tags=["paper"])
    assert list(queue.table(queue.invocations(tags=["paper"])).index) == ids[::-1]


@pytest.mark.parametrize("size", [0, 100_000, 9_000_000])
@pytest.mark.parametrize("model", [None, object])
def test_numbers_are_found_beside_a_model_or_much_data(queue: SyncQueue, size: int, model: Any) -> None:
    np = pytest.importorskip("numpy")

    class Model:
        pass

    def fit() -> dict[str, Any]:
        objects = {} if model is None else {"model": Model(), "scaler": Model()}
        return {"accuracy": 0.5, "epochs": np.int64(3), "predicted": np.zeros(size), **objects}

    id = queue.submit(thunk(fit))
    work(queue)
    assert list(table(queue.plane, id).columns) == ["accuracy", "epochs", "state", "seconds", "error"]
    assert table(queue.plane, id).accuracy[id] == 0.5


class Tensor:
    """As torch and JAX have them: a number in an object of their own."""

    shape = ()

    def __init__(self, value: float) -> None:
        self.value = value

    def item(self) -> float:
        if self.value < 0:
            raise RuntimeError("no data")
        return self.value


def test_a_loss_may_be_an_array_without_dimensions(queue: SyncQueue) -> None:
    def step(kind: Any) -> Iterator[dict[str, Any]]:
        yield {"loss": kind(0.5), "row": numpy.zeros(2), "day": numpy.array("2026-01-01", "M8[ns]")}
        yield {"loss": kind(0.25), "bad": Tensor(-1)}
        return kind(0.125)

    jobs = queue.submit_many([thunk(step, kind) for kind in (numpy.array, Tensor)])
    work(queue)
    runs = table(queue.plane, jobs)
    assert runs["loss"].tolist() == [0.25, 0.25]
    assert not {"row", "day", "bad"} & set(runs.columns)


def test_arguments_beside_much_data_are_known(queue: SyncQueue) -> None:
    np = pytest.importorskip("numpy")
    data = np.zeros(700_000)

    def fit(lr: float, data: Any = None) -> float:
        return lr

    def read(lr: float, *, seed: int) -> int:
        return len(data)

    ids = [queue.submit(thunk(fit, 0.5, data))]
    ids.append(queue.submit(thunk(read, 0.25, seed=3)))
    found = queue.table(ids)
    assert found.lr.tolist() == [0.5, 0.25] and found.seed[ids[1]] == 3 and "data" not in found
    sweep = Sweep(queue.plane, ids)
    sweep.poll()
    assert [job.name for job in sweep.jobs.values()] == ["fit", "read"]


def test_names_that_are_taken_get_an_underscore(queue: SyncQueue) -> None:
    id = queue.submit(thunk(dict, state="on", lr=0.1))
    same = queue.submit(thunk(dict, state="on", lr=0.1))
    work(queue)
    found = table(queue.plane, [id, same])
    assert list(found.columns) == ["state_", "lr", "state", "seconds", "error"], (
        "the result repeats the arguments"
    )
    claimed = SyncQueue("other", dispatch=queue.plane)
    id = claimed.submit(thunk(dict, lr=0.1))
    job = claimed.claim()
    assert job is not None
    queue.plane.journal_extend(id, wire.value_frames({"lr": 0.05}))
    job.ack()
    assert table(queue.plane, id)[["lr", "lr_"]].iloc[0].tolist() == [0.1, 0.05]


def test_what_cannot_be_a_table_is_refused(queue: SyncQueue, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(UnknownInvocation, match="NOPE"):
        table(queue.plane, ["NOPE"])
    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(NotSupported, match="pip install pandas"):
        table(queue.plane, ["NOPE"])


def test_arguments_are_known_by_name_without_their_data(queue: SyncQueue) -> None:
    np = pytest.importorskip("numpy")
    ids = [
        queue.submit(thunk(train, 0.1, 3, np.zeros(50_000), "x", epochs=5)),
        queue.submit(thunk(lambda a, b=1: a, 7)),
        queue.submit({"a plain": "payload"}),
    ]
    jobs = Sweep(queue.plane, ids)
    jobs.poll()
    assert [job.arguments for job in jobs.jobs.values()] == [
        {"lr": 0.1, "depth": 3, "arg4": "x", "epochs": 5},
        {"a": 7},
        {},
    ]
    assert [job.name for job in jobs.jobs.values()] == ["train", "<lambda>", ""]


@pytest.mark.slow
def test_the_last_numbers_are_right_after_any_flood(queue: SyncQueue) -> None:
    ids = [queue.submit({"n": n}) for n in range(3)]
    claims = [queue.claim() for _ in ids]
    jobs = Sweep(queue.plane, ids)
    jobs.poll()
    for id in ids:
        frames = [wire.value_frames({"step": n, "loss": 1 / (n + 1)})[0] for n in range(20_000)]
        queue.plane.journal_extend(id, frames)
    assert jobs.poll() and not jobs.is_behind
    for id, claim in zip(ids, claims, strict=True):
        queue.plane.journal_extend(id, wire.value_frames({"accuracy": 0.9}))
        assert claim is not None
        claim.ack({"best": 7})
    while jobs.unfinished:
        jobs.poll()
    for job in jobs.jobs.values():
        newest = {key: metric.value for key, metric in job.metrics.items()}
        assert newest == {"step": 19_999, "loss": 1 / 20_000, "accuracy": 0.9, "best": 7}
        assert job.metrics["loss"].places == sorted(job.metrics["loss"].places)
        assert 48 <= len(job.metrics["loss"].points) <= 96


def test_a_job_that_runs_again_starts_over(queue: SyncQueue) -> None:
    id = queue.submit({"n": 1})
    jobs = Sweep(queue.plane, [id])
    for n in range(2):
        claim = queue.claim()
        assert claim is not None
        queue.plane.journal_extend(id, wire.value_frames({f"loss{n}": 0.5}))
        jobs.poll()
        jobs.poll()
        assert list(jobs.jobs[id].metrics) == [f"loss{n}"]
        claim.nack("ValueError: bad", retry=False)
        jobs.poll()
        assert jobs.jobs[id].is_complete
        queue.plane.requeue(id)
        jobs.follow_again([id])


def test_values_of_an_earlier_attempt_do_not_remain(queue: SyncQueue) -> None:
    id = queue.submit({"n": 1})
    jobs = Sweep(queue.plane, [id])
    for values in ([{"loss": 0.1, "size": 3}] * 9, [{"loss": 0.5}]):
        claim = queue.plane.claim("gpu", "w")
        assert claim is not None
        if claim.attempt > 1:
            queue.plane.journal_append(id, None, wire.frames.attempt_frame(9, 2))
        queue.plane.journal_extend(id, [frame for value in values for frame in wire.value_frames(value)])
        if claim.attempt == 1:
            jobs.poll()
            jobs.poll()
            assert jobs.jobs[id].metrics["loss"].value == 0.1
        queue.plane.nack(id, "w", error="E", retry=claim.attempt == 1)
    jobs.poll()
    assert {key: metric.value for key, metric in jobs.jobs[id].metrics.items()} == {"loss": 0.5}


def test_much_is_read_in_parts(queue: SyncQueue, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sweep, "_JOBS_AT_ONCE", 2)
    monkeypatch.setattr("lakeshore.planes.store.changes.ANSWER_BYTES", 3000)
    ids = [queue.submit(thunk(len, "x" * 2000)) for _ in range(7)]
    work(queue)
    found = table(queue.plane, ids)
    assert len(found) == 7 and (found.result == 2000).all()


def test_a_legacy_control_plane_is_read_job_by_job(queue: SyncQueue, monkeypatch: pytest.MonkeyPatch) -> None:
    def newest(*_: Any, **__: Any) -> Newest:
        raise NotSupported("newest")

    id = queue.submit(thunk(train, 0.5))
    work(queue)
    monkeypatch.setattr(type(queue.plane), "newest", newest)
    assert table(queue.plane, id).loss.tolist() == [0.5 / 3]
    with pytest.raises(ValueError, match="most"):
        newest_of_each(queue.plane, {}, {}, most=1)
