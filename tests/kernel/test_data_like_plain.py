"""Random cells write files and rows among kills, restarts, idle stops and undos. Some writers stay open.

Each write has its own word. Whatever a plain kernel would have kept must be in place, or be set aside and
named. A word may only appear twice if the cell's output names its file.
"""

import contextlib
import gzip
import random
import sqlite3
import zipfile
from collections import Counter

import pytest
from support.kernel import SECONDS
from support.long_form import LONG
from support.pythons import mainly_on
from support.waiting import wait_until
from support.writer_kinds import UNSAVABLE

from lakeshore.kernel.client.specs import Spec

SEEDS = range(20 if LONG else 2)
SET_UP = """
import dbm.dumb, gzip, os, shelve, socket, sqlite3, zipfile, pyarrow as pa
from pathlib import Path
log = open('held.txt', 'a')
db = sqlite3.connect('rows.db')
db.execute('create table if not exists t (word)').close()
Path('whole.txt').touch()
def crash_once(word):
    if not os.path.exists(f'crashed-{word}'):
        os.mkdir(f'crashed-{word}')
        os.kill(os.getpid(), 9)
"""
STAY = "import socket\nunsaved = socket.socket()"
"""It keeps the kernel from an idle stop until the test wants one."""
REOPEN = "if 'shelf' not in dir(): shelf = shelve.Shelf(dbm.dumb.open('shelf'))"
"""What a user runs who has been told that the shelf is lost."""
WRITES = {
    "shelf.dir": "shelf[word] = 1",
    "appended.txt": "with open('appended.txt', 'a') as file: print(word, file=file)",
    "held.txt": "print(word, file=log, flush=True)",
    "whole.txt": "Path('whole.txt').write_text(Path('whole.txt').read_text() + f'{word} ')",
    "rows.db": "db.execute('insert into t values (?)', [word]).close(); db.commit()",
    "native.txt": "(native := pa.OSFile('native.txt', 'ab')).write(f'{word} '.encode()); del native",
    "program.txt": "os.system(f'echo {word} >>program.txt')",
}


def words_in(path):
    if not path.exists():
        return []
    if path.suffix == ".zip":
        with zipfile.ZipFile(path) as archive:
            return archive.namelist()
    if path.suffix == ".dir":  # the index of a shelf, whose lines start with the keys
        return list({line.split("'")[1] for line in path.read_text().splitlines()})
    if path.suffix == ".db":
        with contextlib.closing(sqlite3.connect(path)) as db:
            return [word for (word,) in db.execute("select word from t")]
    return (gzip.decompress(path.read_bytes()).decode() if path.suffix == ".gz" else path.read_text()).split()


class Session:
    def __init__(self, nb, folder, home, rng):
        self.nb, self.folder, self.home, self.rng = nb, folder, home, rng
        self.written = {}  # for each file and word, the output of its cell
        nb.ok(STAY, SET_UP, REOPEN)

    def write(self, step, *, is_killed=False):
        """Run a loop that writes to some files."""
        files = self.rng.sample([*sorted(WRITES), "shelf.dir"], self.rng.randint(1, 4))
        files = list(dict.fromkeys(files))
        words = [f"w{step}-{n}" for n in range(4)]
        lines = [WRITES[file] for file in files]
        writes = [(file, word) for word in words for file in files]
        n_before = self.rng.randrange(len(writes))
        if is_killed:
            lines.insert(n_before % len(files), f"if word == {writes[n_before][1]!r}: crash_once(word)")
        self.nb.ok(f"%env LAKESHORE_SNAPSHOT_EVERY={self.rng.choice(['0', '1h'])}")
        self.nb.wait_until_saved()
        seen = self.nb.run("\n    ".join([f"for word in {words}:", *lines]))
        print(lines, seen.text)
        if seen.status != "ok":
            assert (is_killed, seen.error) == (True, "KernelDied"), seen.text
            del writes[n_before:]
        self.written |= dict.fromkeys(writes, seen.text)

    def kill_in_cell(self, step):
        self.write(step, is_killed=True)

    def kill(self, step):
        self.nb.kill()

    def undo(self, step):
        """Undo a cell that has written files, and perhaps reverse that. The files stay as they are."""
        self.write(step)
        seen = self.nb.run("%lakeshore undo")
        if seen.status == "ok" and self.rng.random() < 0.5:
            self.nb.run(seen.text.split("`")[-2])

    def complete(self, step):
        """Complete the writers of an earlier cell, and then lose that cell."""
        name = f"{step}.zip"
        self.nb.ok(f"archive = zipfile.ZipFile('{name}', 'w')\narchive.writestr('first', '')")
        process = self.nb.process()
        self.nb.wait_until_saved()
        code = f"archive.writestr('w{step}', '')\narchive.close()\nshelf['w{step}'] = 1\n"
        if self.rng.random() < 0.5:
            self.nb.ok(code, "%lakeshore undo")
        else:
            self.nb.ok(code + UNSAVABLE)
            wait_until(lambda: not process.is_running(), SECONDS)
            self.nb.run("pass")
        self.nb.ok("archive = None")
        self.written |= dict.fromkeys([(name, "first"), (name, f"w{step}"), ("shelf.dir", f"w{step}")], "")

    def restart(self, step):
        self.nb.ok(f"packed = gzip.open('packed.gz', 'at')\nfor f in (packed, log): f.write('w{step} ')")
        self.nb.restart()
        self.nb.ok(STAY, SET_UP)
        self.written |= dict.fromkeys([("packed.gz", f"w{step}"), ("held.txt", f"w{step}")], "")

    def idle_stop(self, step):
        process = self.nb.process()
        self.nb.ok(f"log.write('w{step} ')\ndel unsaved")
        wait_until(lambda: not process.is_running(), SECONDS)
        self.written["held.txt", f"w{step}"] = ""

    def check(self):
        for (file, word), output in self.written.items():
            times = Counter(words_in(self.folder / file))[word]
            if times == 0:
                copies = [each for each in self.home.glob(f"set-aside/*/{file}") if word in words_in(each)]
                assert any(str(each.parent) in output for each in copies), f"{word} of {file} is lost"
            elif times > 1:
                notes = [line for line in output.splitlines() if "twice" in line]
                assert file in str(notes), f"{word} of {file} is doubled without a note"


@mainly_on(14)
@pytest.mark.variants(first=1)
@pytest.mark.parametrize("seed", SEEDS)
def test_nothing_is_lost_or_silently_doubled(notebook, folder, home, seed):
    rng = random.Random(seed)
    Spec("lakeshore-brief", idle=2).install()
    session = Session(notebook(kernel="lakeshore-brief"), folder, home, rng)
    steps = [session.write, session.kill, session.restart, session.idle_stop, session.undo, session.complete]
    steps += [session.kill_in_cell] * 4
    for number, step in enumerate(rng.sample(steps, len(steps))):
        step(number)
        session.nb.ok(f"{STAY}\n{REOPEN}")
        session.check()
    session.nb.ok("shelf.close()")
    session.check()


@pytest.mark.long
@pytest.mark.slow
def test_an_undo_does_not_detach_a_table_from_the_view_of_an_unsaved_owner(notebook):
    nb = notebook()
    nb.ok("import socket, pandas as pd\ntable = pd.DataFrame({'a': [1.0, 2.0]})")
    has_views = nb.ok("pd.__version__ < '3'") == "True"
    for part, is_view in ("table.copy()", False), ("table['a']", True), ("table[:1]", True):
        nb.ok(f"owner = {part}, socket.socket()")
        nb.wait_until_saved()
        nb.ok("table.iloc[1, 0] += 1")
        assert nb.run("%lakeshore undo").status == ("error" if is_view and has_views else "ok"), part
