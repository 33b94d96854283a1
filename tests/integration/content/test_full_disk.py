"""A job whose result does not fit keeps it and waits, and otherwise stores the small parts."""

import contextlib
import dataclasses
import os
import pwd
import tempfile
import time
import uuid
from collections import namedtuple
from pathlib import Path

import numpy as np
import pytest
from support import postgres_server, small_disk
from support.waiting import wait_until

from lakeshore import Dispatch, HttpDispatch, InvocationFailed, SyncQueue, run, run_worker, thunk
from lakeshore.operations import post_mortems
from lakeshore.operations.metrics import status_of
from lakeshore.operations.summary import describe
from lakeshore.server import Options, create_app
from lakeshore.server.run import background
from lakeshore.worker.reporting.small_parts import smaller_versions

pytestmark = [pytest.mark.usefixtures("home"), pytest.mark.filterwarnings("ignore:waiting for .* disk space")]

MB = 2**20


@pytest.fixture
def disk():
    with tempfile.TemporaryDirectory() as folder, small_disk.mounted(Path(folder), 100) as disk:
        yield disk


@pytest.fixture
def open_queue(disk):
    """Open a queue whose store is on the small disk."""
    with contextlib.ExitStack() as stack:

        def open_queue(kind="sqlite", **options):
            if kind == "postgres":
                return SyncQueue("q", dispatch=stack.enter_context(postgres_on(disk.path)))
            plane = stack.enter_context(Dispatch(disk.path / "store.sqlite"))
            if kind == "http":
                app = create_app(plane, Options(auth=False, storage=str(disk.path / "files"), **options))
                client = HttpDispatch(stack.enter_context(background(app)))
                plane = stack.enter_context(contextlib.closing(client))
            return SyncQueue("q", dispatch=plane)

        yield open_queue


@contextlib.contextmanager
def postgres_on(folder):
    import psycopg

    from lakeshore.planes.postgres import PostgresDispatch

    server = postgres_server.shared()
    name = f"db_{uuid.uuid4().hex}"
    os.chown(folder, pwd.getpwnam("nobody").pw_uid, -1)
    with psycopg.connect(server.dsn(), autocommit=True) as raw:
        raw.execute(f"CREATE TABLESPACE {name} LOCATION '{folder}'")
        raw.execute(f"CREATE DATABASE {name} TABLESPACE {name}")
        try:
            with contextlib.closing(PostgresDispatch(server.dsn(name))) as plane:
                yield plane
        finally:
            raw.execute(f"DROP DATABASE {name} WITH (FORCE)")
            raw.execute(f"DROP TABLESPACE {name}")


def trainer():
    def train(megabytes):
        weights = np.random.default_rng(0).random(megabytes * 2**17)
        return {"loss": 0.25, "bias": np.ones(2**18), "weights": weights}

    return train


def waiting(q, job):
    wait_until(lambda: status_of(q.plane, job).waiting)
    return status_of(q.plane, job).waiting


def failure(q, job):
    with pytest.raises(InvocationFailed) as failed:
        q.result(job, timeout=60)
    return failed.value.message


def last_value(q, job):
    values = []
    with pytest.raises(InvocationFailed):
        values.extend(q.stream(job))
    return values[-1]


@pytest.mark.variants("sqlite-process", "http-inline")
@pytest.mark.parametrize(
    ("kind", "isolation"),
    [("sqlite", "inline"), ("sqlite", "process"), ("http", "inline"), ("postgres", "process")],
)
def test_a_result_waits_for_space(open_queue, disk, kind, isolation, caplog):
    q = open_queue(kind)
    if kind == "postgres":  # a table that has no page yet cannot take the report
        q.submit(thunk(print, "first"))
        run_worker(q, once=True, allow_pickled=True)
    job = q.submit(thunk(trainer(), 30))
    disk.fill(12 * MB)
    with q.worker(isolation=isolation, allow_pickled=True):
        assert " MiB of free disk space" in waiting(q, job)
        assert (q.why(job).cause, q.why(job).text) == ("space", waiting(q, job))
        assert describe(q.plane, q.status(job)).is_waiting
        disk.free()
        assert q.result(job, timeout=60)["weights"].nbytes == 30 * MB
    assert q.status(job)["attempt"] == 1
    assert "retries for 24 h" in caplog.text
    assert status_of(q.plane, job).waiting is None


def test_why_names_a_full_disk_and_a_failure_keeps_its_frames(open_queue, disk, tmp_path):
    def fail():
        weights = np.ones(50_000)
        wait_until((tmp_path / "filled").exists)
        raise ValueError(len(weights))

    q = open_queue()
    job = q.submit(thunk(fail))
    with q.worker(retries=0):
        wait_until(lambda: q.why(job).cause == "running")
        disk.fill(0)
        (tmp_path / "filled").touch()
        assert (q.why(job).cause, "disk is full" in q.why(job).text) == ("space", True)
        time.sleep(0.5)
        disk.free()
        assert failure(q, job) == "50000"
    frames = post_mortems.read(q.plane, q.status(job)).frames
    assert "full" in frames["problem"] if type(frames) is dict else "weights" in frames[0]["values"]


def test_a_generator_waits_beyond_its_timeout_and_its_lease(open_queue, disk):
    def steps():
        yield np.ones(20 * 2**17)
        yield "more"

    q = open_queue()
    job = q.submit(thunk(steps).with_options(timeout=2))
    disk.fill(12 * MB)
    with q.worker(lease=1.5, concurrency=2):
        assert "needs 20.0 MiB" in waiting(q, job)
        time.sleep(2.2)
        disk.free()
        assert list(q.stream(job))[1:] == ["more"]
    assert q.status(job)["attempt"] == 1


def test_a_cache_on_the_disk_of_the_store_does_not_take_the_space(open_queue, disk, monkeypatch):
    monkeypatch.setenv("LAKESHORE_CACHE", str(disk.path / "cache"))
    q = open_queue("http")
    job = q.submit(thunk(trainer(), 40))
    disk.fill(70 * MB)
    with q.worker(isolation="process", allow_pickled=True):
        assert q.result(job, timeout=60)["weights"].nbytes == 40 * MB


def test_written_files_wait_for_space(open_queue, disk, tmp_path):
    def save():
        run.write("model.bin").write_bytes(bytes(20 * 2**20))
        return "model.bin"

    q = open_queue("http")
    job = q.submit(thunk(save))
    disk.fill(12 * MB)
    with q.worker(allow_pickled=True, root=tmp_path):
        assert "needs 20.0 MiB" in waiting(q, job)
        disk.free()
        assert q.result(job, timeout=60) == "model.bin"


@pytest.mark.variants("inline")
@pytest.mark.parametrize("isolation", ["inline", "process"])
def test_a_waiting_job_can_be_cancelled_and_its_worker_stopped(open_queue, disk, isolation):
    q = open_queue()
    first, second = q.submit_many([thunk(trainer(), 30)] * 2)
    disk.fill(12 * MB)
    with q.worker(isolation=isolation) as worker:
        waiting(q, first)
        q.cancel(first)
        waiting(q, second)
        assert worker.stop(drain=False, timeout=60)
    assert [q.status(job)["state"] for job in (first, second)] == ["cancelled", "queued"]


@pytest.mark.variants(every=2)
@pytest.mark.parametrize("cause", ["time", "size of the disk", "--max-content", "LAKESHORE_MAX_PAYLOAD"])
def test_small_parts_are_stored_and_the_large_one_is_named(open_queue, disk, monkeypatch, cause):
    if cause == "time":
        monkeypatch.setenv("LAKESHORE_SPACE_WAIT", "0.3s")
    if cause == "LAKESHORE_MAX_PAYLOAD":
        monkeypatch.setenv(cause, "5M")
    q = open_queue("http", content_limit=5 * MB) if cause == "--max-content" else open_queue()
    megabytes = 110 if cause == "size of the disk" else 30
    job = q.submit(thunk(trainer(), megabytes))
    disk.fill(25 * MB)
    assert run_worker(q, once=True, allow_pickled=True) == 1
    assert f"result['weights'] ({megabytes}.0 MiB) could not be stored" in failure(q, job)
    rest = last_value(q, job)
    assert (rest["loss"], rest["bias"].sum()) == (0.25, 2**18)
    assert rest["weights"] == f"<not stored: ndarray, {megabytes}.0 MiB>"


def test_giving_up_frees_the_space_and_keeps_arguments_and_earlier_values(open_queue, disk, monkeypatch):
    def steps(data):
        yield data + 1
        yield {"step": 2, "layers": [np.full(2**18, float(n + 2)) for n in range(30)]}

    monkeypatch.setenv("LAKESHORE_SPACE_WAIT", "0s")
    q = open_queue("http")
    job = q.submit(thunk(steps, np.zeros(2**18)))
    disk.fill(24 * MB)
    assert run_worker(q, once=True, allow_pickled=True) == 1
    assert "value['layers']" in failure(q, job)
    stream = q.stream(job)
    assert next(stream).sum() == 2**18
    assert next(stream)["layers"][0][0] == 2
    disk.free()
    q.requeue(job)
    assert run_worker(q, once=True, allow_pickled=True) == 1
    assert q.status(job)["state"] == "succeeded"


def test_parts_are_left_out_of_all_kinds_of_containers():
    @dataclasses.dataclass(frozen=True)
    class Run:
        loss: float
        texts: list

    pair = namedtuple("pair", "score blob")
    value = (Run(0.5, [str(n) * 9 for n in range(50_000)]), pair(3, bytes(MB)))
    rests = list(smaller_versions(value, "result"))
    assert rests[0].missing == ["result[0].texts (2.2 MiB)"]
    assert (rests[1].value[0].loss, rests[1].value[1].score) == (0.5, 3)
    assert rests[1].value[1].blob == "<not stored: bytes, 1.0 MiB>"
    assert len(value[0].texts) == 50_000
    assert list(smaller_versions(bytes(MB), "result")) == []


def test_a_store_can_be_pruned_however_often_its_disk_has_filled(disk):
    disk.fill(4 * MB)
    (disk.path / "filler").rename(disk.path / "other files")
    Dispatch(disk.path / "store.sqlite").close()
    for _ in range(20):
        disk.fill(0)
        with Dispatch(disk.path / "store.sqlite") as plane:
            disk.fill(0)
            plane.prune(older_than=0)
            disk.free()
            assert plane.count("q", "cancelled") == 0
            plane.cancel(SyncQueue("q", dispatch=plane).submit(thunk(pow, 2, 3)))
