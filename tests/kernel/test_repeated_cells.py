"""A recovery neither destroys what a killed cell has written, nor repeats it silently."""

import pytest

START = """
import os, shutil, sqlite3, subprocess, time
import pyarrow as pa
from pathlib import Path
def crash_once(name):
    if not os.path.exists(f'crashed-{name}'):
        os.mkdir(f'crashed-{name}')
        os.kill(os.getpid(), 9)
def add_in_c(path):
    with pa.OSFile(path, 'ab') as file:
        file.write(b'x')
db = sqlite3.connect('rows.db')
db.execute('create table t (n)').close()
"""


@pytest.fixture
def nb(notebook):
    pytest.importorskip("pyarrow")
    opened = notebook()
    opened.ok(START)
    return opened


def killed(nb, cell):
    """Run a cell, and kill its first attempt at its end."""
    nb.ok("time.sleep(0.05)")  # the times of files are coarse
    nb.wait_until_saved()
    return nb.run(f"{cell}\ncrash_once({hash(cell)})")


def test_a_cell_that_has_changed_something_stops_and_leaves_it(nb, folder):
    nb.ok("log = open('log.txt', 'w')\nPath('old.txt').write_text('old')")
    cell = """
with open(Path.cwd().with_name('answers.txt'), 'a') as file: file.write('paid')
db.execute('insert into t values (1)'), db.commit()
print('first', file=log, flush=True)
add_in_c('NATIVE.BIN'.lower())
os.system('echo x | dd of=program.out')
os.remove('old.txt')
"""
    seen = killed(nb, cell)
    assert seen.error == "KernelDied"
    for name in ("answers.txt", "rows.db", "log.txt", "native.bin", "program.out", "old.txt"):
        assert name in seen.text
    assert folder.with_name("answers.txt").read_text() == "paid"
    assert (folder / "native.bin").read_text() == "x"
    assert nb.ok("db.execute('select n from t').fetchall()") == "[(1,)]"
    nb.ok("print('second', file=log, flush=True)")
    assert (folder / "log.txt").read_text().split() == ["first", "second"]

    assert "a program" in killed(nb, "subprocess.run(['true'])").text
    assert "a database" in killed(nb, "sqlite3.connect(':memory:').commit()").text


@pytest.mark.long
def test_a_harmless_cell_starts_again_if_its_inputs_are_back(nb):
    define = "client = sqlite3.Connection(':memory:')\ndef ask(): return client.total_changes"
    nb.ok(define)
    seen = killed(nb, "ask()")
    assert seen.error == "KernelDied"
    assert "needs client" in seen.text

    nb.ok(define, "import tempfile")
    harmless = (
        "ask(), os.mkdir('empty'), tempfile.TemporaryFile().close(), list(db.execute('select n from t'))"
    )
    seen = killed(nb, f"{define}\n{harmless}")
    assert seen.status == "ok", seen.text
    assert "twice" not in seen.text


@pytest.mark.long
def test_a_resumed_cell_names_what_it_repeats_and_sets_aside_what_it_undoes(nb, home):
    nb.ok("%env LAKESHORE_SNAPSHOT_EVERY=0")
    seen = nb.run(
        "for n in range(3):\n    add_in_c('NATIVE.BIN'.lower())\n"
        "    db.execute('insert into t values (?)', [n]), db.commit()\n    if n == 1: crash_once('loop')"
    )
    assert "`native.bin`" in seen.text and "twice" in seen.text
    (copy,) = home.glob("set-aside/*/rows.db")
    assert str(copy.parent) in seen.text
    assert nb.ok(f"sqlite3.connect('{copy}').execute('select n from t').fetchall()") == "[(0,), (1,)]"


@pytest.mark.long
def test_a_resumed_cell_names_a_file_that_it_has_written_again_under_another_name(nb):
    nb.ok("%env LAKESHORE_SNAPSHOT_EVERY=0")
    pid = nb.process().pid
    seen = nb.run(
        "for n in range(3):\n    Path(f'{n}-{os.getpid()}').write_text('x')\n"
        "    if n == 1: crash_once('loop')"
    )
    assert f"`1-{pid}`" in seen.text
    assert nb.ok("os.environ['LAKESHORE_SNAPSHOT_EVERY']") == "'0'"


@pytest.mark.long
def test_a_profiler_counts_all_calls(nb):
    nb.ok(
        "import cProfile, pstats\ndef step():\n    for n in range(2): abs(n)",
        "with cProfile.Profile() as profile:\n    step()\n    for n in range(3000):\n        step()",
    )
    assert nb.ok("pstats.Stats(profile).get_stats_profile().func_profiles['step'].ncalls") == "'3001'"
