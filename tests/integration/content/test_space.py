"""Showing and freeing the space of a store, on every plane."""

from __future__ import annotations

import contextlib
import hashlib
import io

import numpy as np
import pytest
from support import postgres_server

from lakeshore import Dispatch, DispatchError, HttpDispatch, SyncQueue, UnknownInvocation, thunk, wire
from lakeshore.operations import disk_use, space
from lakeshore.planes.content.store import Use
from lakeshore.planes.files import FILES, JOBS, job_key
from lakeshore.planes.postgres import PostgresDispatch
from lakeshore.server import Options, create_app
from lakeshore.server.run import background
from lakeshore.wire.envelope import content_in
from lakeshore.worker.heartbeat import RunningJob
from lakeshore.worker.reporting import log_buffer
from lakeshore.worker.reporting.journals import Flusher, Journals

pytestmark = pytest.mark.usefixtures("home")

MB = 1_000_000
CELL = "cell:" + "0" * 20


@pytest.fixture(params=["sqlite", "postgres", "http"])
def q(request, tmp_path):
    with contextlib.ExitStack() as stack:
        if request.param == "postgres":
            plane = stack.enter_context(PostgresDispatch(postgres_server.shared().fresh()))
        else:
            plane = stack.enter_context(Dispatch(tmp_path / "store.sqlite"))
        if request.param == "http":
            app = create_app(plane, Options(auth=False, storage=str(tmp_path / "storage")))
            url = stack.enter_context(background(app))
            plane = stack.enter_context(contextlib.closing(HttpDispatch(url)))
        yield SyncQueue("q", dispatch=plane)


def array(seed, megabytes=2):
    return np.random.default_rng(seed).random(megabytes * MB // 8)


def count(*arrays):
    return len(arrays)


def finished(q, call, *, result=b"", error=None, **options):
    id = q.submit(call, **options)
    q.plane.claim("q", "w")
    if error is None:
        q.plane.ack(id, "w", result=result)
    else:
        q.plane.nack(id, "w", error=error, retry=False)
    return id


def megabytes(n_bytes):
    return round(n_bytes / MB)


def test_sizes_count_shared_data_once_and_deletion_frees_it(q):
    shared = array(0, 4)
    first = finished(q, thunk(count, shared, array(1)))
    second = finished(q, thunk(count, shared, array(2, 3)))
    without_content = finished(q, thunk(count), result=b"r" * 900_000)
    finished(q, thunk(count))
    found = q.plane.space()
    assert [(job.id, megabytes(job.size_bytes), megabytes(job.own_bytes)) for job in found.largest] == [
        (second, 7, 3), (first, 6, 2), (without_content, 1, 1),
    ]  # fmt: skip
    assert megabytes(found.large_bytes) == 9
    assert 9 * MB < found.size_bytes < 12 * MB
    assert (found.free_bytes is None) == isinstance(q.plane, PostgresDispatch)

    assert megabytes(q.delete([first, second], dry_run=True).freed_bytes) == 9
    assert megabytes(space.prunable(q.plane, 0).freed_bytes) == 10
    assert space.prunable(q.plane, 0, ["failed"]) == space.prunable(q.plane, 3600) == (0, 0, {})
    removal = q.delete(first)
    assert (removal.n_jobs, megabytes(removal.freed_bytes)) == (1, 2)
    assert q.status(first) is None
    assert megabytes(q.plane.space().large_bytes) == 7
    assert all(map(q.plane.content_store.check, content_in(q.plane.envelope(second))))
    pruned = space.prune(q.plane, 0)
    assert (pruned.n_jobs, megabytes(pruned.freed_bytes)) == (3, 7)


def test_jobs_that_are_unfinished_needed_or_kept_stay(q):
    plain, needed = (finished(q, thunk(count)) for _ in range(2))
    kept = finished(q, thunk(count), tags=["keep"])
    running = q.submit(1)
    q.claim(lease=600)
    waiting = q.submit(2, after=[needed, running])
    for id, reason in {running: "running", waiting: "queued", needed: waiting, kept: "keep"}.items():
        with pytest.raises(DispatchError, match=f"{id}.*{reason}"):
            q.delete([plain, id])
    with pytest.raises(UnknownInvocation, match="typo"):
        q.delete([plain, "typo"])
    with pytest.raises(ValueError, match="ids"):
        q.delete([plain, 3])
    assert space.prunable(q.plane, 0).n_jobs == 1

    removal = q.plane.delete([plain, running, waiting, needed, kept, "typo"])
    assert (removal.n_jobs, removal.refused.keys()) == (1, {running, waiting, needed, kept})
    assert q.plane.prune(older_than=0) == 0
    q.tag(kept, remove="keep")
    assert q.plane.prune(older_than=0) == 1


def test_a_job_with_unfetched_files_stays(q):
    job = finished(q, thunk(count), tags=["unfetched"])
    assert "placeholder" in q.plane.delete([job]).refused[job]
    assert space.prunable(q.plane, 0).n_jobs == space.prune(q.plane, 0).n_jobs == 0
    q.tag(job, remove="unfetched")
    assert space.prune(q.plane, 0).n_jobs == 1


def test_only_superseded_cells_lose_their_data(q):
    seeds = iter(range(100))

    def cell(cell_id, *, code=CELL, notebook="a.ipynb", kernel="k", data=None, error=None, tags=()):
        data = array(next(seeds)) if data is None else data
        origin = {"notebook": notebook, "cell_id": cell_id}
        job = thunk(count, data).with_cfg(origin=origin, process=kernel)
        return finished(q, job, error=error, tags=[code, *tags])

    shared = array(100)
    vscode = "vscode-notebook-cell:/a.ipynb#W1"
    superseded = {
        "edited since": cell("one", code="cell:" + "1" * 20),
        "failed": cell("one", error="E"),
        "without an id": cell(None),
        "edited in VS Code": cell(vscode, code="cell:" + "2" * 20),
    }
    unfetched = cell("one")
    q.plane.content_store.hold(Use("upload", "kept:elsewhere"), content_in(q.plane.envelope(unfetched)))
    cell(vscode, code="cell:" + "3" * 20, kernel="before the notebook was reopened")
    cell("one", tags=["keep"])
    cell("one", data=shared)
    cell("one", notebook="b.ipynb")
    cell("one", notebook=None, kernel="of a notebook without a name")
    cell("one", notebook=None, kernel="of its copy")
    cell("the same code in another cell")
    cell("one", data=shared)
    cell("one", error="E")  # a failure supersedes nothing
    cell(vscode, code="cell:" + "4" * 20)

    before = q.plane.space().large_bytes
    planned = q.plane.drop_superseded(dry_run=True)
    assert q.plane.space().large_bytes == before
    assert q.plane.drop_superseded() == planned
    assert {row["id"] for row in q.invocations(tags=["variables-deleted"])} == set(superseded.values())
    assert megabytes(planned.freed_bytes) == megabytes(before - q.plane.space().large_bytes) == 8
    assert q.plane.drop_superseded().n_jobs == 0
    with pytest.raises(DispatchError, match="superseded"):
        q.requeue(superseded["failed"])
    assert q.status(superseded["failed"])["state"] == "failed"


@pytest.mark.parametrize("q", ["http"], indirect=True)
def test_the_files_of_jobs_are_counted_and_freed_at_once(q, tmp_path):
    def job_with(data, *storages):
        id = q.submit(1)
        claimed = q.claim(lease=600)
        digest = hashlib.sha256(data).hexdigest()
        for storage in (JOBS, *storages):
            q.plane.put_file(storage, job_key(id, "model.pt"), io.BytesIO(data), len(data), digest)
        claimed.ack()
        return id

    def stored_megabytes():
        return megabytes(sum(file.stat().st_size for file in tmp_path.glob("storage/**/contents/*/*")))

    first = job_with(b"a" * 3 * MB)
    twins = [job_with(b"b" * 2 * MB) for _ in range(2)]
    job_with(b"c" * MB, FILES)  # `run.read` still finds it
    found = q.plane.space()
    assert (found.large_bytes, found.largest[0]) == (6 * MB, (first, 3 * MB, 3 * MB))
    assert megabytes(space.prunable(q.plane, 0).freed_bytes) == 5
    assert megabytes(q.delete([first, twins[0]]).freed_bytes) == 3
    assert stored_megabytes() == 3
    assert q.plane.get_file(JOBS, job_key(twins[1], "model.pt"), io.BytesIO())
    assert space.prune(q.plane, 0) == (2, 2 * MB, {})
    assert stored_megabytes() == 1


def test_a_long_log_loses_its_middle_and_its_replaced_displays(q, monkeypatch):
    monkeypatch.setattr(log_buffer, "LOG_BYTES", 5000)
    monkeypatch.setattr(log_buffer, "BLOCK_BYTES", 200)
    id = q.submit(thunk(count))
    sink = Journals(q.plane, RunningJob(q.plane.claim("q", "w"), "w", 600), Flusher(), exact=True)
    for n in range(40):
        sink.write("stdout", f"{n:0199}\n")
        sink.display({"text/html": f"{n:0300}"}, "plot")
        sink.flush_output()
    q.plane.ack(id, "w")
    items = list(q.logs(id))
    start, end = "".join(item.get("text", "") for item in items).split("bytes of output dropped")
    assert start.startswith(f"{0:0199}\n") and end.endswith(f"{39:0199}\n")
    assert [int(item["display"]["text/html"]) for item in items if "display" in item] == [0, 39]


def test_the_numbers_of_a_large_yielded_dict_reach_the_table(q):
    id = q.submit(thunk(count))
    q.plane.claim("q", "w")
    classes = {f"class_{n}": n / 1000 for n in range(1000)}
    last = {"loss": np.float32(0.5), "predictions": np.ones(5000), **classes, "val_acc": 0.75}
    for value in ({"loss": 9.0}, last, {"lr": 0.1}):
        q.plane.journal_extend(id, wire.value_frames(value))
    q.plane.ack(id, "w")
    assert q.table([id]).loc[id, ["loss", "class_999", "val_acc", "lr"]].tolist() == [0.5, 0.999, 0.75, 0.1]


@pytest.mark.parametrize("q", ["sqlite", "http"], indirect=True)
@pytest.mark.parametrize("how", ["delete", "prune"])
def test_a_deleted_job_leaves_no_bytes_in_the_file(q, tmp_path, how):
    def files_with(marker):
        return [
            file.name
            for file in tmp_path.glob("store.sqlite*")
            if file.is_file() and marker in file.read_bytes()
        ]

    ids = []
    for n in range(60):
        marker = b"stays" if n % 2 else b"patient"
        ids.append(finished(q, thunk(count, marker * (1 + n**2)), result=marker * n, tags=["keep"] * (n % 2)))
    assert files_with(b"patient")
    if how == "delete":
        space.delete_all(q.plane, ids[::2], dry_run=False)
    else:
        space.prune(q.plane, 0)
    assert files_with(b"stays")
    assert files_with(b"patient") == []


@pytest.mark.parametrize("how", ["delete", "prune"])
def test_the_directories_of_a_sweep_and_of_backups_go_with_their_job(q, home, how):
    gone, kept = finished(q, thunk(count)), finished(q, thunk(count), tags=["keep"])
    folders = {id: [home / "sweeps/project/jobs" / id, home / "backups" / id] for id in (gone, kept)}
    for folder in (*folders[gone], *folders[kept]):
        folder.mkdir(parents=True)
        (folder / "model").write_bytes(bytes(1000))
    assert [part.size_bytes for part in disk_use.parts_of(None, "lakeshore")] == [2000, 2000]
    if how == "delete":
        space.delete_all(q.plane, gone, dry_run=False)
    else:
        space.prune(q.plane, 0)
    assert [folder.exists() for folder in (*folders[gone], *folders[kept])] == [False, False, True, True]
