"""A store keeps working after another program has added its own objects, and leaves those objects intact."""

import contextlib
import sqlite3
import subprocess
from pathlib import Path

import pytest
from integration.server.test_server_legacy import interpreter
from support import postgres_server
from support.waiting import wait_until

from lakeshore import Dispatch, PlaneUnavailable, Submission, SyncQueue, thunk
from lakeshore.cli.app import run
from lakeshore.planes.sqlite import schema

pytestmark = pytest.mark.usefixtures("home")

FOREIGN = """
CREATE TABLE visitors (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE, job REFERENCES invocation);
CREATE TABLE "it's a ""table""; --" ("ü" TEXT);
CREATE TABLE sqliteXstat (x);
CREATE INDEX by_name ON visitors (name COLLATE theirs);
CREATE INDEX by_function ON visitors (their_function(name));
CREATE INDEX by_time ON invocation (submitted_at);
CREATE VIEW report AS SELECT id, state FROM invocation;
CREATE VIEW broken AS SELECT * FROM gone;
CREATE TRIGGER worker AFTER INSERT ON visitors BEGIN INSERT INTO sqliteXstat VALUES (NEW.name); END;
INSERT INTO visitors (name) VALUES ('ana');
"""


@contextlib.contextmanager
def other_program(path):
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.create_collation("theirs", lambda a, b: (a > b) - (a < b))
        db.create_function("their_function", 1, str.upper, deterministic=True)
        yield db


def objects(path):
    with other_program(path) as db:
        return set(db.execute("SELECT type, name, sql FROM sqlite_master"))


def visitors(path):
    with other_program(path) as db:
        return db.execute("SELECT name, x FROM visitors, sqliteXstat").fetchall()


def ok(*words):
    assert run([*map(str, words)]) == 0, words


def faults(store, capsys):
    """Return the names of the checks of ``lakeshore doctor`` that fail."""
    capsys.readouterr()
    run(["doctor", "--plane", str(store)])
    return [line.split()[1] for line in capsys.readouterr().out.splitlines() if line.startswith("FAULT")]


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "dispatch.sqlite"
    with Dispatch(path) as plane:
        SyncQueue("gpu", dispatch=plane).submit(thunk(pow, 2, 10))
    return path


@pytest.mark.parametrize("name", ["visitors", "moving", "Frames", "tbl_name"])
def test_a_store_still_opens_after_another_program_has_added_a_table(path, name):
    with other_program(path) as db:
        db.execute(f"CREATE TABLE {name} (name TEXT)")
    with Dispatch(path) as plane:
        assert plane.count("gpu") == 1
        assert plane.claim("gpu", "w").attempt == 1


def test_a_name_that_is_not_utf_8_is_not_read(path):
    with other_program(path) as db:
        db.executescript(
            "CREATE TABLE odd (x); PRAGMA writable_schema = ON;"
            "UPDATE sqlite_master SET name = CAST(x'e9' AS TEXT), tbl_name = CAST(x'e9' AS TEXT),"
            " sql = 'CREATE TABLE ' || CAST(x'e9' AS TEXT) || ' (x)' WHERE name = 'odd'"
        )
    with Dispatch(path) as plane:
        assert plane.count("gpu") == 1


def test_every_command_works_and_keeps_the_other_programs_objects(path, tmp_path, capsys):
    before = objects(path)
    with other_program(path) as db:
        db.executescript(FOREIGN)
        db.executescript("CREATE TABLE large AS SELECT zeroblob(2000000); DROP TABLE large")  # for VACUUM
    added = objects(path) - before
    with Dispatch(path) as plane:
        plane.submit_many("gpu", [Submission(envelope=b"e", id="owned", owner="ana")])
        plane.cancel("owned")
    assert schema.version_of(path).found == 5
    backup, moved = tmp_path / "backup.sqlite", tmp_path / "moved.sqlite"
    ok("db", "status", "--store", path)
    assert faults(path, capsys) == ["queue"]  # it has no worker
    ok("prune", "--plane", path, "--older-than", "0s", "--yes")
    with Dispatch(path) as plane:
        plane.compact()
    ok("backup", "--plane", path, backup)
    ok("migrate", path, moved)
    for copy in (backup, moved):
        with Dispatch(copy) as plane:
            assert (plane.count("gpu"), plane.get("owned")) == (1, None)
    for each in (path, backup):
        assert (added - objects(each), visitors(each)) == (set(), [("ana", "ana")])


def of_schema(version, path):
    """Create an empty store with an older schema."""
    with other_program(path) as db:
        db.executescript(schema.engine.load("sqlite.sql")["schema"])
        for step in schema.engine.known("sqlite")[: version - 1]:
            db.executescript(step.sql)
        db.executescript(f"PRAGMA application_id = {schema.APPLICATION_ID}; PRAGMA user_version = {version}")
    return path


@pytest.mark.parametrize("by_command", [False, True])
@pytest.mark.parametrize("version", [1, 2, 3])
def test_an_older_schema_is_migrated(version, by_command, tmp_path):
    path = of_schema(version, tmp_path / "old.sqlite")
    with other_program(path) as db:
        db.executescript(FOREIGN)
    if by_command:
        ok("db", "migrate", "--store", path)
        (backup,) = tmp_path.glob("old.sqlite-before-*")
        assert (schema.version_of(backup).found, visitors(backup)) == (version, [("ana", "ana")])
    Dispatch(path).close()
    assert (schema.version_of(path).pending, visitors(path)) == ((), [("ana", "ana")])


def test_a_name_that_a_migration_needs_is_reported(tmp_path):
    path = of_schema(3, tmp_path / "old.sqlite")
    with other_program(path) as db:
        db.execute("CREATE TABLE users (name TEXT)")
    before = objects(path)
    with pytest.raises(PlaneUnavailable, match="users.*another program.*rename"):
        Dispatch(path)
    assert objects(path) == before


def test_damage_is_reported_beside_another_programs_objects(path, tmp_path, capsys):
    with other_program(path) as db:
        db.executescript(FOREIGN)
        db.execute("DROP INDEX ready")
        db.execute("CREATE INDEX ready ON visitors (name)")
    with pytest.raises(PlaneUnavailable, match="altered"):
        Dispatch(path)


def kill_legacy_daemon(home):
    """Start the daemon of dreamlake-lakeshore, and kill it once it has created its tables."""
    path = home / "dispatch.sqlite"

    def has_tables():
        if not path.exists():
            return False
        with contextlib.closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as db:
            return db.execute("SELECT 1 FROM sqlite_master WHERE name = 'frames'").fetchall()

    command = [interpreter(), "-m", "dreamlake.lakeshore.daemon", "--queue", "gpu"]
    env = {"HOME": str(home), "LAKESHORE_HOME": str(home)}
    with subprocess.Popen(command, env=env, cwd=home) as daemon:
        try:
            wait_until(has_tables)
        finally:
            daemon.kill()
    return path


@pytest.mark.slow
def test_the_daemon_of_dreamlake_lakeshore_may_use_our_file(path):
    kill_legacy_daemon(path.parent)
    with Dispatch(path) as plane:
        assert plane.count("gpu") == 1
    assert {"invocations", "frames"} < {name for _, name, _ in objects(path)}


@pytest.mark.slow
def test_a_file_of_dreamlake_lakeshore_is_named_and_left_unchanged(tmp_path, capsys):
    path = kill_legacy_daemon(tmp_path)
    files = path, Path(f"{path}-wal")
    before = [file.read_bytes() for file in files]
    with pytest.raises(PlaneUnavailable, match="dreamlake-lakeshore.*LAKESHORE_HOME"):
        Dispatch(path)
    for words in (["db", "migrate", "--store", path], ["migrate", path, tmp_path / "new.sqlite"]):
        assert run([*map(str, words)]) != 0
        assert "dreamlake-lakeshore" in capsys.readouterr().err
    assert [file.read_bytes() for file in files] == before


@pytest.mark.slow
@pytest.mark.parametrize("namespace", ["public", "lakeshore"])
def test_postgres_works_beside_another_programs_objects(namespace, path, tmp_path, capsys):
    """The tables of a role named ``lakeshore`` go to the schema of that name by default."""
    dsn = postgres_server.shared().fresh()
    import psycopg

    from lakeshore.planes.postgres import PostgresDispatch
    from lakeshore.planes.postgres.admin import read_server_report

    names = ["visitors", '"it\'s 100% {odd}"', "frames", "frame_of_theirs"]
    if namespace == "public":
        names += ["invocation", "migration", "moving", "schema_version"]
    with psycopg.connect(dsn, autocommit=True) as raw:
        raw.execute(f"CREATE SCHEMA IF NOT EXISTS {namespace}")
        for name in names:
            raw.execute(f"CREATE TABLE {namespace}.{name} WITH (autovacuum_enabled = off) AS SELECT 7 AS n")
        ok("db", "migrate", "--store", dsn)
        raw.execute(f"CREATE VIEW {namespace}.report AS SELECT id FROM lakeshore.invocation")
        ok("migrate", path, dsn)
        ok("db", "status", "--store", dsn)
        assert faults(dsn, capsys) == [
            "durability",
            "queue",
        ]  # the server has no fsync, and the queue no worker
        catalog = "SELECT relname FROM pg_class WHERE relnamespace = 'lakeshore'::regnamespace"
        tables = raw.execute(f"{catalog} AND relkind IN ('r', 'p') AND NOT relispartition").fetchall()
        theirs = {"visitors", "it's 100% {odd}", "frames", "frame_of_theirs"}
        with PostgresDispatch(dsn) as plane:
            examined = {table.name for table in read_server_report(plane).of("tables")}
        assert examined == {name for (name,) in tables} - theirs
        ok("prune", "--plane", dsn, "--older-than", "0s", "--yes")
        ok("migrate", dsn, tmp_path / "back.sqlite")
        assert {raw.execute(f"SELECT n FROM {namespace}.{name}").fetchone() for name in names} == {(7,)}
    with Dispatch(tmp_path / "back.sqlite") as plane:
        assert plane.count("gpu") == 1
