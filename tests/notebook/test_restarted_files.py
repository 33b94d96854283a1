"""The files of a cell that is killed before its first snapshot."""

import pytest
from support.projects import project
from support.resuming import CRASH, RETRIED, forget_steps, same_as_plain, times_run

START = """
import glob, json, logging, shutil, numpy as np
from pathlib import Path
shutil.rmtree("out", ignore_errors=True)
os.mkdir("out")
for name in ("count", "old", "moved", "log"):
    Path("out", name).write_text("1")
logging.getLogger("earlier").handlers[:] = [logging.FileHandler("out/earlier.log")]
def add(name, line):
    with open(f"out/{name}", "a") as file:
        print(line, file=file)
def files():
    return {str(path): path.is_file() and path.read_bytes() for path in sorted(Path("out").rglob("*"))}
"""


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    with project(tmp_path_factory.mktemp("restarted")) as start:
        yield start(LAKESHORE_SNAPSHOT_EVERY="1h")


@pytest.fixture
def k(started):
    forget_steps(started)
    return started


@pytest.mark.quick
def test_they_are_those_of_one_run(k):
    cell = """
os.mkdir("out/empty")
os.makedirs("out/run/plots")
os.remove("out/old")
os.rename("out/moved", "out/run/moved")
os.symlink("run", "out/latest")
with open("out/run/exclusive", "x") as kept:
    for n in range(4):
        add("log", n)
        add("new", n)
        print(n, file=kept)
        logging.getLogger("earlier").warning(n)
        !echo {n} >> out/shell
        np.save(f"out/run/{n}.npy", [n])
        Path("out/count").write_text(str(int(Path("out/count").read_text()) + 1))
        reached(n, 1, 2)
"""
    same_as_plain(k, START, cell, "files()")
    assert times_run(k, 0) == 3


def test_a_header_is_written_once(k):
    cell = """
for n in range(3):
    add("log", n)
    if not os.path.exists("out/table"):
        add("table", "header")
    add("table", n)
    reached(n, 1)
"""
    assert "undone" in same_as_plain(k, START, cell, "files()").text


@pytest.mark.long
def test_an_unfinished_directory_is_not_taken_for_a_finished_one(k):
    cell = """
for n in range(3):
    if not os.path.exists(f"out/{n}"):
        os.makedirs(f"out/{n}/plots")
        reached(n, 1)
        add(f"{n}/result", n)
"""
    same_as_plain(k, START, cell, "files()")


OWN_LOGIC = {
    "checkpoint": (
        "os.path.exists('out/last') and n <= int(Path('out/last').read_text())",
        "Path('out/tmp').write_text(str(n)); os.replace('out/tmp', 'out/last')",
    ),
    "results": ("Path('out/rows').exists() and str(n) in Path('out/rows').read_text()", "add('rows', n)"),
    "markers": ("os.path.exists(f'out/{n}.done')", "Path(f'out/{n}.done').touch()"),
    "listing": ("n < len(glob.glob('out/*.npy'))", "np.save(f'out/{n}.npy', [n])"),
    "program": ("os.path.exists(f'out/{n}.bin')", "os.system(f'cd out; touch {n}.bin')"),
}


@pytest.mark.variants("checkpoint")
@pytest.mark.parametrize("logic", OWN_LOGIC)
def test_a_cell_still_resumes_from_its_own_files(k, logic):
    is_done, save = OWN_LOGIC[logic]
    cell = f"for n in range(4):\n    if {is_done}: continue\n    add('log', n)\n    {save}\n    reached(n, 2)"
    seen = same_as_plain(k, START, cell, "files()")
    assert times_run(k, 0) == 1
    assert "`out/log`" in seen.text


def test_what_somebody_else_has_changed_is_kept_and_named(k):
    cell = """
import time
if not os.path.isdir("steps/crashed at 0"):
    for name in ("new", "count", "own"):
        Path("out", name).write_text("the first attempt")
    add("log", "job")
    time.sleep(0.05)  # the times of files are coarse
    print("written", flush=True)
    while not os.path.isdir("edited"): time.sleep(0.02)
reached(0, 0)
"""
    out = k.folder / "out"
    edits = {"new": "mine", "count": "2", "log": "1job\nmine\n"}

    def edit():
        for name, text in edits.items():
            (out / name).write_text(text)
        (k.folder / "edited").mkdir()

    k.ok(CRASH, START)
    seen = k.run(RETRIED + cell, then=edit, once="written")
    assert {name: (out / name).read_text() for name in edits} == edits
    assert all(f"`out/{name}`" in seen.text for name in edits)
    assert not (out / "own").exists()


@pytest.mark.long
def test_rows_and_unobserved_changes_that_may_be_doubled_are_named(k):
    cell = """
import sqlite3, time
db = sqlite3.connect("out/rows.db")
db.executescript("create table if not exists t (n); insert into t values (1)")
db.close()
os.system("cd out; echo 1 >> unseen")
reached(0, 0)
time.sleep(1.5)  # the status line is then shown more than once
"""
    k.ok(CRASH, START)
    (note,) = {line for line in k.run(RETRIED + cell).text.splitlines() if "twice" in line}
    assert "`out/rows.db`" in note and "`out/unseen`" in note
