"""What listeners learn about the files that code uses."""

import os
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from lakeshore.context import job_context
from lakeshore.functions.body import carrying
from lakeshore.tracking import accesses


@pytest.fixture
def heard(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    found = []
    with accesses.watching(lambda access, path: found.append((access, os.path.basename(path)))):
        yield found


def test_an_unobserved_block_hides_its_pools_but_not_the_threads_that_outlive_it(tmp_path, heard):
    block_has_ended = threading.Event()

    def write_later():
        block_has_ended.wait(60)
        (tmp_path / "later").write_text("")

    with job_context(prefix="", root=tmp_path, invocation_id="job"), carrying():
        with accesses.unobserved(), ThreadPoolExecutor(1) as pool:
            (tmp_path / "own").write_text("")
            pool.submit((tmp_path / "pooled").write_text, "").result()
            thread = threading.Thread(target=write_later)
            thread.start()
        block_has_ended.set()
        thread.join()
    assert [path for access, path in heard if access == "write"] == ["later"]


def test_a_path_that_only_passes_through_the_packages_is_reported(tmp_path, heard):
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/installed").write_text("")
    (tmp_path / "site-packages/../own").write_text("")
    assert [path for access, path in heard if access == "write"] == ["own"]


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("file:a b.db?mode=ro", [("read", "a b.db-wal"), ("read", "a b.db")]),
        ("file:a b.db?mode=rw", [("database", "a b.db"), ("read", "a b.db")]),
        ("{folder}/a%20b.db", [("database", "a b.db"), ("read", "a b.db")]),
        ("why?.db", [("database", "why?.db"), ("read", "why?.db")]),
        ("file:a b.db?mode=memory", []),
    ],
)
def test_a_database_is_reported_by_its_path_and_not_by_its_uri(tmp_path, monkeypatch, given, expected):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a b.db").touch()
    found = []
    with accesses.watching(lambda access, path: found.append((access, path))):
        sqlite3.connect(given.format(folder=tmp_path.as_uri()), uri=True).close()
    assert found == [(access, str(tmp_path / name)) for access, name in expected]
