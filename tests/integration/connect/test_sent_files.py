"""A job on a host finds the files of the notebook's directory, in their current versions."""

import os

import pytest

from tests.integration.connect.test_files import SECONDS, notebook  # noqa: F401 - a fixture

# ruff: noqa: F811 - as above

OPTIONAL = """\
import json, os
path = json.load(open("run.json"))["resume"]
weight = int(open(path).read()) if os.path.exists(path) else 0
"""
TOKENS = """\
import pkgutil
from importlib import resources
def vocab():
    return resources.files("tokens").joinpath(NAME).read_text() + pkgutil.get_data("tokens", NAME).decode()
NAME = "txt.bacov"[::-1]
"""


def backwards(name):
    """Return an expression for a path, which no search of a job's strings can find."""
    return f"{name[::-1]!r}[::-1]"


def test_a_job_finds_the_files_that_it_does_not_name(notebook):
    files = {"run.json": '{"resume": "start.txt"}', "start.txt": "7", "notes/a.md": "a", "other.md": "b"}
    notebook.write(files | {".env": "A=1", "credentials.json": "{}", "big/x.bin": "", "big/y.bin": ""})
    for name in ("big/x.bin", "big/y.bin"):
        os.truncate(notebook.folder / name, 9 * 2**20)
    notebook.run(OPTIONAL)
    assert notebook.value("weight") == 7

    small = f"found = open({backwards('notes/a.md')}).read()"
    assert "runs again" not in notebook.run(small)
    notebook.write({"other.md": "edited"})
    notebook.forget()
    assert "attached to job" in notebook.run(small)
    notebook.write({"notes/a.md": "edited"})
    notebook.forget()
    notebook.run(small)
    assert notebook.value("found") == "edited"

    notebook.run("open('notes/a.md', 'w').write('of a job')")
    notebook.write({"notes/a.md": "restored"})
    os.utime(notebook.folder / "notes/a.md", (1e9, 1e9))
    notebook.run(small)
    assert notebook.value("found") == "restored"

    large = backwards("big/x.bin")
    script = f"import os; print(os.path.exists({large}) * 9 * 2**20)"
    for code in (
        f"try:\n    found = len(open({large}).read())\nexcept Exception:\n    found = 0",
        f"found = os.path.exists({large}) and os.stat({large}).st_size",
        f"import subprocess, sys\nfound = int(subprocess.check_output([sys.executable, '-c', {script!r}]))",
    ):
        assert "runs again" in notebook.run(code)
        assert notebook.value("found") == 9 * 2**20

    assert "looked for .env" in notebook.run(f"found = os.path.exists({backwards('.env')})")
    reply = notebook.kernel.run(f"%%lakeshore run gpu\nopen({backwards('credentials.json')})")
    assert reply.error == "TransportError" and "credentials.json" in reply.static_text
    notebook.run(f"import subprocess\nsubprocess.run('echo new >' + {backwards('big/y.bin')}, shell=True)")
    notebook.run(f"found = open({backwards('big/y.bin')}).read()")
    assert notebook.value("found") == "new\n"


ABSOLUTE = """\
import argparse, os, sys
from pathlib import Path
DATA = Path.cwd() / "data"
options = argparse.Namespace(paths=[str(path) for path in sorted(DATA.iterdir())], out=Path("out").resolve())
same = options
def read(path):
    return {path: open(path).read() + (DATA / "x.csv").read_text()}
sys.path.insert(0, "src")
import tokens
"""
READING = """\
found = [open(path).read() for path in options.paths] + [(DATA / "x.csv").read_text(), tokens.vocab()]
found.append(open("FOLDER/data/y.csv").read())
options.out.mkdir()
options.best = options.out / "best.txt"
options.best.write_text("best")
!cat {DATA}/y.csv
!{sys.executable} -c "import tokens; print(tokens.vocab().upper())"
"""


@pytest.mark.long
def test_absolute_paths_and_the_data_of_packages_work(notebook):
    folder = notebook.folder
    notebook.write({"data/x.csv": "3", "data/y.csv": "four"})
    notebook.write({"src/tokens/__init__.py": TOKENS, "src/tokens/vocab.txt": "abc"})
    notebook.ok(ABSOLUTE)
    output = notebook.run(READING.replace("FOLDER", str(folder)))
    assert notebook.value("found") == ["3", "four", "3", "abcabc", "four"]
    assert "four" in output and "ABCABC" in output and "was not sent" not in output
    assert notebook.value("f'{DATA} {same.best}'") == f"{folder}/data {folder}/out/best.txt"
    notebook.run("found = options.best.read_text() + open(options.paths[0]).read()")
    assert notebook.value("found") == "best3"
    notebook.ok("%%lakeshore submit gpu -w -r call\nread(options.paths[1])")
    assert notebook.value("call") == {str(folder / "data/y.csv"): "four3"}


@pytest.mark.long
def test_an_edit_is_used_in_a_given_directory_or_stops_the_job(notebook, lab):
    lab.run("mkdir -p copied && printf 0.1 >copied/lr.txt && touch -d yesterday copied/lr.txt")
    notebook.write({"lr.txt": "0.1"})
    notebook.connect("--cd copied")
    cell = "lr = float(open('lr.txt').read())"
    notebook.run(cell)
    notebook.write({"lr.txt": "0.2"})
    reply = notebook.kernel.run(f"%%lakeshore run gpu\n{cell}")
    assert reply.status == "error" and "host's version of lr.txt" in reply.static_text
    assert lab.run("cat copied/lr.txt; rm copied/lr.txt") == "0.1"
    notebook.run(cell)
    assert notebook.value("lr") == 0.2


COUNTING = """\
from lakeshore.planes.content.store import ContentStore
send, sizes, stop_at = ContentStore.send, [], 3
def counting(self, name, source, start, progress):
    if len(sizes) == stop_at:
        raise KeyboardInterrupt
    send(self, name, source, start, progress)
    sizes.append(int(name.partition("-")[2]) - start)
ContentStore.send = counting
"""
HASHING = """\
import hashlib, pathlib
found = hashlib.sha256(b"".join(path.read_bytes() for path in sorted(pathlib.Path("set").iterdir()))).digest()
"""


@pytest.mark.long
def test_large_data_is_sent_once_and_then_only_where_it_has_changed(notebook):
    def sent_mebibytes():
        notebook.forget()
        notebook.run(HASHING)
        notebook.ok(HASHING.replace("found", "expected"))
        assert notebook.value("found == expected")
        return notebook.value("sum(sizes.pop() for _ in list(sizes))") / 2**20

    notebook.write({f"set/{n}.txt": f"{n:100}" for n in range(5100)})
    large = notebook.folder / "set/large.bin"
    large.write_bytes(os.urandom(56 * 2**20))
    notebook.ok(COUNTING)
    assert notebook.kernel.run(f"%%lakeshore run gpu\n{HASHING}").status == "error"
    notebook.ok("stop_at = None")
    assert 56 < sent_mebibytes() < 58  # including what was sent before the interrupt
    notebook.write({"set/7.txt": "edited"})
    with large.open("r+b") as file:
        file.write(b"edited")
    assert 8 < sent_mebibytes() < 10


@pytest.mark.long
def test_a_background_cell_gets_the_file_that_it_has_lacked_and_returns_its_own(notebook):
    notebook.write({"scores.csv": "0.5", "big/x.bin": "", "big/y.bin": ""})
    for name in ("big/x.bin", "big/y.bin"):
        os.truncate(notebook.folder / name, 9 * 2**20)
    code = f"log.append(len(open({backwards('big/x.bin')}).read()))\nopen('scores.csv', 'w').write('0.9')"
    notebook.ok("log = []\nsame = log")
    notebook.ok(f"%%lakeshore run gpu --background\n{code}")
    assert "lacked big/x.bin" in notebook.ok("%lakeshore load _lakeshore")

    notebook.ok(f"%%lakeshore run gpu --background\n{code}")
    notebook.ok("%lakeshore load _lakeshore")
    assert notebook.value("same") == [9 * 2**20]
    assert [path.read_text() for path in notebook.folder.glob("scores*")] == ["0.9"]
