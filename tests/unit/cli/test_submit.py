"""Calls and files from the shell: ``submit``, ``put`` and ``fetch``."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

import pytest

from lakeshore import Dispatch, SyncQueue, run_worker
from lakeshore.cli import submit
from lakeshore.cli.app import run
from lakeshore.planes.default import set_default_plane

MODULE = """
import enum
from pathlib import Path

from lakeshore import run

class Mode(enum.StrEnum):
    FAST = "fast"

def export(overwrite=True, month=1, mode: Mode = None, arg=Path("."), function="1.0"):
    return [overwrite, month, mode is Mode.FAST, arg, function]

def join(x, name="", rate=0.1):
    return [x, name, rate]

def copy(source):
    run.write("out/copy.txt").write_text(run.read(source).read_text().upper())
    return "out/copy.txt"

limit = 3
"""


@pytest.fixture(autouse=True)
def folder(home, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "shell_jobs.py").write_text(MODULE)
    set_default_plane(None)
    yield tmp_path
    set_default_plane(None)
    sys.modules.pop("shell_jobs", None)


def drain(home):
    with Dispatch(home / "dispatch.sqlite") as plane:
        q = SyncQueue("gpu", dispatch=plane)
        while q.count():
            run_worker(q, once=True, retries=0)


@pytest.mark.parametrize("more", [[], ["--cron", "@daily"]], ids=["job", "schedule"])
def test_a_queue_without_a_worker_is_named(home, capsys, more):
    words = ["submit", "shell_jobs:join", "-a", "x=1", "--queue", "gpu", *more]
    assert run(words) == 0
    (note,) = capsys.readouterr().err.splitlines()
    assert "no worker" in note and "lakeshore worker start --queue gpu" in note
    with Dispatch(home / "dispatch.sqlite") as plane:
        run_worker(SyncQueue("gpu", dispatch=plane), once=True)
    assert run([*words, "--name", "again"]) == 0
    assert capsys.readouterr().err == ""


@pytest.mark.slow
def test_a_call_is_submitted_with_literals_and_text(home, capsys, monkeypatch):
    monkeypatch.setenv("LAKESHORE_QUEUE", "gpu")
    words = ["-a", "x=[1, 2.5]", "-a", "name=a=b c", "--arg", "rate=1e-3", "--name", "from the shell"]
    assert run(["submit", "shell_jobs:join", *words]) == 0
    id = capsys.readouterr().out.strip()
    drain(home)
    assert run(["result", "from the shell", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == [[1, 2.5], "a=b c", 0.001]
    assert run(["submit", "shell_jobs.py:join", "-a", "x=1", "--queue", "cpu", "--json"]) == 0
    other = json.loads(capsys.readouterr().out)["id"]
    assert run(["ls", "--json"]) == 0
    rows = {row["id"]: (row["queue"], row["name"]) for row in json.loads(capsys.readouterr().out)}
    assert rows == {id: ("gpu", "from the shell"), other: ("cpu", "join")}


def test_arguments_and_grids_have_the_types_of_their_parameters(home, capsys):
    words = ["-a", "overwrite=no", "-a", "month=1", "-a", "month=08", "-a", "mode=fast", "-a", "arg=2024"]
    grids = ["--grid", "function=1.10,1.20"]
    assert run(["submit", "shell_jobs:export", "--queue", "gpu", *words, *grids]) == 0
    out, err = capsys.readouterr()
    assert "-a month" in err and "twice" in err
    drain(home)
    with Dispatch(home / "dispatch.sqlite") as plane:
        results = [SyncQueue("gpu", dispatch=plane).result(id) for id in out.split()]
    assert results == [[False, 8, True, Path("2024"), release] for release in ("1.10", "1.20")]


def test_a_string_enum_needs_no_pickle_on_a_shared_plane():
    (call,) = submit.make_calls(submit._load("shell_jobs:export"), ["mode=FAST"], is_local=False)
    assert type(call.kwargs["mode"]) is str and call.kwargs["mode"] == "fast"


@pytest.mark.parametrize("words", [["run", "train.py"], ["submit", "train.py", "--queue", "gpu"]])
def test_a_text_notebook_is_rejected_with_a_hint(folder, capsys, words):
    (folder / "train.py").write_text("# %%\nprint(1)")
    assert run(words) == 2
    assert "jupytext --to ipynb train.py" in capsys.readouterr().err


@pytest.mark.slow
def test_a_grid_gives_a_job_for_each_point(home, capsys):
    words = ["submit", "shell_jobs:join", "--queue", "gpu", "-a", "x=0"]
    assert run([*words, "--grid", "rate=[0.1, 0.2]", "--grid", "name='a','b'", "--json"]) == 0
    ids = json.loads(capsys.readouterr().out)["ids"]
    drain(home)
    with Dispatch(home / "dispatch.sqlite") as plane:
        results = [SyncQueue("gpu", dispatch=plane).result(id) for id in ids]
    assert results == [[0, "a", 0.1], [0, "b", 0.1], [0, "a", 0.2], [0, "b", 0.2]]
    for more, message in (
        (["--grid", "rate=[]"], r"rate=\[0.1, 0.2\]"),
        (["--grid", "x=1,2"], r"\bx\b.*(twice|more than once)"),
        (["-a", "rate=0,5"], "0,5"),
        (["--grid", "rat=[1]"], "Did you mean 'rate'"),
        (["--grid", "rate=[1]", "--wait"], "--grid.*--wait"),
    ):
        assert run([*words, *more]) == 2
        assert re.search(message, capsys.readouterr().err)


@pytest.mark.slow
def test_a_notebook_is_a_function_of_its_parameters(home, capsys, folder):
    cell = {"cell_type": "code", "metadata": {"tags": ["parameters"]}, "source": ["lr = 0.1\n", "name = ''"]}
    content = {"nbformat": 4, "nbformat_minor": 5, "metadata": {}, "cells": [cell]}
    (folder / "train.ipynb").write_text(json.dumps(content))
    words = ["submit", "train.ipynb", "--queue", "gpu"]
    assert run([*words, "-a", "lr=1e-3", "-a", "name=1.10"]) == 0
    id, err = capsys.readouterr()
    assert "'lr'" in err
    assert run(["show", id.strip(), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["name"] == "train.ipynb"
    for more, message in (
        (["-a", "nam=1"], "Did you mean 'name'"),
        (["--wait"], "lakeshore run train.ipynb"),
    ):
        assert run([*words, *more]) == 2
        assert message in capsys.readouterr().err
    assert run(["submit", "my train.ipynb", "--queue", "gpu", "--wait"]) == 2
    assert "lakeshore run 'my train.ipynb'" in capsys.readouterr().err


def test_a_notebook_that_cannot_be_saved_is_not_run(home, folder, capsys):
    (folder / "train.ipynb").write_text('{"nbformat": 4, "nbformat_minor": 5, "metadata": {}, "cells": []}')
    for out in (".", "train.ipynb/out.ipynb"):
        assert run(["run", "train.ipynb", "--out", out]) == 2
        assert re.search("cannot (be written|write)", capsys.readouterr().err)
    assert run(["run", "train.ipynb", "--out", "./train.ipynb"]) == 2
    assert "train-out.ipynb" in capsys.readouterr().err
    assert not (home / "dispatch.sqlite").exists()


def test_submit_can_wait_for_the_result(home, capsys):
    with Dispatch(home / "dispatch.sqlite") as plane, SyncQueue("gpu", dispatch=plane).worker():
        assert run(["submit", "shell_jobs:join", "-a", "x=None", "--queue", "gpu", "--wait", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == [None, "", 0.1]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["shell_jobs:join", "-a", "x=1"], "--queue NAME"),
        (["shell_jobs", "--queue", "gpu"], "MODULE:FUNCTION.*'shell_jobs'"),
        (["shell_jobs:nothing", "--queue", "gpu"], "'shell_jobs:nothing'.*AttributeError"),
        (["shell_jobs:jion", "--queue", "gpu"], "'jion'.*Did you mean join"),
        (["no_such_module:f", "--queue", "gpu"], "'no_such_module:f'.*ModuleNotFoundError"),
        (["shell_jobs:limit", "--queue", "gpu"], "'shell_jobs:limit'.*got int"),
        (["shell_jobs:join", "-a", "x", "--queue", "gpu"], "--arg.*'x'.*NAME=VALUE"),
        (["shell_jobs:join", "-a", "x=1", "-a", "nam=2", "--queue", "gpu"], "Did you mean 'name'?"),
    ],
)
def test_an_invalid_call_is_rejected(words, message, capsys, home):
    assert run(["submit", *words]) == 2
    assert re.search(message, capsys.readouterr().err)
    assert not (home / "dispatch.sqlite").exists()


@pytest.mark.parametrize(
    ("file", "content", "message"),
    [
        ("statistics.py", "def mean(data): ...", "rename"),
        ("exits.py", "raise SystemExit('no arguments')", "SystemExit: no arguments"),
    ],
)
def test_a_file_that_cannot_be_imported_is_rejected(home, folder, capsys, file, content, message):
    import statistics  # noqa: F401 - the name must already be taken

    (folder / file).write_text(content)
    assert run(["submit", f"{file}:mean", "-a", "data=[1]", "--queue", "gpu"]) == 2
    assert message in capsys.readouterr().err
    assert not (home / "dispatch.sqlite").exists()


@pytest.mark.slow
def test_files_go_to_jobs_and_come_back(home, folder, capsys):
    (folder / "notes.txt").write_text("hello")
    assert run(["submit", "shell_jobs:copy", "-a", "source=in/notes.txt", "--queue", "gpu"]) == 0
    assert run(["put", "notes.txt", "in/notes.txt"]) == 0
    assert run(["put", "in/notes.txt", "in/notes.txt"]) == 0
    drain(home)
    assert run(["fetch", "copy", "out/copy.txt", "here/"]) == 0
    assert (folder / "here" / "copy.txt").read_text() == "HELLO"
    assert capsys.readouterr().out.splitlines()[1:] == [
        str(folder / path) for path in ("in/notes.txt", "in/notes.txt", "here/copy.txt")
    ]
    assert run(["put", "none.txt", "key"]) == run(["put", "notes.txt", "/etc/key"]) == 2
    assert run(["fetch", "copy", "other.txt"]) == 2
