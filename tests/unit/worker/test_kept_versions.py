"""The versions that a job keeps of files that are too large for the usual copies."""

import os
from pathlib import Path

import pytest

from lakeshore.job_files import kept
from lakeshore.job_files.journal import Entry, Journal


@pytest.fixture
def journal(tmp_path, monkeypatch):
    monkeypatch.setattr(kept, "COPIED_BYTES", 0)
    monkeypatch.setattr(kept, "_SHARED_BYTES", 0)
    return Journal(str(tmp_path / "job-files"), 0.0)


def link(source, target):
    Path(target).parent.mkdir(parents=True, exist_ok=True)
    os.link(source, target)


def finish(journal, job, path, text, kind="write"):
    """Write a file through a link as the job's view does, and end the job."""
    if path.exists():
        link(path, journal.previous(job, str(path)))
        path.unlink()
    path.write_text(text)
    link(path, own := Path(journal.kept(job, str(path))))
    kept.seal(journal, job, {str(path): Entry(0.0, job, 0.0, kind, str(path))})
    return own


def test_a_large_checkpoint_survives_a_plain_cell_that_overwrites_it(journal, tmp_path):
    own = finish(journal, "A", tmp_path / "best.pt", "of the job")
    (tmp_path / "best.pt").write_text("of a cell")
    assert own.read_text() == "of the job"


def test_a_replaced_checkpoint_is_stored_once(journal, tmp_path):
    path = tmp_path / "best.pt"
    first, second = finish(journal, "A", path, "first"), finish(journal, "B", path, "second")
    assert first.samefile(journal.previous("B", str(path)))
    assert (first.read_text(), second.read_text()) == ("first", "second")


def test_a_large_file_is_not_copied_by_each_job_that_appends_to_it(journal, tmp_path):
    assert finish(journal, "A", tmp_path / "rows.csv", "1", "append").samefile(tmp_path / "rows.csv")
