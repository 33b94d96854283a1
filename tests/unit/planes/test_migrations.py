"""Migrations: an older file becomes the new version whole, or stays as it was."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import apsw
import pytest

from lakeshore import Dispatch, PlaneUnavailable
from lakeshore.planes.sqlite import schema as sqlite_schema
from lakeshore.planes.store import engine
from lakeshore.planes.store.engine import Migration

COLUMNS = """
    ns TEXT NOT NULL,
    worker_id TEXT NOT NULL,
    queue TEXT NOT NULL,
    host TEXT NOT NULL,
    pid INTEGER NOT NULL,
    version TEXT NOT NULL,
    seen_at REAL NOT NULL,
    schema INTEGER NOT NULL DEFAULT 1,
    note TEXT,
    PRIMARY KEY (ns, worker_id, queue)
"""
TRIGGERS = {name: text for kind, name, text in sqlite_schema.tables_of_schema() if kind == "trigger"}
STEP = f"""
CREATE TABLE new ({COLUMNS}) STRICT, WITHOUT ROWID;
INSERT INTO new SELECT *, NULL FROM worker;
DROP TRIGGER content_known;
DROP TABLE worker;
ALTER TABLE new RENAME TO worker;
{TRIGGERS["limits_known"]};
{TRIGGERS["content_known"]};
"""
NOW = engine.newest("sqlite")


@pytest.fixture
def old(tmp_path: Path) -> Path:
    """A file of the newest version with a job that ran, one that runs and one that waits."""
    path = tmp_path / "p.sqlite"
    with Dispatch(path) as plane:
        for i in range(3):
            plane.submit("gpu", b"e" * (3000 if i else 10), id=f"j{i}")
        for _ in range(2):
            plane.claim("gpu", "w", lease=1000.0)
        plane.journal_append("j0", None, b"f")
        plane.ack("j0", "w", result=b"r", frame=b"end")
    return path


@pytest.fixture
def next_version(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Migration]]:
    """Pretend that this lakeshore is a version newer, whose workers have notes; the steps may be changed."""
    steps = [Migration(NOW + 1, "workers_have_notes", STEP)]
    known = engine.known("sqlite")
    monkeypatch.setattr(engine, "known", lambda engine: (*known, *steps))
    sqlite_schema.tables_of_schema.cache_clear()
    sqlite_schema.tables_of_schema()  # the expected tables are those of the unchanged steps
    yield steps
    sqlite_schema.tables_of_schema.cache_clear()


def content(path: Path) -> tuple[int, list[tuple[object, ...]]]:
    db = apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)
    try:
        rows = db.execute("SELECT * FROM invocation ORDER BY seq").fetchall()
        return db.pragma("user_version"), [*rows, *db.execute("SELECT * FROM frame")]
    finally:
        db.close()


def test_an_older_file_is_migrated_when_it_is_opened(old: Path, next_version: list[Migration]) -> None:
    before = content(old)
    assert sqlite_schema.version_of(old) == (NOW, NOW + 1, NOW, tuple(next_version))
    with Dispatch(old) as plane:
        assert plane.result("j0", timeout=0) == b"r"
        assert [job and job.id for job in (plane.claim("gpu", "w2"), plane.claim("gpu", "w2"))] == [
            "j2",
            None,
        ]
        plane.ack("j1", "w", fence=1)
        assert [worker["worker_id"] for worker in plane.workers()] == ["w2", "w"]
    assert before[0] == NOW
    assert sqlite_schema.version_of(old) == (NOW + 1, NOW + 1, NOW + 1, ())
    with Dispatch(old) as plane:
        assert plane.count("gpu", "succeeded") == 2


@pytest.mark.parametrize(
    "bad", ["DROP TABLE nothing", "INSERT INTO worker VALUES (1)", "ALTER TABLE frame ADD COLUMN more TEXT"]
)
def test_a_step_that_fails_changes_nothing(old: Path, next_version: list[Migration], bad: str) -> None:
    before = content(old)
    next_version[0] = Migration(NOW + 1, "bad", f"{STEP}; {bad}")
    with pytest.raises(PlaneUnavailable, match="cannot be migrated") as caught:
        Dispatch(old)
    assert str(old) in str(caught.value)
    assert content(old) == before


def test_the_text_for_an_older_file_brings_it_up_to_date(old: Path, next_version: list[Migration]) -> None:
    db = apsw.Connection(str(old))
    db.execute(sqlite_schema.sql_of(sqlite_schema.version_of(old).pending))
    db.close()
    assert sqlite_schema.version_of(old).pending == ()
    assert sqlite_schema.sql_of(()) == ""
    with Dispatch(old) as plane:
        assert plane.count("gpu") == 1


def test_the_released_steps_lead_from_one_version_to_the_next() -> None:
    assert [step.version for step in engine.known("sqlite")] == list(range(2, engine.newest("sqlite") + 1))


@pytest.mark.parametrize("names", [["to_3_x"], ["to_2_x", "to_2_y"], ["second"]])
def test_a_list_with_a_gap_is_refused(names: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "load", lambda file: dict.fromkeys(names, "SELECT 1"))
    with pytest.raises(RuntimeError, match="migrations"):
        engine.known.__wrapped__("sqlite")


def test_the_version_of_what_is_no_plane_is_refused(tmp_path: Path) -> None:
    empty = tmp_path / "empty.sqlite"
    empty.touch()
    for path in (empty, tmp_path / "none.sqlite"):
        with pytest.raises(PlaneUnavailable, match=path.name):
            sqlite_schema.version_of(path)
