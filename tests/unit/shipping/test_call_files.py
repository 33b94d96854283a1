"""The files of function calls are found once, stored once, and only for a host."""

import os
import sys
from pathlib import Path

import joblib
import pytest

from lakeshore import Dispatch, SyncQueue, thunk, wire
from lakeshore.joblib import Backend
from lakeshore.shipping.job_imports import importing, unload_kept_modules
from lakeshore.shipping.manifest import Manifest
from lakeshore.shipping.shipment import Shipment


class Hosted(Dispatch):
    def placement(self):
        return {"machine": None, "directory": None}


@pytest.fixture
def q(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    with Hosted(tmp_path / "plane.sqlite") as plane:
        yield SyncQueue("gpu", dispatch=plane)


def options_of(q, id):
    return wire.Envelope.from_bytes(q.plane.envelope(id)).cfg


def files_in(q, option):
    manifest = Manifest.read(option, lambda name: b"".join(q.plane.content_store.pieces(name)))
    return sorted(manifest.files)


def reader():
    """Return a function that is not part of this module, whose other strings would name files too."""
    names = {"__name__": "__main__", "Path": Path}
    exec("def read(name):\n    return Path('shared.txt').read_text(), Path(f'{name}.csv').read_text()", names)
    return names["read"]


def test_calls_share_the_files_of_their_function_and_get_those_of_their_own_arguments(q):
    Path("shared.txt").write_text("s" * 30_000)
    read = reader()

    def calls():
        for name in "ab":
            Path(f"{name}.csv").write_text(name)  # after the first call has listed the directory
            yield thunk(read, name)
        yield thunk(read, "missing")

    ids = q.submit_many(calls())
    a, b, missing = (options_of(q, id) for id in ids)
    assert a["files"] == b["files"] == missing["files"] and files_in(q, a["files"]) == ["shared.txt"]
    assert [files_in(q, each["argument_files"]) for each in (a, b)] == [["a.csv"], ["b.csv"]]
    assert "argument_files" not in missing
    assert all(len(q.plane.envelope(id)) < 3000 for id in ids)


def test_a_loop_of_submits_offers_its_files_once_unless_they_were_pruned(q, monkeypatch):
    Path("shared.txt").write_text("s" * 30_000)
    kind, holds = type(q.plane.content_store), []
    hold = kind.hold
    monkeypatch.setattr(kind, "hold", lambda *args: holds.append(args) or hold(*args))
    for id in [q.submit(thunk(reader(), n)) for n in range(3)]:
        q.cancel(id)
    assert len(holds) == 1
    assert q.plane.prune(older_than=0) == 3
    assert files_in(q, options_of(q, q.submit(thunk(reader(), 0)))["files"]) == ["shared.txt"]


def test_a_joblib_task_gets_its_files_although_it_is_pickled_early(q):
    Path("shared.txt").touch()
    Path("a.csv").touch()
    with q.worker(), joblib.parallel_config(Backend(q)):
        joblib.Parallel()([joblib.delayed(reader())("a")])
    (row,) = q.invocations()
    assert files_in(q, options_of(q, row["id"])["argument_files"]) == ["a.csv", "shared.txt"]


def test_a_call_that_names_nothing_has_no_manifest(q):
    Path("shared.txt").touch()
    assert "files" not in options_of(q, q.submit(thunk(len, "some text")))


def test_a_local_store_gets_no_files(q):
    Path("shared.txt").touch()
    with Dispatch(":memory:") as plane:
        local = SyncQueue("gpu", dispatch=plane)
        assert "files" not in options_of(local, local.submit(thunk(reader(), "a")))


def test_a_large_file_is_read_again_only_after_an_edit(tmp_path, monkeypatch):
    monkeypatch.setattr("lakeshore.base.file_version._SETTLED_NS", 0)
    path = tmp_path / "large.bin"
    path.write_bytes(b"a" * 300_000)
    os.utime(path, (1e9, 1e9))
    reads, original = [], Path.open
    monkeypatch.setattr(Path, "open", lambda self, *a, **k: reads.append(self) or original(self, *a, **k))
    first, second = (Shipment(tmp_path, ["large.bin"], kind="function") for _ in range(2))
    assert reads.count(path) == 1 and first.manifest == second.manifest
    assert second.content("large.bin") == first.content("large.bin")
    path.write_bytes(b"b" * 300_000)
    assert Shipment(tmp_path, ["large.bin"], kind="function").content("large.bin")[:1] == b"b"


def test_jobs_share_modules_only_while_they_have_the_same_owner(tmp_path):
    def imported(version, owner):
        with importing([], {"sent": [str(tmp_path / "sent.py"), b"VERSION = %d" % version]}, owner=owner):
            import sent
        return sent

    first = imported(1, "a")
    assert imported(1, "a") is first
    assert imported(2, "b").VERSION == 2
    assert imported(3, None).VERSION == 3 and "sent" not in sys.modules
    with importing([], {}, owner="outer"):
        imported(4, "inner")
    unload_kept_modules()
    assert "sent" not in sys.modules
