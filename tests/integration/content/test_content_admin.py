"""Large data in `backup`, `migrate`, `doctor` and `prune`, with real jobs."""

from __future__ import annotations

import itertools
import json
import re
import shutil
import tracemalloc

import numpy as np
import pytest
from support import postgres_server
from support.long_form import LONG

from lakeshore import Dispatch, DispatchError, PlaneUnavailable, SyncQueue, run_worker, thunk
from lakeshore.cli.app import run
from lakeshore.planes.content.store import Use, folder_name
from lakeshore.planes.schedules import Schedule
from lakeshore.planes.sqlite import admin
from lakeshore.planes.sqlite.transfer import SqliteEndpoint
from lakeshore.planes.store import content_health
from lakeshore.wire.envelope import content_in

DATA = np.arange(1_200_000, dtype="float64")  # three pieces


def opened(where, ns="default"):
    if "://" not in str(where):
        return Dispatch(where, ns=ns)
    from lakeshore.planes.postgres import PostgresDispatch

    return PostgresDispatch(where, ns=ns)


def submit(where, data=DATA, ns="default"):
    """Submit a job that negates an array; return its id and the name of its content."""
    with opened(where, ns) as plane:
        id = str(SyncQueue("q", dispatch=plane).submit(thunk(lambda x: -x, data)))
        (name,) = content_in(plane.envelope(id))
    return id, name


def result(where, id, ns="default"):
    with opened(where, ns) as plane:
        queue = SyncQueue("q", dispatch=plane)
        while plane.count("q"):
            run_worker(queue, once=True, allow_pickled=True)
        return queue.result(id, timeout=0)


def file_of(path, name):
    return path.with_name(f"{path.name}-content") / folder_name("default") / name


def damage(where, name, how):
    if "://" in str(where):
        import psycopg

        change = {
            "missing": "DELETE FROM lakeshore.content_piece WHERE name = %s",
            "damaged": "UPDATE lakeshore.content_piece SET body = set_byte(body, 9, 77) WHERE name = %s",
        }
        with psycopg.connect(where) as raw:
            raw.execute(change[how], (name,))
    elif how == "missing":
        file_of(where, name).unlink()
    else:
        with file_of(where, name).open("r+b") as file:
            file.write(b"other bytes")


@pytest.fixture
def store(tmp_path, home):
    """Return a new store of a kind."""

    def make(kind, name="a"):
        if kind == "sqlite":
            return tmp_path / f"{name}.sqlite"
        pytest.importorskip("psycopg")
        return postgres_server.shared().fresh()

    return make


@pytest.fixture
def path(store):
    return store("sqlite")


@pytest.fixture
def cli(capsys):
    def call(*argv):
        capsys.readouterr()
        code = run([*map(str, argv), "--json"])
        out, err = capsys.readouterr()
        assert out, err
        return code, json.loads(out), err

    return call


def findings(cli, where):
    return {row["check"]: row for row in cli("doctor", "--plane", where)[1]}


def prune_job(where, id):
    with opened(where) as plane:
        plane.cancel(id)
        assert plane.prune(older_than=0) == 1


# -- backup


@pytest.mark.quick
def test_a_backup_is_one_file_with_the_arguments_and_results_of_all_namespaces(path, tmp_path, cli):
    ended, _ = submit(path, DATA + 1)
    result(path, ended)
    (queued, _), (other, _) = submit(path), submit(path, DATA + 2, ns="other")
    (tmp_path / "out").mkdir()
    code, answer, _ = cli("backup", tmp_path / "out" / "b.sqlite", "--plane", path)
    assert (code, answer.get("lost")) == (0, None)
    (made,) = (tmp_path / "out").iterdir()
    cli("backup", tmp_path / "of-backup.sqlite", "--plane", made)
    restored = (tmp_path / "of-backup.sqlite").rename(tmp_path / "restored.sqlite")
    assert findings(cli, restored)["content"]["found"].startswith("all 36.6 MiB")
    assert np.array_equal(result(restored, ended), -DATA - 1)
    assert np.array_equal(result(restored, queued), -DATA)
    assert np.array_equal(result(restored, other, ns="other"), -DATA - 2)


@pytest.mark.parametrize("how", ["sound", "missing", "damaged"])
def test_a_backup_is_restored_over_a_folder_of_content(path, tmp_path, cli, how):
    id, name = submit(path)
    cli("backup", tmp_path / "b.sqlite", "--plane", path)
    _, later = submit(path, DATA + 1)
    if how != "sound":
        damage(path, name, how)
    shutil.copyfile(tmp_path / "b.sqlite", path)
    assert np.array_equal(result(path, id), -DATA)
    cli("prune", "--older-than", "0s", "--plane", path)
    assert file_of(path, later).exists()
    left = "9.2 MiB" if how == "missing" else "18.3 MiB"  # the replaced database needs both files
    assert left in findings(cli, path)["unknown files"]["found"]


@pytest.mark.parametrize("most_open", [0, 100])
def test_a_prune_during_a_backup_takes_nothing_from_it(path, tmp_path, monkeypatch, most_open):
    monkeypatch.setattr(admin, "_MOST_OPEN", most_open)
    (pruned, name), (kept, _) = submit(path, DATA + 1), submit(path)

    def progress(done, total):
        if file_of(path, name).exists():
            prune_job(path, pruned)

    with Dispatch(path) as plane:
        assert admin.back_up(plane, tmp_path / "b.sqlite", progress=progress).lost == []
    assert np.array_equal(result(tmp_path / "b.sqlite", kept), -DATA)
    if most_open:
        assert np.array_equal(result(tmp_path / "b.sqlite", pruned), -DATA - 1)
    else:  # it took a later snapshot
        with Dispatch(tmp_path / "b.sqlite") as copy:
            assert copy.get(pruned) is None


def test_a_backup_that_always_loses_content_is_not_made(path, tmp_path, monkeypatch):
    monkeypatch.setattr(admin, "_MOST_OPEN", 0)
    monkeypatch.setattr(admin, "_SNAPSHOTS", 2)
    jobs = [submit(path, DATA + n)[0] for n in range(2)]
    (tmp_path / "out").mkdir()
    add_to = admin.BackupContent.add_to

    def after_prune(*args):
        prune_job(path, jobs.pop(0))
        return add_to(*args)

    monkeypatch.setattr(admin.BackupContent, "add_to", after_prune)
    with Dispatch(path) as plane, pytest.raises(PlaneUnavailable, match="2 attempts"):
        admin.back_up(plane, tmp_path / "out" / "b.sqlite")
    assert not list((tmp_path / "out").iterdir())


@pytest.mark.variants("missing-backup-sqlite", "damaged-migrate-sqlite")
@pytest.mark.parametrize(
    ("command", "kind"), [("backup", "sqlite"), ("migrate", "sqlite"), ("migrate", "postgres")]
)
@pytest.mark.parametrize("how", ["missing", "damaged"])
def test_a_copy_that_would_lack_content_must_be_asked_for(store, tmp_path, cli, capsys, command, kind, how):
    source, copy = store(kind), tmp_path / "b.sqlite"
    (broken, name), (kept, _) = submit(source, DATA + 1), submit(source)
    damage(source, name, how)
    words = [command, *map(str, (copy, "--plane", source) if command == "backup" else (source, copy))]
    assert run(words) != 0
    assert broken in capsys.readouterr().err
    assert not list(tmp_path.glob("*b.sqlite*"))
    with opened(source) as plane:
        assert name in plane.content_store.hold(Use("upload", "repair"), [name])
    code, answer, err = cli(*words, "--allow-missing")
    assert code == 0
    assert [broken in each for each in answer["lost"]] == [True]
    assert "WARNING" in err
    assert findings(cli, copy)["content"]["state"] == "fault"
    assert (
        cli("backup", tmp_path / "c.sqlite", "--plane", copy, "--allow-missing")[1]["lost"] == answer["lost"]
    )
    submit(copy, DATA + 1)
    assert np.array_equal(result(copy, broken), -DATA - 1)
    assert np.array_equal(result(copy, kept), -DATA)


@pytest.mark.variants("backup")
@pytest.mark.parametrize("command", ["backup", "migrate"])
def test_a_copy_needs_less_memory_than_its_content(path, tmp_path, cli, command):
    data = np.arange(8_000_000, dtype="float64")
    submit(path, data)
    copy = tmp_path / "b.sqlite"
    tracemalloc.start()
    try:
        assert cli(command, *((copy, "--plane", path) if command == "backup" else (path, copy)))[0] == 0
        assert tracemalloc.get_traced_memory()[1] < data.nbytes / 2
    finally:
        tracemalloc.stop()


# -- migrate

KINDS = ["sqlite", "postgres"]
MOVES = list(itertools.product(KINDS, KINDS)) if LONG else [KINDS, KINDS[::-1]]


@pytest.mark.parametrize(("source_kind", "target_kind"), MOVES)
def test_content_moves_there_and_back(store, cli, source_kind, target_kind):
    source, target = store(source_kind), store(target_kind, "b")
    id, name = submit(source)
    with opened(source) as plane:
        assert cli("migrate", source, target, "--dry-run")[1]["rows"]["content_piece"] == 3
        code, answer, _ = cli("migrate", source, target)
        with pytest.raises(DispatchError, match="moved"):
            plane.content_store.hold(Use("upload", "someone"), [name])
    assert code == 0
    assert {row["table"]: row["rows"] for row in answer["verified"]}["content_piece"] == 3
    assert np.array_equal(result(target, id), -DATA)
    assert cli("migrate", target, source, "--running", "lapse")[0] == 0
    assert np.array_equal(result(source, id), -DATA)
    assert findings(cli, source)["content"]["state"] == "ok"


@pytest.mark.variants("sqlite-postgres")
@pytest.mark.parametrize(("source_kind", "target_kind"), [KINDS, KINDS[::-1]])
def test_a_namespace_moves_with_its_own_content_only(store, cli, source_kind, target_kind):
    source, target = store(source_kind), store(target_kind, "b")
    submit(source, DATA + 1)
    id, _ = submit(source, ns="other")
    move = "migrate", source, target, "--namespace", "other", "--keep"
    assert {row["namespace"] for row in cli(*move)[1]["verified"]} == {"other"}
    assert cli(*move)[1]["copied"] == 0
    assert np.array_equal(result(target, id, ns="other"), -DATA)


def test_an_interrupted_move_continues_within_a_content(path, tmp_path, cli, monkeypatch):
    id, _ = submit(path)
    put = SqliteEndpoint.put

    def interrupted(self, table, deleted, added):
        put(self, table, deleted, added)
        if table.name == "content_piece":
            raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(SqliteEndpoint, "put", interrupted)
        assert run(["migrate", str(path), str(tmp_path / "b.sqlite")]) != 0
    assert cli("migrate", path, tmp_path / "b.sqlite")[1]["copied"] == 1
    assert np.array_equal(result(tmp_path / "b.sqlite", id), -DATA)


# -- doctor and prune


@pytest.mark.variants("sqlite-missing", "postgres-damaged")
@pytest.mark.parametrize("how", ["missing", "damaged"])
@pytest.mark.parametrize("kind", KINDS)
def test_doctor_names_the_jobs_of_lost_content_until_it_is_repaired(store, cli, kind, how):
    where = store(kind)
    (id, name), (sound, _) = submit(where), submit(where, DATA + 1)
    damage(where, name, how)
    for _ in range(2):
        found = findings(cli, where)["content"]
        assert found["state"] == "fault"
        assert id in found["found"]
        assert sound not in found["found"]
        assert "requeue" in found["fix"]
    submit(where)
    assert np.array_equal(result(where, id), -DATA)
    assert findings(cli, where)["content"]["state"] == "ok"


@pytest.mark.parametrize("kind", KINDS)
def test_doctor_names_the_schedule_of_lost_content(store, cli, kind):
    where = store(kind)
    id, name = submit(where)
    with opened(where) as plane:
        plane.set_schedule(Schedule(name="nightly", queue="q", cron="@daily", envelope=plane.envelope(id)))
    prune_job(where, id)
    damage(where, name, "damaged")
    found = findings(cli, where)["content"]
    assert found["state"] == "fault"
    assert "schedule 'nightly'" in found["found"]


def test_doctor_says_how_much_it_had_time_to_read(path, cli, monkeypatch):
    monkeypatch.setattr(content_health, "HASH_SECONDS", 0.0)
    _, name = submit(path)
    assert findings(cli, path)["content"]["found"].startswith("0 B of 9.2 MiB")
    damage(path, name, "missing")
    assert findings(cli, path)["content"]["state"] == "fault"


@pytest.mark.parametrize("kind", KINDS)
def test_doctor_says_what_takes_the_space_and_prune_what_it_freed(store, cli, kind):
    where = store(kind)
    (small, _), (large, _) = submit(where, DATA[:300_000]), submit(where)
    found = findings(cli, where)["content size"]["found"]
    assert re.match(r"11.4 MiB .* 2 .*9.2 MiB", found)
    assert found.index(large) < found.index(small)
    result(where, large)
    assert ("cache" in findings(cli, where)) == (kind == "postgres")
    answer = cli("prune", "--older-than", "0s", "--plane", where)[1]
    assert answer == {"deleted": 2, "freed_bytes": 2 * 8 * 1_500_000}
    assert "content size" not in findings(cli, where)
