"""What a job has recorded about its files, compared with what has happened to them since."""

import os
from pathlib import Path

import pytest

from lakeshore import wire
from lakeshore.cell_jobs.reuse.stale_files import LocalFiles, stale_files
from lakeshore.tracking.accesses import watching
from lakeshore.tracking.patches import reporting_looks
from lakeshore.tracking.reads import TOO_MANY, Reads
from lakeshore.tracking.stamps import FileUse, Stamp, stamp_of


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    Path("data/a").write_text("old")


def recorded(job):
    uses = {}
    reads = Reads(uses.update, [])
    with reporting_looks(), watching(reads.note):
        exec(job, {"os": os, "a": Path("data/a"), "b": Path("data/b")})
    return uses | reads.rest()


@pytest.mark.parametrize(
    ("job", "since", "changed"),
    [
        ("a.read_text()", "a.write_text('old')", []),
        ("a.read_text()", "a.write_text('new')", ["data/a"]),
        ("a.read_text()", "a.unlink()", ["data/a"]),
        ("a.write_text(a.read_text() + '!')", "", []),
        ("a.read_text(); a.unlink()", "", []),
        ("a.exists()", "a.write_text('new')", []),
        ("a.exists()", "a.unlink()", ["data/a"]),
        ("b.exists()", "b.touch()", ["data/b"]),
        ("os.listdir('data'); b.touch()", "", []),
        ("os.listdir('data')", "b.touch()", ["data"]),
        ("b.write_text('out')", "b.write_text('other')", ["data/b"]),
        ("b.write_text('out')", "b.unlink()", ["data/b"]),
        ("a.open('a').close()", "a.write_text('longer')", ["data/a"]),
        ("a.unlink()", "a.touch()", ["data/a"]),
        ("b.touch(); b.unlink()", "b.touch()", []),
        ("b.mkdir()", "b.rmdir()", ["data/b"]),
        ("os.path.getmtime(a)", "os.utime(a, (1, 1))", ["data/a"]),
    ],
)
def test_a_finished_job(job, since, changed):
    uses = recorded(job)
    exec(since, {"os": os, "a": Path("data/a"), "b": Path("data/b")})
    assert stale_files(uses, LocalFiles(), is_finished=True) == changed


def test_a_directory_that_a_running_job_has_listed_is_compared():
    uses = recorded("os.listdir('data')")
    Path("data/b").touch()
    assert stale_files(uses, LocalFiles(), is_finished=False) == ["data"]


@pytest.mark.parametrize("kind", ["read", "maybe"])
def test_only_the_files_of_a_running_job_itself_leave_its_directory_unchanged(kind):
    folder = Path("data").absolute()
    uses = {str(folder): FileUse(kind, stamp_of(str(folder))), str(folder / "own"): FileUse("changing")}
    (folder / "own").touch()
    assert stale_files(uses, LocalFiles(), is_finished=False) == []
    (folder / "new input").touch()
    assert stale_files(uses, LocalFiles(), is_finished=False) == ["data"]
    folder.rename("elsewhere")
    assert "data" in stale_files(uses, LocalFiles(), is_finished=False)


def test_files_beyond_the_limit_are_never_taken_as_unchanged():
    assert stale_files({TOO_MANY: FileUse("read")}, LocalFiles(), is_finished=True)


@pytest.mark.parametrize(
    ("use", "stored"),
    [
        (FileUse("read", Stamp(1, 2, b"3")), [1, 2, b"3"]),
        (FileUse("read"), []),
        (FileUse("exists"), "exists"),
        (FileUse("output", Stamp(1, 2, None)), {"output": [1, 2, None]}),
        (FileUse("changing"), None),
        (FileUse("maybe", Stamp(0, None, b"3")), "maybe 0  33"),
        (FileUse("maybe", Stamp(1, 2, None)), "maybe 1 2 "),
    ],
)
def test_a_use_has_the_bytes_that_earlier_releases_read(use, stored):
    assert wire.pack(use.to_stored()) == wire.pack(stored)
    assert FileUse.from_stored(stored) == use


@pytest.mark.parametrize("stored", ["tree 1 2", "pattern 0  33", "ambiguous", "unverified"])
def test_the_other_kinds_in_stored_jobs_are_ignored(stored):
    assert FileUse.from_stored(stored) == FileUse("unused")


@pytest.mark.parametrize("text", ["word " * 100, "<b>x</b>" * 1000, "a\0b"], ids=["name", "path", "null"])
def test_a_text_that_cannot_be_a_path_is_no_input(text):
    assert recorded(f"os.path.exists({text!r})") == {}
    of_earlier_release = {str(Path.cwd() / text): FileUse("read")}
    assert stale_files(of_earlier_release, LocalFiles(), is_finished=True) == []
