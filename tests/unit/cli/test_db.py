"""`lakeshore db` on a SQLite file, on PostgreSQL, and on invalid stores."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from typing import Any

import apsw
import pytest
from support import postgres_server

from lakeshore import Dispatch
from lakeshore.cli.app import run
from lakeshore.planes.default import open_postgres
from lakeshore.planes.sqlite import schema
from lakeshore.planes.store import engine
from lakeshore.planes.store.engine import Migration

NEWEST = engine.newest("sqlite")
STEP = Migration(NEWEST + 1, "workers_are_found_by_host", "CREATE INDEX by_host ON worker (host)")


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """A SQLite store with a job and a worker."""
    path = tmp_path / "jobs.sqlite"
    with Dispatch(path) as plane:
        plane.submit("gpu", b"e", id="a")
        plane.claim("gpu", "w1")
    return path


@pytest.fixture
def next_version(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pretend that this version has one more migration than the file."""
    tables = schema.tables_of_schema() | {("index", "by_host", STEP.sql)}
    monkeypatch.setattr(schema, "tables_of_schema", lambda: tables)
    steps = (*engine.known("sqlite"), STEP)
    monkeypatch.setattr(engine, "known", lambda engine: steps)


def text_of(capfd: pytest.CaptureFixture[str], *words: str) -> str:
    assert run(["db", *words]) == 0
    return capfd.readouterr().out


def data_of(capfd: pytest.CaptureFixture[str], *words: str) -> Any:
    return json.loads(text_of(capfd, *words, "--json"))


@pytest.mark.slow
def test_a_file_is_backed_up_and_migrated(
    file: Path, next_version: None, capfd: pytest.CaptureFixture[str]
) -> None:
    before = text_of(capfd, "status", "--plane", str(file))
    assert re.search(rf"schema {NEWEST}\b.*\b{STEP.version}\n", before)
    assert f"pending  {STEP.version}: workers are found by host" in before
    assert "w1 on gpu" in before
    assert STEP.sql in text_of(capfd, "sql", "--store", str(file))
    assert text_of(capfd, "sql", "--store", str(file), "--to", str(NEWEST)) == ""
    assert data_of(capfd, "migrate", "--plane", str(file)) == [{"version": STEP.version, "name": STEP.name}]
    assert data_of(capfd, "migrate", "--plane", str(file)) == []
    after = data_of(capfd, "status", "--plane", str(file))
    assert (after["found"], after["pending"], after["sessions"]) == (STEP.version, [], None)
    assert [worker["worker_id"] for worker in after["workers"]] == ["w1"]
    (copy,) = file.parent.glob(f"jobs.sqlite-before-{STEP.version}-*")
    assert copy.stat().st_mode & 0o777 == 0o600
    db = apsw.Connection(str(copy), flags=apsw.SQLITE_OPEN_READONLY)
    assert (db.pragma("user_version"), db.pragma("application_id")) == (NEWEST, schema.APPLICATION_ID)
    assert db.execute("SELECT id FROM invocation").fetchall() == [("a",)]
    db.close()


@pytest.mark.slow
def test_a_current_file_has_no_pending_migrations(file: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert "up to date" in text_of(capfd, "status", "--plane", str(file.parent / "jobs.sqlite"))
    assert text_of(capfd, "sql", "--plane", str(file)) == ""
    assert re.fullmatch(r"up to date.* 0\n", text_of(capfd, "migrate", "--plane", f"sqlite:///{file}"))
    assert list(file.parent.glob("*before*")) == []


@pytest.mark.slow
def test_a_database_is_created_and_migrated(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    dsn = postgres_server.shared().fresh()
    newest = engine.newest("postgres")
    address = tmp_path / "address"
    address.write_text(dsn)
    assert "no tables yet" in text_of(capfd, "status", "--store-file", str(address))
    assert "CREATE TABLE lakeshore.invocation" in text_of(capfd, "sql", "--store", dsn)
    assert run(["db", "migrate", "--store", dsn]) == 0
    out, err = capfd.readouterr()
    assert re.fullmatch(rf"up to date.*tables.* {newest}\n", out)
    assert re.fullmatch(rf".*tables.* {newest}\b.*\n", err)
    assert data_of(capfd, "migrate", "--store", dsn) == []
    with open_postgres(dsn, "default") as plane:
        plane.claim("gpu", "w1")
        shown = text_of(capfd, "status", "--plane", dsn)
    assert re.search(rf"schema {newest}\b.*\b{newest}\n", shown)
    assert "w1 on gpu in default" in shown
    assert "(lakeshore)" in shown, "its sessions"
    assert data_of(capfd, "status", "--plane", dsn)["pending"] == []
    assert data_of(capfd, "sql", "--plane", dsn) == {"sql": ""}


@pytest.mark.parametrize("verb", ["status", "sql", "migrate"])
def test_a_named_pipe_is_rejected_without_blocking(
    tmp_path: Path, verb: str, capfd: pytest.CaptureFixture[str]
) -> None:
    """Opening a pipe that has no writer would block forever."""
    os.mkfifo(tmp_path / "pipe.sqlite")
    assert run(["db", verb, "--store", str(tmp_path / "pipe.sqlite")]) == 3
    assert re.search("pipe.sqlite.*not a (regular )?file", capfd.readouterr().err)


@pytest.mark.slow
@pytest.mark.parametrize("to", ["file", "database"])
def test_a_moved_store_reports_its_new_location(
    file: Path, tmp_path: Path, to: str, capfd: pytest.CaptureFixture[str]
) -> None:
    target = str(tmp_path / "new.sqlite") if to == "file" else postgres_server.shared().fresh()
    assert run(["migrate", str(file), target, "--running", "lapse"]) == 0
    back = str(tmp_path / "back.sqlite")
    assert run(["migrate", target, back, "--running", "lapse"]) == 0
    capfd.readouterr()
    for moved in (str(file), target):
        for verb in ("status", "sql", "migrate"):
            assert run(["db", verb, "--store", moved]) == 3
            out, err = capfd.readouterr()
            assert out == ""
            assert "moved" in err
            assert err.count("\n") == 1
        assert (back if moved == target else target.partition("?")[0].rpartition("/")[2]) in err


@pytest.mark.parametrize(
    ("words", "code", "named"),
    [
        (["--store", "{url}"], 2, "--store"),
        (["--store", "mysql://x"], 2, "--store"),
        (["--store", "/nowhere/x.sqlite"], 2, "'/nowhere/x.sqlite' not found"),
        ([], 3, "--store PATH"),
    ],
)
def test_an_invalid_store_is_rejected(
    words: list[str], code: int, named: str, home: Path, absent_url: str, capfd: pytest.CaptureFixture[str]
) -> None:
    for command in ("status", "sql", "migrate"):
        assert run(["db", command, *(word.format(url=absent_url) for word in words)]) == code
        assert named in capfd.readouterr().err


def test_an_unknown_version_is_rejected(file: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert run(["db", "sql", "--store", str(file), "--to", "70"]) == 2
    err = capfd.readouterr().err
    assert "--to" in err and "70" in err and f"1 to {NEWEST}" in err


def test_another_programs_file_is_left_alone(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "other.sqlite"
    db = apsw.Connection(str(path))
    db.execute("CREATE TABLE x (y)")
    db.close()
    before = path.read_bytes()
    for command in ("status", "sql", "migrate"):
        assert run(["db", command, "--store", str(path)]) == 3
        assert "another program" in capfd.readouterr().err
    assert path.read_bytes() == before
