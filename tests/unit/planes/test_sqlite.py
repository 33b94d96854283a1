"""What is SQLite's own in the plane: plans, namespaces, what a prune leaves, leases of another boot."""

from __future__ import annotations

import os
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import apsw
import pytest
from ulid import ULID

from lakeshore import Dispatch, PlaneUnavailable
from lakeshore.planes.contract import Submission
from lakeshore.planes.sqlite import connection, schema
from lakeshore.planes.sqlite.files import FileIdentity
from lakeshore.planes.store import engine, lists

SQL = engine.load("verbs.sql", "sqlite.sql", "sqlite_lists.sql")
ONE_WALK = {
    "claim_other_boots": "SCAN invocation USING INDEX leased",
    **dict.fromkeys(("spare", "spare_again", "active_queues"), "SCAN invocation USING COVERING INDEX leased"),
    "direct_jobs": "SCAN invocation",
}
"""The statements that may walk: they see running rows only, or stop after a fixed number of the newest."""


def plan(plane: Dispatch, name: str) -> list[str]:
    assert plane._rows is not None
    statement = schema.statements()[name]
    names = re.findall(r"(?<![:\w]):(\w+)", statement)
    rows = plane._rows.execute("EXPLAIN QUERY PLAN " + statement, dict.fromkeys(names, 1)).fetchall()
    return [str(row[3]) for row in rows]


@pytest.mark.parametrize("name", sorted(SQL.keys() - {"schema", "moved_where", "columns", "new_owner"}))
def test_no_statement_walks_or_sorts_the_rows(name: str) -> None:
    steps = plan(Dispatch(), name)
    walks = [step for step in steps if re.match(r"SCAN (invocation|frame|journal|payload)\b", step)]
    assert walks == ([ONE_WALK[name]] if name in ONE_WALK else [])
    assert name in ("workers", "list_running", "list_rare", "due_namespaces", "active_queues") or not any(
        "TEMP B-TREE" in step for step in steps
    ), steps


@pytest.mark.parametrize("name", ["heads_fifo", "heads_filo", "sample", "count_queued"])
def test_what_looks_at_ready_rows_reads_the_index_alone(name: str) -> None:
    assert all("COVERING INDEX ready" in step for step in plan(Dispatch(), name) if "ready" in step)


def test_no_statement_is_planned_again_at_each_run() -> None:
    plane = Dispatch()
    assert plane._rows is not None
    planned: dict[str, int] = {}

    def traced(event: dict[str, object]) -> None:
        status = event.get("stmt_status")
        if isinstance(status, dict):
            planned[str(event["sql"])] = status["SQLITE_STMTSTATUS_REPREPARE"]

    plane._rows.raw.trace_v2(apsw.SQLITE_TRACE_PROFILE, traced)
    for i in range(3):
        plane.submit("gpu", b"e", id=f"j{i}")
        job = plane.claim("gpu", "w")
        assert job is not None
        plane.journal_append(job.id, None, b"f")
        plane.ack(job.id, "w", frame=b"end")
        list(plane.journal_read(job.id, timeout=0))
        plane.claim("gpu", "w", kind="boltzmann")
        plane.count("gpu")
    plane._rows.raw.trace_v2(0, None)
    assert set(planned.values()) == {0}, {sql: n for sql, n in planned.items() if n}


def test_namespaces_share_a_file_and_nothing_else(tmp_path: Path) -> None:
    path = tmp_path / "p.sqlite"
    one, two = Dispatch(path, ns="one"), Dispatch(path, ns="two")
    one.submit("gpu", b"1", id="same", key="k")
    assert two.submit("gpu", b"2", id="same", key="k") == "same"
    one.journal_append("same", None, b"f1", final=True)
    assert (one.envelope("same"), two.envelope("same")) == (b"1", b"2")
    job = two.claim("gpu", "w")
    assert job is not None
    assert job.envelope == b"2"
    assert two.claim("gpu", "w") is None
    assert (one.count("gpu"), two.count("gpu", "running")) == (1, 1)
    assert list(one.journal_read("same", timeout=0)) == [(0, b"f1")]
    two.ack("same", "w")
    assert list(two.journal_read("same", timeout=0)) == []
    assert [row["ns"] for row in one.invocations()] == ["one"]
    assert one.workers() == []
    assert one.prune(older_than=0) == 0
    assert two.prune(older_than=0) == 1
    assert one.envelope("same") == b"1"


@pytest.mark.slow
def test_a_prune_leaves_nothing_of_a_row(tmp_path: Path) -> None:
    plane = Dispatch(tmp_path / "p.sqlite")
    for i in range(250):
        large = b"x" * (5000 if i % 2 else 10)
        plane.submit("gpu", large, id=str(ULID()), key=f"k{i}")
        job = plane.claim("gpu", "w")
        assert job is not None
        for journal in (job.id, f"{job.id}.log", f"{job.id}.progress"):
            plane.journal_extend(journal, [b"f"] * 3)
        plane.ack(job.id, "w", result=large, frame=b"end")
    assert plane.prune(older_than=0) == 250
    assert plane._rows is not None
    for table in ("invocation", "payload", "journal", "frame"):
        assert plane._rows.execute(f"SELECT count(*) FROM {table}").fetchall() == [(0,)], table
    plane.submit("gpu", b"e", id="j0", key="k0")
    assert plane._rows.execute("SELECT seq FROM invocation").fetchall() == [(251,)], "order is never reused"


def test_macos_syncs_the_drive_s_cache_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pragmas = ("fullfsync", "checkpoint_fullfsync")
    for platform, want in (("linux", 0), ("darwin", 1)):
        monkeypatch.setattr("sys.platform", platform)
        with Dispatch(tmp_path / f"{platform}.sqlite") as plane:
            plane.submit("gpu", b"e", id="a")
            plane.journal_append("a", None, b"f")
            for tx in (plane._rows, plane._frames):
                assert tx is not None
                assert [tx.raw.pragma(name) for name in pragmas] == [want, want]


def test_a_lease_of_another_boot_has_lapsed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "p.sqlite"
    with Dispatch(path) as plane:
        plane.submit("gpu", b"e", id="a")
        plane.claim("gpu", "w", lease=10_000.0)
    with Dispatch(path) as plane:
        assert plane.claim("gpu", "w2") is None, "the same boot"
    monkeypatch.setattr("lakeshore.planes.sqlite.plane.boot_id", lambda: "another")
    with Dispatch(path) as plane:
        job = plane.claim("gpu", "w2")
        assert job is not None
        assert job.attempt == 2


def test_a_sqlite_that_loses_writes_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    for version, refused in (
        ("3.51.2", True),
        ("3.50.6", True),
        ("3.50.7", False),
        ("3.44.6", False),
        ("3.52.0", False),
    ):
        monkeypatch.setattr(connection.apsw, "sqlite_lib_version", lambda version=version: version)
        if refused:
            with pytest.raises(PlaneUnavailable, match=rf"{version}.*pip install -U apsw"):
                connection.check_sqlite_version()
        else:
            connection.check_sqlite_version()


@pytest.mark.slow
def test_a_large_journal_is_read_in_bounded_steps(tmp_path: Path) -> None:
    plane = Dispatch(tmp_path / "p.sqlite", durable=False)
    plane.journal_extend("topic", [b"x" * 1_000_000] * 20)
    plane.journal_append("topic", None, b"end", final=True)
    steps: list[int] = []
    batch = plane._batch

    def counted(*arguments):  # type: ignore[no-untyped-def]
        frames, finished = batch(*arguments)
        steps.append(len(frames))
        return frames, finished

    plane._batch = counted  # type: ignore[method-assign]
    assert sum(1 for _ in plane.journal_read("topic", timeout=60)) == 21
    assert max(steps) <= 9


def test_many_jobs_that_become_due_at_once_are_promoted_by_one_claim() -> None:
    plane = Dispatch()
    now = plane._now()
    plane.submit_many(
        "gpu", [Submission(envelope=b"", id=f"d{i}", delay=600.0, priority=i) for i in range(500)]
    )
    assert plane.claim("gpu", "w") is None
    plane._now = lambda: now + 1200.0  # type: ignore[method-assign]
    job = plane.claim("gpu", "w")
    assert job is not None
    assert job.id == "d499", "the highest of all that are due"


def test_a_plane_that_is_dropped_closes_at_once(tmp_path: Path) -> None:
    plane = Dispatch(tmp_path / "p.sqlite")
    plane.submit("gpu", b"e", id="a")
    plane.count("gpu")
    assert (tmp_path / "p.sqlite-wal").exists()
    del plane
    assert not (tmp_path / "p.sqlite-wal").exists(), "no cycle keeps a connection until the next collection"


@pytest.mark.parametrize("state", [None, "queued", "running", "succeeded", "failed", "cancelled"])
def test_a_rare_queue_is_listed_by_the_indexes_alike(
    state: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Dispatch() as plane:
        for i in range(60):
            plane.submit("rare" if i % 10 == 0 else "gpu", b"e", id=f"j{i}", delay=600.0 * (i % 3 == 0))
        for name in ("rare", "gpu"):
            for i, job in enumerate(plane.claim_many(name, "w", 30)[:-1]):
                if i % 3 == 0:
                    plane.ack(job.id, "w")
                elif i % 3 == 1:
                    plane.nack(job.id, "w", error="E", retry=False)
                else:
                    plane.cancel(job.id)
        asked = [(q, n, b) for q in ("rare", "gpu") for n in (0, 3, 100) for b in (None, "j30", "none")]

        def listed() -> list[list[str]]:
            pages = [plane.invocations(q, state=state, limit=n, before=b) for q, n, b in asked]
            return [[row["id"] for row in page] for page in pages]

        walked = listed()
        monkeypatch.setattr(lists, "_WALKED", 2)
        assert listed() == walked
        assert any(walked)


@pytest.mark.slow
def test_a_file_that_another_process_reads_is_compacted_later(tmp_path):
    path = tmp_path / "jobs.sqlite"
    with Dispatch(path) as plane:
        for n in range(7):
            plane.submit("gpu", os.urandom(10_000_000), id=f"job-{n}")
            plane.cancel(f"job-{n}")
        reader = apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)
        reader.execute("BEGIN; SELECT count(*) FROM invocation")
        plane.prune(older_than=0)
        plane.compact()
        assert path.stat().st_size > 60_000_000
        reader.close()
        plane.submit("gpu", b"e", id="last")
        plane.prune(older_than=0)
        plane.compact()
        assert plane.count("gpu") == 1
        assert path.stat().st_size < 10_000_000


def test_a_batch_stores_each_large_envelope_with_its_own_job() -> None:
    plane = Dispatch()
    plane.submit("q", b"earlier", id="earlier", key="k")
    items = [
        Submission(envelope=b"%d" % n * 5000, id=f"job-{n}", key="k" if n == 1 else None) for n in range(3)
    ]
    ids = plane.submit_many("q", items)
    assert ids == ["job-0", "earlier", "job-2"]
    assert [plane.envelope(id) for id in ids] == [items[0].envelope, b"earlier", items[2].envelope]


@pytest.mark.slow
def test_files_may_be_checked_while_another_thread_opens_them(tmp_path: Path) -> None:
    with Dispatch(tmp_path / "plane.sqlite") as plane:
        plane.submit("gpu", b"e", id="a")
        identity = FileIdentity(tmp_path / "plane.sqlite")

        def reopen() -> None:
            for _ in range(2000):
                identity.closed()
                identity.opened()

        with ThreadPoolExecutor() as threads:
            for ended in [threads.submit(reopen) for _ in range(4)]:
                ended.result()
