"""A job's files come back through the agent's routes, which a server in this process provides."""

import contextlib
import os
import time
from pathlib import Path

import pytest
from unit.planes_http.real_server import RealServer

from lakeshore import DispatchError, HttpDispatch, PlaneUnavailable
from lakeshore.agent.layout import Layout
from lakeshore.agent.serve import job_file_routes
from lakeshore.cell_jobs.fetch import bring_back
from lakeshore.cell_jobs.returned import download, needs
from lakeshore.cells.stored import Stored
from lakeshore.planes.host_files import BATCH_BYTES, AgentFiles, Range
from lakeshore.planes.http import client
from lakeshore.shipping.manifest import content_name
from lakeshore.shipping.returned import read_pending
from lakeshore.shipping.written_files import changed_since

ROW = {"state": "succeeded", "submitted_at": 0.0, "finished_at": 1.0}


@pytest.fixture
def server(home, tmp_path, monkeypatch):
    monkeypatch.setattr(client, "FIRST_PAUSE", 0.001)
    for name in ("host/project", "local/project"):
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "local/project")
    with RealServer() as server:
        server.app.routes.extend(job_file_routes(server.app.context, Layout(tmp_path)))
        yield server


@pytest.fixture
def job(server, tmp_path):
    """Returns the journal of a job that has written these files on the host."""

    def job(files, **facts):
        folder = tmp_path / "host/project"
        for name, text in files.items():
            (folder / name).write_text(text)
        written = changed_since(folder, 0)
        return Stored(plane, "1", folder=str(folder), written=written, has_listed_files=True, **facts)

    with contextlib.closing(HttpDispatch(server.url)) as plane:
        yield job


def local_files():
    return {path.name: path.read_text() for path in Path().iterdir()}


def test_local_work_is_never_destroyed(job, home):
    for name in ("sent", "unsent", "removed", "unknown", ".changed-unsent"):
        Path(name).write_text(name)
    sent = {"files": {name: content_name(name) for name in ("sent", "removed")}, "at": time.time()}
    while not Path("edited").exists() or Path("edited").stat().st_ctime <= sent["at"]:
        Path("edited").write_text("edited")
    stored = job(dict.fromkeys(("sent", "unsent", "edited"), "new"), removed=["removed", "unknown"])
    notes = " ".join(bring_back(ROW, stored, sent))
    assert all(name in notes for name in ("unsent", "edited", "unknown"))
    expected = {"sent": "new", "unsent": "new", "edited": "edited", "unknown": "unknown"}
    assert local_files() == expected | {".changed-unsent": ".changed-unsent", ".changed-2-unsent": "unsent"}
    assert (home / "removed/1/removed").read_text() == "removed"
    assert str(home / "removed/1") in notes

    Path("sent").unlink()
    bring_back(ROW, stored, sent)
    assert not os.path.lexists("sent")


def test_names_from_the_host_stay_inside_the_project(job, tmp_path):
    victim = tmp_path / "local/victim"
    victim.write_text("mine")
    names = [str(victim), "../victim", "a/../../victim", ".git/config", ".lakeshoreinclude", "..", ""]
    stored = job({"a": "a"}, removed=names, created=["../folder", str(tmp_path / "local/folder")])
    stored.written = [stored.written[0]._replace(name=name) for name in names]
    bring_back(ROW, stored)
    assert sorted(path.name for path in victim.parent.rglob("*")) == ["project", "victim"]
    assert victim.read_text() == "mine"


def test_small_files_take_one_request(job, server):
    files = {f"plot{n}.txt": str(n) for n in range(250)}
    bring_back(ROW, job(files))
    assert local_files() == files
    assert sum("/files/" in request.target for request in server.seen) == 1


def test_an_interrupted_download_leaves_no_outdated_file_and_resumes(job, monkeypatch):
    starts = []

    def read(self, ranges, read=AgentFiles.read):
        starts.append(ranges[0].start)
        if len(starts) == 3:
            raise PlaneUnavailable("the link is down.")
        return read(self, ranges)

    monkeypatch.setattr("lakeshore.shipping.chunks.BATCH_BYTES", 4)
    monkeypatch.setattr(download, "BATCH_BYTES", 4)
    monkeypatch.setattr(AgentFiles, "read", read)
    Path("model").write_text("old")
    stored = job({"model": "0123456789"}, sent={"model": content_name("model")})
    assert "%lakeshore fetch 1" in bring_back(ROW, stored)[0]
    assert not Path("model").exists()
    assert download.download(stored.plane, list(read_pending().values()), is_exact=True) == {}
    assert (local_files(), starts, read_pending()) == ({"model": "0123456789"}, [0, 0, 4, 0, 0, 4, 8], {})


@pytest.mark.parametrize("batch_bytes", [4, BATCH_BYTES])
def test_only_an_exact_download_refuses_a_later_version(job, monkeypatch, batch_bytes):
    monkeypatch.setattr("lakeshore.shipping.chunks.BATCH_BYTES", batch_bytes)
    monkeypatch.setattr(download, "BATCH_BYTES", batch_bytes)
    monkeypatch.setattr("lakeshore.cell_jobs.returned.delivery.SMALL_BYTES", 0)
    stored = job({"model": "first"})
    bring_back(ROW, stored)
    job({"model": "the second"})
    pending = list(read_pending().values())
    assert list(download.download(stored.plane, pending, is_exact=True)) == ["model"]
    assert download.download(stored.plane, pending, is_exact=False) == {}
    assert local_files() == {"model": "the second"}


def test_requests_survive_lost_responses_and_bad_ones_are_refused(job, server):
    stored = job({"a": "text"})
    files = AgentFiles(stored.plane)
    server.drops = 1
    piece, *others = files.read([Range(f"{stored.folder}/{name}", 1, 2) for name in ("a", "b", ".")])
    assert (piece.data, others) == (b"ex", [None, None])
    assert [fields[0] for fields in files.changed(stored.folder, 0)] == ["a"]
    with pytest.raises(DispatchError):
        files.read([Range("a", 0, BATCH_BYTES)] * 2)


@pytest.mark.parametrize(
    ("statement", "certain", "likely"),
    [
        ("lib.load('model.pt')", "model.pt", ""),
        ("lib.load(OUT / 'a.parquet')", "a.parquet", ""),
        ("lib.load(f'{OUT}/a.parquet')", "a.parquet", ""),
        ("lib.load(cfg['weights'])", "model.pt", ""),
        ("load()", "model.pt", ""),
        ("lib.scan(OUT)", "", "a.parquet"),
        ("lib.sql(\"select * from 'out/*.parquet'\")", "", "a.parquet"),
        ("lib.load(OUT / 'small.csv')", "", ""),
        ("lib.load(OUT.glob('*.csv'), '*.txt')", "", ""),
        ("lib.scan('*.parquet')", "", ""),
        ("lib.seed(cfg['seed'])", "", ""),
        ("print(OUT, 'model.pt')", "", ""),
    ],
)
def test_the_files_that_a_statement_names(statement, certain, likely, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("out").mkdir()
    Path("out/small.csv").touch()
    pending = [Path.cwd() / name for name in ("model.pt", "out/a.parquet")]
    for path in pending:
        path.symlink_to("nowhere")
    names = {
        "lib": pytest,
        "OUT": Path("out"),
        "cfg": {"weights": "model.pt", "seed": 1},
        "__name__": "__main__",
    }
    exec("def load(): return lib.load(cfg['weights'])", names)
    texts = needs.texts_of(compile(statement, "<cell>", "exec"), names)
    found = needs.files_named(texts, list(map(str, pending)))
    assert [" ".join(Path(path).name for path in paths) for paths in found] == [certain, likely]
