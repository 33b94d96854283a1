"""Command-line conventions: exit codes, Ctrl-C, narrow terminals, colours and lossless JSON."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import threading
from dataclasses import dataclass

import pytest
from support.on_terminal import on_terminal

from lakeshore import Dispatch, HttpDispatch, PlaneUnavailable, SyncQueue, run_worker, thunk
from lakeshore.cli import jobs, options
from lakeshore.cli.app import run
from lakeshore.cli.output import to_json
from lakeshore.planes import workers
from lakeshore.wire import value_frames

COMMANDS = [
    ["ls"], ["show", "x"], ["result", "x"], ["stream", "x"], ["logs", "x"], ["cancel", "x"], ["requeue", "x"],
    ["prune", "--older-than", "1d"], ["prune", "--older-than", "1d", "--dry-run"], ["queues"], ["workers"],
    ["worker", "status"], ["worker", "stop"],
]  # fmt: skip


@pytest.fixture
def store(home):
    plane = Dispatch(str(home / "dispatch.sqlite"))
    yield plane
    plane.close()


def by_name(words):
    return " ".join(words)


@pytest.mark.parametrize("words", COMMANDS, ids=by_name)
def test_a_plane_that_does_not_answer_is_one_line_and_3(home, capsys, monkeypatch, words, absent_url):
    monkeypatch.setattr(options, "FIRST_TIMEOUT", 0.05)
    monkeypatch.setattr(jobs, "_OUTAGE_SECONDS", 0.05)
    assert run([*words, "--plane", absent_url]) == 3
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert absent_url in err
    assert run([*words, "--plane", absent_url, "--json"]) == 3
    assert json.loads(capsys.readouterr().err)["error"]["code"] == "plane_unavailable"


@pytest.mark.parametrize("words", COMMANDS, ids=by_name)
def test_the_first_request_has_the_documented_timeout(home, monkeypatch, words, absent_url):
    tried = []

    def get(plane, id):
        tried.append(plane.timeout)
        raise PlaneUnavailable("away")

    monkeypatch.setattr(HttpDispatch, "get", get)
    waits = words[0] in ("result", "stream", "logs")
    assert run([*words, "--plane", absent_url]) == 3
    if waits:
        for timeout in ("40", "1", "1h"):
            assert run([*words, "--plane", absent_url, "--timeout", timeout]) == 3
    assert tried == ([300, 40, 30, 300] if waits else [30])


def test_a_terminal_shows_that_a_command_still_tries(home, capsys, monkeypatch, absent_url):
    shown, write = threading.Event(), sys.stderr.write

    def get(plane, id):
        assert shown.wait(60)
        raise PlaneUnavailable(absent_url)

    monkeypatch.setattr(HttpDispatch, "get", get)
    monkeypatch.setattr(options, "NOTICE_SECONDS", 0.0)
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    monkeypatch.setattr("sys.stderr.write", lambda text: (write(text), "\n" in text and shown.set())[0])
    assert run(["ls", "--plane", absent_url]) == 3
    notice, error = capsys.readouterr().err.splitlines()
    assert "30 s" in notice
    assert absent_url in error


@pytest.mark.parametrize("words", [*COMMANDS, ["backup", "copy.sqlite"], ["conformance"]], ids=by_name)
def test_another_kind_of_file_is_one_line_and_3(home, tmp_path, capsys, monkeypatch, words):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "notes.txt").write_text("no database at all")
    assert run([*words, "--plane", "notes.txt"]) == 3
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert "notes.txt" in err
    assert not (tmp_path / "copy.sqlite").exists()


@pytest.mark.parametrize(
    "words", [*COMMANDS, ["backup", "copy.sqlite"], ["conformance"], ["doctor"], ["demo"]], ids=by_name
)
def test_a_bad_flag_is_one_line_and_2(home, capsys, words):
    assert run([*words, "--no-such-flag"]) == 2
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)


@pytest.mark.parametrize("words", [*COMMANDS, ["doctor"], ["backup", "copy.sqlite"]], ids=by_name)
def test_two_planes_at_once_are_refused(home, capsys, words, absent_url):
    assert run([*words, "--plane", "x.sqlite", "--url", absent_url]) == 2
    assert re.search("--plane.*--url", capsys.readouterr().err)


def test_a_misspelled_command_gets_a_suggestion(home, capsys):
    for words, meant in ((["lss"], "ls"), (["cancle", "x"], "cancel"), (["worker", "stat"], "start")):
        assert run(words) == 2
        assert meant in capsys.readouterr().err


def test_ctrl_c_ends_the_wait_with_130_and_not_the_job(home, store):
    job = SyncQueue("gpu", dispatch=store).submit(thunk(max, 1, 2))
    for words in (["result", job], ["stream", job], ["logs", job]):
        waiting = subprocess.Popen(
            [sys.executable, "-c", _SAY_WHEN_WAITING, *words],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        assert waiting.stdout.readline() == "waiting\n"
        waiting.send_signal(signal.SIGINT)
        out, err = waiting.communicate(timeout=60)
        assert (waiting.returncode, out, err.count("\n")) == (130, "", 1), (words, err)
        assert "interrupted" in err
    assert store.get(job)["state"] == "queued"


_SAY_WHEN_WAITING = """
import sys
from lakeshore.planes.sqlite import Dispatch
for verb in ("result", "journal_read"):
    def wrapped(self, *args, _real=getattr(Dispatch, verb), **options):
        print("waiting", flush=True)
        return _real(self, *args, **options)
    setattr(Dispatch, verb, wrapped)
from lakeshore.cli import main
main()
"""


def shown(*words, **options):
    """Return the output of a successful command on a terminal."""
    text, code = on_terminal(*words, **options)
    assert code == 0, text
    return text


def test_a_narrow_terminal_gets_whole_columns_and_fewer(home, store):
    q = SyncQueue("a-queue-of-some-length", dispatch=store)
    job = q.submit(thunk(int, "none"))
    run_worker(q, once=True, retries=0)
    wide = shown("ls", columns=140, NO_COLOR="1")
    assert "ValueError" in wide
    assert "attempt" in wide
    for columns in (80, 60, 45, 30):
        text = shown("ls", columns=columns, NO_COLOR="1")
        lines = re.sub(r"\x1b\[[0-9]m", "", text).splitlines()
        assert [line for line in lines if len(line) > columns] == []
        assert job in lines[1]
        assert columns < 45 or "failed" in lines[1]
    assert shown("ls", columns=12, NO_COLOR="1").replace("\r\n", "").count(job[:10]) == 1


_COLOUR = r"\x1b\[[0-9;]*3[0-7]m"


def colourful():
    print("\x1b[31mred\x1b[0m")


def test_no_color_is_respected(home, store):
    q = SyncQueue("gpu", dispatch=store)
    job = q.submit(thunk(colourful))
    run_worker(q, once=True)
    for words in (["ls"], ["logs", job]):
        assert re.search(_COLOUR, shown(*words, columns=120))
        assert not re.search(_COLOUR, shown(*words, columns=120, NO_COLOR="1"))
    assert "\x1b[31m" not in shown("logs", job, columns=120, TERM="dumb")


def test_prune_has_a_dry_run(home, store, capsys):
    q = SyncQueue("gpu", dispatch=store)
    for n in range(3):
        q.submit(thunk(int, "7" if n else "none"))
        run_worker(q, once=True, retries=0)
    q.submit(thunk(int, "7"))
    words = ["prune", "--older-than", "0", "--dry-run", "--plane", str(home)]
    assert run(words) == 0
    assert capsys.readouterr().out == "3 jobs would be deleted\n"
    assert run([*words, "--state", "failed", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"deleted": 0, "would_delete": 1}
    assert run(["prune", "--older-than", "1d", "--dry-run", "--plane", str(home)]) == 0
    assert capsys.readouterr().out == "0 jobs would be deleted\n"
    assert run(["prune", "--dry-run", "--plane", str(home)]) == 0
    assert re.fullmatch("0 jobs would be deleted.*30d.*\n", capsys.readouterr().out)
    assert len(store.invocations()) == 4


@pytest.mark.parametrize("age", ["30", "0.5", " 3600 "])
def test_prune_refuses_an_age_without_a_unit(home, store, capsys, age):
    q = SyncQueue("gpu", dispatch=store)
    q.submit(thunk(int, "7"))
    run_worker(q, once=True)
    for more in ([], ["--dry-run"], ["--json"]):
        assert run(["prune", "--older-than", age, "--plane", str(home), *more]) == 2
        assert f"{age.strip()}d" in capsys.readouterr().err
    assert run(["prune", "--plane", str(home)]) == 2
    assert "--older-than 30d" in capsys.readouterr().err
    assert len(store.invocations()) == 1


def test_a_value_without_a_json_form_is_printed_with_a_warning(store, capsys):
    class Forest:
        def __repr__(self):
            return "Forest(trees=3)"

    q = SyncQueue("gpu", dispatch=store)
    job = q.submit(thunk(lambda: [Forest(), Forest()]))
    run_worker(q, once=True)
    assert run(["result", job, "--json"]) == 0
    out, err = capsys.readouterr()
    assert json.loads(out) == ["Forest(trees=3)"] * 2
    assert "JSON" in err and "Forest" in err and err.count("\n") == 1


def test_json_output_is_lossless():
    import datetime as dt

    import numpy as np
    import pandas as pd
    import pydantic

    class Model(pydantic.BaseModel):
        name: str

    @dataclass
    class Point:
        x: int
        y: tuple[float, ...]

    cases = {
        "pairs where two keys look alike": ({1: "a", "1": "b"}, [[1, "a"], ["1", "b"]]),
        "set": ({3, 1}, [1, 3]),
        "time": (dt.datetime(2026, 1, 2, 3, 4, tzinfo=dt.UTC), "2026-01-02T03:04:00+00:00"),
        "times": (np.array(["2026-01-02"], "M8[D]"), ["2026-01-02"]),
        "array": (np.arange(4).reshape(2, 2), [[0, 1], [2, 3]]),
        "scalar": (np.float32(0.5), 0.5),
        "table": (pd.DataFrame({"a": [1, 2]}), [{"a": 1}, {"a": 2}]),
        "table with labels": (
            pd.DataFrame({"a": [1]}, index=pd.Index(["x"], name="who")),
            [{"who": "x", "a": 1}],
        ),
        "series": (pd.Series([1, 2]), [1, 2]),
        "series with labels": (pd.Series(["x", "x", "y"]).value_counts(), {"x": 2, "y": 1}),
        "series of days": (
            pd.Series([1], index=pd.to_datetime(["2026-01-02"])),
            {"2026-01-02T00:00:00": 1},
        ),
        "series with a label twice": (pd.Series([1, 2], index=["x", "x"]), [["x", 1], ["x", 2]]),
        "dataclass": (Point(1, (2.0,)), {"x": 1, "y": [2.0]}),
        "model": (Model(name="a"), {"name": "a"}),
        "bytes": (b"\x00", {"base64": "AA=="}),
        "not a number": ([float("nan"), -0.0], ["nan", -0.0]),
        "big": (2**80, 2**80),
        "tuple": ((1, (2,)), [1, [2]]),
    }
    for name, (value, expected) in cases.items():
        assert json.loads(to_json(value)) == expected, name
    endless = []
    endless.append(endless)
    with pytest.raises(ValueError, match="contains itself"):
        to_json(endless)


def test_workers_are_started_on_a_named_plane(tmp_path, monkeypatch, absent_url):
    from typer import BadParameter

    from lakeshore.cli.worker import _daemon_arguments

    monkeypatch.setenv("LAKESHORE_HOME", "/nowhere")
    monkeypatch.setenv("LAKESHORE_URL", absent_url)
    assert _daemon_arguments(["gpu", "--plane", absent_url]) == ["gpu", "--url", absent_url]
    for text in (str(tmp_path), f"{tmp_path}/dispatch.sqlite", f"sqlite:///{tmp_path}/dispatch.sqlite"):
        monkeypatch.setenv("LAKESHORE_HOME", "/nowhere")
        assert _daemon_arguments(["gpu", f"--plane={text}"]) == ["gpu"]
        assert os.environ["LAKESHORE_HOME"] == str(tmp_path)
        assert "LAKESHORE_URL" not in os.environ
    for bad in (["--plane", f"{tmp_path}/x.sqlite"], ["--plane"], ["--plane", ".", "--url", absent_url]):
        with pytest.raises(BadParameter, match="--plane"):
            _daemon_arguments(["gpu", *bad])


def test_a_timeout_reports_that_there_is_no_worker(home, store, capsys):
    inv = SyncQueue("gpu", dispatch=store).submit(thunk(int, "7"))
    for verb in ("result", "stream", "logs"):
        assert run([verb, inv, "--timeout", "0.02", "--plane", str(home)]) == 1
        err = capsys.readouterr().err
        assert "no worker" in err
        assert "lakeshore worker start --queue gpu" in err
        assert "journal_read" not in err


def test_a_stream_timeout_suggests_a_shell_command(home, store, capsys):
    inv = SyncQueue("gpu", dispatch=store).submit(thunk(int, "7"))
    claimed = store.claim("gpu", "w")
    store.journal_append(inv, None, value_frames(1)[0], worker_id="w", fence=claimed.fence)
    for verb, did, more in (("stream", "yielded", " --since 0"), ("logs", "printed", "")):
        assert run([verb, inv, "--timeout", "0.02", "--plane", str(home)]) == 1
        err = capsys.readouterr().err
        assert inv[-8:] in err and did in err and "0.02 s" in err
        assert f"lakeshore {verb} {inv[-8:]}{more}" in err
        assert not re.search("journal_read|since=", err)


def test_workers_that_are_gone_are_counted_and_listed_with_all(home, store, capsys, monkeypatch):
    def words(*more):
        assert run(["workers", "--plane", str(home), *more]) == 0
        return " ".join(capsys.readouterr().out.split())

    q = SyncQueue("gpu", dispatch=store)
    q.submit(1)
    killed = subprocess.Popen(
        [
            sys.executable,
            "-c",
            "import sys; from lakeshore import Dispatch as D; D(sys.argv[1]).claim('gpu', 'w')",
        ]
        + [str(home / "dispatch.sqlite")]
    )
    assert killed.wait() == 0
    shown = words()
    assert shown.startswith("no worker") and "lakeshore worker start" in shown
    assert re.search(r"\b1 .* gone.* 1 running job.*--all", shown)
    assert run_worker(q, once=True) == 0  # registers this process as a worker
    assert f"{os.getpid()}" in words()
    assert words("--all").split().count("gone") == words("--all").split().count("here") == 1
    rows = json.loads(words("--json"))
    assert [(row["gone"], row["running"]) for row in rows] == [(False, 0), (True, 1)]
    monkeypatch.setattr(workers, "SILENT_SECONDS", 0.0)
    assert re.search(r"\b2 .* gone", words())


def test_a_lease_is_shown_as_a_time(home, store, capsys):
    inv = SyncQueue("gpu", dispatch=store).submit(1)
    store.claim("gpu", "w", lease=7200)
    assert run(["show", inv, "--plane", str(home)]) == 0
    assert re.search(
        r"lease_expires_at  \d{4}-\d\d-\d\d \d\d:\d\d:\d\d \(in 2 h\)\n", capsys.readouterr().out
    )
