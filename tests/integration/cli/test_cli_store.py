"""The commands backup, doctor, demo and conformance, and shell completion."""

from __future__ import annotations

import json
import os
import re
import stat
import subprocess
import sys
import time
from pathlib import Path

import apsw
import pytest
from support.on_terminal import on_terminal

from lakeshore import Dispatch, conformance
from lakeshore.cli.app import run
from lakeshore.planes.default import set_default_plane


@pytest.fixture
def plane(home):
    plane = Dispatch(home / "dispatch.sqlite")
    set_default_plane(plane)
    yield plane
    set_default_plane(None)
    plane.close()


@pytest.fixture
def cli(plane, capsys):
    """Run a command line; returns its code, stdout and stderr."""

    def call(*argv):
        code = run([str(word) for word in argv])
        return code, *capsys.readouterr()

    return call


# -- backup


@pytest.mark.quick
def test_backup(cli, plane, tmp_path):
    plane.submit("gpu", b"x", id="j")
    code, out, _ = cli("backup", tmp_path / "b.sqlite")
    assert code == 0
    assert "verified" in out
    assert stat.S_IMODE((tmp_path / "b.sqlite").stat().st_mode) == 0o600
    answer = json.loads(cli("backup", tmp_path / "c.sqlite", "--json")[1])
    assert answer == {
        "file": str(tmp_path / "c.sqlite"),
        "bytes": (tmp_path / "c.sqlite").stat().st_size,
        "verified": True,
    }
    assert json.loads(cli("queues", "--plane", tmp_path / "b.sqlite", "--json")[1]) == {"gpu": {"queued": 1}}


def test_backup_rejects_an_existing_target_and_a_url(cli, tmp_path, absent_url):
    (tmp_path / "b.sqlite").write_text("mine")
    code, out, err = cli("backup", tmp_path / "b.sqlite")
    assert (code, out) == (2, "")
    assert "exists" in err
    assert err.count("\n") == 1
    assert cli("backup", tmp_path / "none" / "b.sqlite")[0] == 2
    code, _, err = cli("backup", tmp_path / "c.sqlite", "--url", absent_url)
    assert code == 2
    assert "--plane" in err
    assert "pg_dump --schema=lakeshore" in err
    assert not (tmp_path / "c.sqlite").exists()


def test_backup_of_postgres_suggests_pg_dump(cli, tmp_path, monkeypatch, absent_port):
    dsn = f"postgresql://me:hush@127.0.0.1:{absent_port}/db"
    (tmp_path / "store").write_text(dsn)
    options = [("--plane", dsn), ("--store", dsn), ("--store-file", tmp_path / "store"), ("--url", dsn), ()]
    for option in options:
        if not option:
            monkeypatch.setenv("LAKESHORE_URL", dsn)
        code, out, err = cli("backup", tmp_path / "c.sqlite", *option)
        assert (code, out) == (2, ""), err
        assert "pg_dump" in err
        assert "hush" not in err
    assert not (tmp_path / "c.sqlite").exists()


# -- which plane


def test_every_command_takes_a_store_by_name_and_by_file(cli, tmp_path):
    path = tmp_path / "jobs.sqlite"
    with Dispatch(path) as other:
        other.submit("gpu", b"x", id="other")
    (tmp_path / "store").write_text(f"{path}\n")
    options = [("--plane", path), ("--store", path), ("--store", f"sqlite:///{path}")]
    for option in [*options, ("--store-file", tmp_path / "store")]:
        assert [row["id"] for row in json.loads(cli("ls", *option, "--json")[1])] == ["other"]
        assert json.loads(cli("prune", "--dry-run", *option, "--json")[1])
        assert str(path) in cli("doctor", *option)[1]
        assert cli("show", "other", *option)[0] == 0
    code, out, err = cli("ls", "--plane", path, "--store-file", tmp_path / "store")
    assert (code, out) == (2, "")
    assert "--store-file" in err
    code, out, err = cli("ls", "--store-file", tmp_path / "none")
    assert code == 2
    assert str(tmp_path / "none") in err


def test_a_terminal_sees_progress_on_stderr(plane, home, tmp_path):
    plane.submit("gpu", b"x", id="j")
    shown, code = on_terminal("backup", tmp_path / "b.sqlite", stdout=subprocess.DEVNULL)
    assert code == 0
    assert "copying" in shown
    claimed = plane.claim("gpu", "w")
    from lakeshore import wire

    report = wire.value_frames({"done": 3.0, "total": 9.0, "note": "epoch 3"})
    plane.journal_extend("j.progress", report, worker_id="w", fence=claimed.fence)

    def finish_the_job(shown):
        if "epoch 3" in shown and plane.get("j")["state"] == "running":
            plane.ack("j", "w", result=wire.pack(1), fence=claimed.fence)

    shown, code = on_terminal(
        "result", "j", "--timeout", "60", stdout=subprocess.DEVNULL, on_output=finish_the_job
    )
    assert code == 0
    assert "epoch 3" in shown


# -- doctor


def test_doctor_reports_faults(cli, plane):
    code, out, _ = cli("doctor")
    assert code == 0
    assert "no faults" in out
    plane.submit("a b", b"x", id="j")
    code, out, _ = cli("doctor")
    assert code == 1
    assert "FAULT" in out
    assert "lakeshore worker start --queue 'a b'" in out
    rows = {row["check"]: row for row in json.loads(cli("doctor", "--json")[1])}
    assert rows["queue a b"]["state"] == "fault"
    assert rows["sqlite"]["state"] == "ok"


def test_doctor_continues_after_an_invalid_queue_name(cli, plane, home):
    plane.submit("gpu", b"x", id="a")
    plane.submit("z", b"x", id="b")
    raw = apsw.Connection(str(home / "dispatch.sqlite"))
    raw.execute("UPDATE invocation SET queue = char(27) || '[31m' WHERE id = 'a'")
    raw.close()
    code, out, err = cli("doctor")
    assert code == 1
    assert "control character" in out
    assert "queue z" in out
    assert "\x1b" not in out + err
    assert "clock" in out


def test_doctor_reports_a_plane_that_cannot_be_opened(home, capsys):
    (home / "dispatch.sqlite").write_bytes(b"no database" * 100)
    assert run(["doctor", "--plane", str(home)]) == 1
    out, err = capsys.readouterr()
    assert "FAULT" in out
    assert re.search("not a lakeshore (database|store)", out)
    assert err == ""


def test_doctor_finds_no_fault_on_a_new_machine(home, capsys):
    assert run(["doctor"]) == 0
    out, err = capsys.readouterr()
    assert str(home / "dispatch.sqlite") in out
    assert "FAULT" not in out
    assert err == ""
    assert not list(home.iterdir())
    assert run(["doctor", "--json"]) == 0
    assert {row["check"]: row["state"] for row in json.loads(capsys.readouterr().out)}["plane"] == "note"
    assert run(["doctor", "--plane", str(home)]) == 2  # an explicitly selected store must exist


def test_doctor_reports_an_invalid_environment_variable(home, capsys, monkeypatch):
    monkeypatch.setenv("LAKESHORE_KEEP", "soon")
    assert run(["doctor"]) == 1
    assert re.search("LAKESHORE_KEEP.*'soon'", capsys.readouterr().out)


# -- demo


def test_demo_needs_nothing_and_leaves_nothing(cli, plane, tmp_path, monkeypatch, absent_url):
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(temporary))
    monkeypatch.setenv("LAKESHORE_URL", absent_url)
    code, out, err = cli("demo")
    assert (code, err) == (0, "")
    assert out.count("\nframe ") == 5
    assert "result     {'loss': 0.03125}" in out
    assert not list(temporary.iterdir())
    assert plane.queues() == {}
    answer = json.loads(cli("demo", "--json")[1])
    assert answer["result"] == {"loss": 0.03125}
    assert [frame["step"] for frame in answer["frames"]] == [1, 2, 3, 4, 5]


def test_a_failed_demo_shows_the_workers_output(cli, monkeypatch, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(
        "import os, sys\n"
        "if 'lakeshore.daemon' in sys.orig_argv:\n    os.write(2, b'no such luck\\n')\n    os._exit(9)\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr("lakeshore.cli.app._TIMEOUT", 0.05)

    class Finished(subprocess.Popen):
        def __init__(self, *args, **kwargs):
            super().__init__(*args, **kwargs)
            self.wait(60)

    monkeypatch.setattr(subprocess, "Popen", Finished)
    code, _, err = cli("demo")
    assert code == 1
    assert "no such luck" in err


# -- conformance

SOME = ("a_submitted_job_is_queued", "fifo_is_highest_then_oldest", "frames_come_back_in_order")
ONLY = [word for rule in SOME for word in ("--only", rule)]


def test_conformance_of_a_plane_of_its_own(cli, plane):
    code, out, _ = cli("conformance", *ONLY)
    assert code == 0
    assert "3 of 3" in out
    assert conformance.rules()[SOME[0]].__doc__[:20] in out
    assert plane.queues() == {}
    rows = json.loads(cli("conformance", *ONLY, "--json")[1])
    assert [(row["rule"], row["ok"]) for row in rows] == [(rule, True) for rule in SOME]


def test_conformance_of_a_store_leaves_it_as_it_was(cli, plane, home):
    assert cli("conformance", *ONLY, "--plane", home)[0] == 0
    tables = dict.fromkeys(("invocation", "journal", "frame"))
    for name in tables:
        # the last fences of deleted jobs are kept for a week, in journals without frames
        rest = " WHERE id NOT LIKE '%' || char(1)" if name == "journal" else ""
        query = f"SELECT count(*) FROM {name}{rest}"
        tables[name] = plane._read(lambda tx, query=query: tx.execute(query).fetchall())
    assert tables == dict.fromkeys(tables, [(0,)])


def test_a_broken_rule_is_1_and_an_unknown_one_2(cli, monkeypatch):
    code, out, err = cli("conformance", "--only", "no_such_rule")
    assert (code, out) == (2, "")
    assert "no_such_rule" in err
    monkeypatch.setattr(Dispatch, "count", lambda self, queue, state="queued": 7)
    code, out, _ = cli("conformance", "--only", "counts_are_the_rows")
    assert code == 1
    assert "FAILED" in out
    assert "0 of 1" in out


# -- completion

BASH = """
eval "$(_LAKESHORE_COMPLETE=source_bash lakeshore)"
complete -p lakeshore
tab() {
    COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1)); COMPREPLY=()
    _lakeshore_completion lakeshore; echo "${COMPREPLY[@]}"
}
tab lakeshore do
tab lakeshore worker st
tab lakeshore ls --sta
tab lakeshore ls --state ca
tab lakeshore ls g
tab lakeshore show 01A
LAKESHORE_HOME=none tab lakeshore show 01A
"""


def test_bash_completes_commands_flags_states_queues_and_ids(plane, tmp_path):
    plane.submit("gpu", b"x", id="01ABC")
    plane.submit("cpu", b"x", id="01XYZ")
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    script = subprocess.run(
        ["bash", "--norc", "-c", BASH],
        capture_output=True,
        text=True,
        timeout=240,
        cwd=tmp_path,
        env={**os.environ, "PATH": path},
    )
    first, *offered = script.stdout.splitlines()
    assert first.startswith("complete "), script.stderr
    assert offered == ["doctor", "start status stop", "--state", "cancelled", "gpu", "01ABC", ""]
    assert not (tmp_path / "none").exists()


def test_errors_are_json_where_json_is_asked_for(cli, plane):
    code, out, err = cli("show", "nope", "--json")
    assert (code, out) == (2, "")
    assert json.loads(err)["error"]["code"] == "unknown_invocation"
    plane.submit("gpu", b"x", id="j")
    plane.cancel("j")
    code, out, err = cli("result", "j", "--json")
    assert (code, out) == (1, "")
    assert json.loads(err)["error"]["code"] == "invocation_cancelled"


def test_prune_deletes_in_batches_until_done(cli, plane, monkeypatch):
    monkeypatch.setattr("lakeshore.operations.space._PRUNE_LIMIT", 2)
    for n in range(5):
        plane.submit("gpu", b"x", id=f"j{n}")
        plane.cancel(f"j{n}")
    time.sleep(0.001)
    assert json.loads(cli("prune", "--older-than", "0", "--json")[1]) == {"deleted": 5}
