"""Modules and files follow jobs to the host, and the files that they write come back."""

import importlib
import json
import os
import subprocess
import sys

import pytest
from support.kernel import Kernel
from support.lab_machine import SYSTEM_PYTHON

import lakeshore
from lakeshore.shipping.manifest import Manifest

SECONDS = 300


class ConnectedFolder:
    """A directory on the laptop, and a connected kernel in it."""

    def __init__(self, home, folder):
        self.folder = folder
        folder.mkdir()
        self.kernel = Kernel(folder, home, timeout=SECONDS)
        self.kernel.reuses = True

    def connect(self, flags=""):
        self.ok(f"%lakeshore connect gpubox --python {SYSTEM_PYTHON} {flags}")

    def write(self, files):
        for name, text in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(text)

    def ok(self, code):
        reply = self.kernel.run(code)
        assert reply.status == "ok", reply.text
        return reply.static_text

    def run(self, code):
        """Run a cell on the host, and return its output with its questions and all status lines."""
        seen = self.kernel.run(f"%%lakeshore run gpu\n{code}")
        contents = [each["content"] for each in seen.messages if each["msg_type"] != "execute_input"]
        output = f"{contents} {seen.text}"
        assert seen.status == "ok", output
        return output.replace("\\'", "'")

    def forget(self):
        """Forget which cells have run, as a restart does."""
        self.ok("s = get_ipython()._lakeshore_session; s.jobs = type(s.jobs)()")

    def value(self, expression):
        return self.kernel.value(expression)


@pytest.fixture
def notebook(lab, home, tmp_path):
    opened = ConnectedFolder(home, tmp_path / "project")
    with opened.kernel:
        opened.ok("%load_ext lakeshore")
        opened.connect()
        yield opened


MODULES = {
    "features.py": (
        "import socket\nassert socket.gethostname() == 'gpubox'\n"
        "def read():\n    from tools import text\n    return text.read()\n"
    ),
    "tools/__init__.py": "",
    "tools/text.py": (
        "from pathlib import Path\nfrom .end import END\n"
        "def read():\n    return (Path(__file__).parent / 'words.txt').read_text() + END\n"
    ),
    "tools/end.py": "END = '!'\n",
    "tools/words.txt": "words",
}
PATHS = """\
import os, pathlib
FOLDER, FILE = pathlib.Path(__file__).parent, os.path.join(os.path.dirname(__file__), "p.txt")
def read():
    return (FOLDER / "p.txt").read_text() + open(FILE).read()
"""
READING = """\
def work():
    import features
    return features.read() + open("data/a.csv").read() + open("../shared.csv").read()
found = work()
"""


@pytest.mark.quick
def test_modules_and_files_follow_and_an_edit_makes_a_new_job(notebook):
    notebook.write({**MODULES, "data/a.csv": "a" * 100_000, "../shared.csv": "s"})
    notebook.run(READING)
    assert notebook.value("found.replace('a', '')") == "words!s"
    notebook.forget()
    output = notebook.run(READING)
    assert "attached to job" in output and "another machine" not in output
    for name, text, expected in (("data/a.csv", "b", "words!bs"), ("tools/end.py", "END = '?'", "words?bs")):
        notebook.write({name: text})
        notebook.forget()
        assert f"differ now: {name}" in notebook.run(READING)
        assert notebook.value("found") == expected
    notebook.ok(f"%%lakeshore submit gpu --cell -w -r whole\n{READING}found")
    notebook.ok("%%lakeshore submit gpu -w -r call\nwork()")
    assert notebook.value("(whole, call, 'features' in __import__('sys').modules)") == (
        *["words?bs"] * 2,
        False,
    )

    notebook.write({"paths.py": PATHS, "p.txt": "p"})
    notebook.ok("import paths")
    assert "was not sent" not in notebook.run("found = paths.read()")
    notebook.ok("%%lakeshore submit gpu -w -r call\npaths.read()")
    assert notebook.value("found + call") == "pppp"

    (notebook.folder / "data/a.csv").unlink()
    notebook.forget()
    reply = notebook.kernel.run(f"%%lakeshore run gpu\n{READING}")
    assert reply.error == "FileNotFoundError" and "--cd" in reply.static_text


WRITING = """\
import subprocess
open("model.pt", "w").write("trained")
subprocess.run("echo log >out/log.txt", shell=True, check=True)
open("../notes.txt", "w").write("notes")
"""


def test_written_files_are_listed_kept_and_fetched(notebook, connect):
    notebook.write({"model.pt": "old", "out/.keep": ""})
    os.utime(notebook.folder / "model.pt", (1e9, 1e9))
    output = notebook.run(WRITING)
    assert all(name in output for name in ("model.pt", "out/log.txt", "../notes.txt"))
    job = notebook.value("_lakeshore")
    assert "host's version" not in notebook.run("found = open('model.pt').read()")
    assert notebook.value("found") == "trained"

    notebook.write({"out/log.txt": "mine"})
    assert "--force" in notebook.ok(f"%lakeshore fetch {job}")
    names = ("model.pt", "out/log.txt", "../notes.txt")
    assert [(notebook.folder / name).read_text() for name in names] == ["trained", "mine", "notes"]
    notebook.ok(f"%lakeshore fetch {job} out --force")
    assert (notebook.folder / "out/log.txt").read_text() == "log\n"
    assert notebook.kernel.run(f"%lakeshore fetch {job} other.pt").error == "KeyNotFound"
    assert lakeshore.SyncQueue("gpu", dispatch=connect()).fetch(job, "model.pt").read_text() == "trained"
    notebook.forget()
    assert "attached to job" in notebook.run(WRITING)
    notebook.run("open('model.pt', 'w').write('retrained')")
    assert "differ now: model.pt" in notebook.run("found = open('model.pt').read()")
    assert notebook.value("found") == "retrained"
    notebook.ok(f"%lakeshore fetch {job} model.pt")  # only the job's stored copy has this version
    assert (notebook.folder / "model.pt").read_text() == "trained"

    notebook.write({"model.pt": "edited"})
    os.utime(notebook.folder / "model.pt", (4e9, 4e9))
    assert ".changed-" in notebook.run("found = open('model.pt').read()")
    assert notebook.value("found") == "edited"


OVERLAPPING = """\
def write(name):
    import os, time, lakeshore
    def wait(condition):
        while not condition():
            time.sleep(0.05)
    if name == "quick":
        open("begun", "w").close()
        wait(lambda: os.path.exists("slow" + ".log") and os.path.getsize("slow" + ".log"))
        return
    wait(lambda: os.path.exists("begun"))
    with open(name + ".log", "w", buffering=1) as file:
        file.write("first\\n")
        wait(lambda: lakeshore.SyncQueue("overlap").count(state="succeeded"))
        file.write("second\\n")
"""


@pytest.mark.long
def test_a_sweep_gives_the_newest_version_of_a_file_that_two_jobs_stored(notebook):
    notebook.ok(OVERLAPPING)
    notebook.ok("%%lakeshore submit overlap --quiet\nsweep = [write(name) for name in ('quick', 'slow')]")
    assert "--force" not in notebook.ok("%lakeshore fetch sweep slow.log")
    assert (notebook.folder / "slow.log").read_text() == "first\nsecond\n"


@pytest.mark.long
def test_jobs_run_in_the_given_directory_and_leave_its_files_alone(notebook, lab, connect):
    lab.run("mkdir -p given && printf theirs >given/a.csv")
    notebook.write({"a.csv": "mine", "b.csv": "b"})
    notebook.connect("--cd ~/given")
    for name in ("'a.csv'", "'VSC.A'[::-1].lower()"):
        reply = notebook.kernel.run(f"%%lakeshore run gpu\nopen({name}).read()")
        assert reply.status == "error" and "host's version of a.csv" in reply.static_text
    assert "host's version of a.csv" in notebook.run("!cat $(echo VSC.A | rev | tr A-Z a-z)")
    notebook.write({".lakeshoreinclude": "!a.csv"})
    assert "a.csv on the host differs" in notebook.run("found = open('a.csv').read() + open('b.csv').read()")
    assert notebook.value("found") == "theirsb"
    assert lab.run("ls -A given; cat given/a.csv").split() == ["a.csv", "theirs"]

    q = lakeshore.SyncQueue("gpu", dispatch=connect(cd="~/given"))
    assert q.result(q.submit(lakeshore.thunk(os.listdir)), timeout=SECONDS) == ["a.csv"]
    with lakeshore.Executor("gpu") as pool:
        assert pool.submit(os.listdir).result(SECONDS) == ["a.csv"]
    lab.run("rm -r given")
    with pytest.raises(lakeshore.InvocationFailed, match="given") as raised:
        q.result(q.submit(lakeshore.thunk(os.listdir)), timeout=SECONDS)
    assert raised.value.type == "FileNotFoundError"


TASKS = """\
import pathlib, lakeshore
def read(name):
    import lazy
    return lazy.TEXT + (pathlib.Path(__file__).parent / "words.txt").read_text()[:1] + open(name).read()
@lakeshore.udf(queue="gpu")
def remote(name):
    return read(name)
"""


@pytest.mark.variants("False")
@pytest.mark.parametrize("is_in_git", [False, True])
def test_function_calls_get_their_files_and_modules(is_in_git, connect, tmp_path, monkeypatch):
    project = tmp_path / "project"
    project.mkdir()
    files = {"my_tasks.py": TASKS, "lazy.py": "TEXT = 'a'", "words.txt": "w" * 30_000, ".env": "secret"}
    for name, text in (files | {f"{n}.csv": str(n) for n in range(3)}).items():
        (project / name).write_text(text)
    if is_in_git:
        (project / ".gitignore").write_text(".env\n*.csv")
        subprocess.run(["git", "init", "-q", project], check=True)
    monkeypatch.chdir(project)
    monkeypatch.syspath_prepend(project)
    tasks = importlib.import_module("my_tasks")
    try:
        q = lakeshore.SyncQueue("gpu", dispatch=connect())
        job = q.submit(lakeshore.thunk(tasks.read, "0.csv"))
        assert q.result(job, timeout=SECONDS) == "aw0"
        assert ("code" in lakeshore.wire.Envelope.from_bytes(q.plane.envelope(job)).cfg) is is_in_git
        q.plane.prune(older_than=0)  # the files go with the job, although they were uploaded a moment ago
        assert q.call(lakeshore.thunk(tasks.read, "0.csv"), timeout=SECONDS) == "aw0"
        (project / "lazy.py").write_text("TEXT = 'edited'")
        assert tasks.remote("1.csv") == "editedw1"
        with lakeshore.Executor(q) as pool:
            assert list(pool.map(tasks.read, ["0.csv", "2.csv"])) == ["editedw0", "editedw2"]
            assert list(pool.map(tasks.read, ["1.csv", "2.csv"], chunksize=2)) == ["editedw1", "editedw2"]
            with pytest.warns(UserWarning, match=r"\.env.*\.lakeshoreinclude"):
                assert not pool.submit(os.path.exists, ".env").result(SECONDS)
            (project / ".lakeshoreinclude").write_text(".env")
            assert pool.submit(os.path.exists, ".env").result(SECONDS)
        (project / "my_tasks.py").write_text(TASKS.replace("lazy.TEXT +", "'not imported' +"))
        with pytest.warns(UserWarning, match="my_tasks was edited"):
            assert q.call(lakeshore.thunk(tasks.read, "0.csv"), timeout=SECONDS) == "editedw0"
    finally:
        del sys.modules["my_tasks"]


@pytest.mark.long
def test_a_module_finds_the_data_above_the_working_directory(connect, tmp_path, monkeypatch):
    source = """from pathlib import Path
ROOT = Path(__file__).parents[1]
def read():
    return (ROOT / "data" / "rows.csv").read_text()
"""
    for name, text in {"src/above.py": source, "data/rows.csv": "rows", "notebooks/a.txt": ""}.items():
        (tmp_path / "repo" / name).parent.mkdir(parents=True)
        (tmp_path / "repo" / name).write_text(text)
    monkeypatch.chdir(tmp_path / "repo/notebooks")
    monkeypatch.syspath_prepend(tmp_path / "repo/src")
    try:
        q = lakeshore.SyncQueue("gpu", dispatch=connect())
        assert q.call(lakeshore.thunk(importlib.import_module("above").read), timeout=SECONDS) == "rows"
    finally:
        del sys.modules["above"]


@pytest.mark.long
def test_a_notebook_job_takes_the_files_beside_its_notebook(tmp_path, connect):
    cells = [{"cell_type": "code", "source": "%matplotlib inline\nimport helper\nopen('a.csv')"}]
    (tmp_path / "train.ipynb").write_text(json.dumps({"nbformat": 4, "cells": cells}))
    (tmp_path / "helper.py").write_text("")
    (tmp_path / "a.csv").write_text("a")
    cfg = lakeshore.notebook_job(tmp_path / "train.ipynb").__envelope__(id="a", plane=connect()).cfg
    manifest = Manifest.read(cfg["files"], {}.get)
    assert (list(manifest.files), list(manifest.modules)) == (["a.csv", "helper.py"], ["helper"])
    assert cfg["origin"]["folder"] == str(tmp_path)


@pytest.mark.long
def test_a_file_that_only_the_host_still_has_is_named_when_a_cell_uses_it(notebook):
    cell = "import os\nresumed = os.path.exists('state.txt')\nopen('state.txt', 'w').close()"
    assert "used state.txt" not in notebook.run(cell)
    (notebook.folder / "state.txt").unlink()
    assert "used state.txt" in notebook.run(cell) and notebook.value("resumed")
    notebook.run("!rm state.txt")
    assert "used state.txt" not in notebook.run(cell) and not notebook.value("resumed")


@pytest.mark.long
def test_a_file_that_a_variable_has_open_is_sent(notebook):
    notebook.write({"data/lines.txt": "a\nb\nc\n"})
    notebook.connect()
    notebook.ok("import os; held = {'f': open(os.path.abspath('data/lines.txt'))}")
    notebook.run("first = next(held['f']); own = open(os.__file__)")
    notebook.run("second = next(held['f']); is_open = not own.closed")
    assert notebook.value("[first, second, held['f'].read(), is_open]") == ["a\n", "b\n", "c\n", True]
