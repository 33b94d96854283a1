"""Which files the jobs of a sweep share, for the ways in which people write their cells."""

# ruff: noqa: E501 - the cases are cells as people write them

import contextlib
import contextvars
import json
import sqlite3
from pathlib import Path

import pytest

from lakeshore.operations.members import Members
from lakeshore.shipping.own_folders.loading import compare
from lakeshore.shipping.own_folders.running import SweptJob, own_folder, tree_for
from lakeshore.tracking.patches import reporting_looks

START = """
import glob, itertools, json, os, shutil, sqlite3
from pathlib import Path
p = Path('r.json')
def load(default):
    return json.loads(p.read_text()) if p.exists() else default
def save(value):
    p.write_text(json.dumps(value))
"""


@pytest.fixture
def sweep(tmp_path, monkeypatch):
    """Return a function that runs a cell for `n` from 1 to 3, loads the second job, and returns the notes."""
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    members = Members.new([""] * 3, None, [])
    file = tmp_path / "cell.py"

    def run(n, id):
        swept = SweptJob(id, {"leftovers": []}, members, repr, repr, bool)
        tree = tree_for(swept, tmp_path / "home")
        with own_folder(swept, tree), reporting_looks():
            exec(compile(file.read_text(), file, "exec"), {"__name__": "__main__", "n": n})
        return tree.job

    def sweep(cell):
        file.write_text(START + cell)
        jobs = [contextvars.copy_context().run(run, n, id) for n, id in enumerate(members.ids(), 1)]
        return " ".join(compare(jobs[1], load=True).notes)

    return sweep


COLLECTING = [
    "save(load([]) + [n])",
    "save([*load([]), n])",
    "rows = load({})\nsave({**rows, n: 0})",
    "rows = load([])\nprint(len(rows))\nrows += [n]\nsave(rows)",
    "rows = load([])\nrow = {'id': len(rows)}\nrows.append(n)\nsave(rows)",
    "rows = load({})\nif n not in rows:\n    rows[n] = 0\n    save(rows)",
    "rows = load({})\nrows.update({f'{n}': 0})\nsave(rows)",
    "rows = load({})\nrows.setdefault(n, []).append(0)\nsave(rows)",
    "rows = []\nfound = p.is_file()\nif found:\n    rows = json.loads(p.read_text())\nrows.append(n)\nsave(rows)",
    "text = p.read_text() if p.exists() else '[]'\nrows = json.loads(text)\nrows.append(n)\nsave(rows)",
    "if p.exists():\n    file = open(p)\n    rows = json.load(file)\n    file.close()\n    rows.append(n)\nelse:\n    rows = [n]\nsave(rows)",
    "rows = load([])\nrows.append(n)\nif p.exists():\n    p.rename('backup')\nsave(rows)",
    "def record():\n    rows = load([])\n    rows.append(n)\n    save(rows)\nrecord()",
]
CONTINUING = [
    "if p.exists():\n    cache = load([])\nelse:\n    cache = [n]\n    save(cache)\ncache.append(0)",
    "weights = load([0])\nfor i in range(1):\n    weights[i] = weights[i] + n\nsave(weights)",
    "rows = load([])\nstart = len(rows)\nfor epoch in range(start, 1):\n    rows.append(n)\nsave(rows)",
    "rows = load([])\nwhile len(rows) < 1:\n    rows.append(n)\nsave(rows)",
    "rows = load([])\nif len(rows) == 0:\n    rows.append(n)\nsave(rows)",
    "done = load({})\nfor key in 'a':\n    if key not in done:\n        done[key] = n\nsave(list(done.values()))",
    "if p.exists():\n    cache = load([])\nelse:\n    cache = [n]\n    save(cache)",
    "if p.exists():\n    cache = load([])\nelse:\n    cache = []\n    cache.append(n)\n    save(cache)",
]


@pytest.mark.parametrize("cell", COLLECTING)
def test_a_file_to_which_the_cell_adds_has_the_entries_of_all_jobs(sweep, cell):
    assert "share r.json" in sweep(cell)
    assert list(map(int, json.loads(Path("r.json").read_text()))) == [1, 2, 3]


@pytest.mark.parametrize("cell", CONTINUING)
def test_a_checkpoint_or_cache_is_the_jobs_own(sweep, cell):
    assert "--share-files" in sweep(cell)
    assert Path("r.json").read_text() == "[2]"


CONNECT = "db = sqlite3.connect('r.db', isolation_level=None)\n"
CREATE = "db.execute('create table t (n)')\n"
ENSURE = CONNECT + "db.execute('create table if not exists t (n)')\n"
INSERT = "db.execute('INSERT INTO t values (?)', [n])\n"
DATABASES = {
    ENSURE + INSERT + "print(db.execute('select * from t').fetchall())": [1, 2, 3],
    ENSURE + f"def record():\n    {INSERT}record()": [1, 2, 3],
    ENSURE + "db.execute('delete from t where n = ?', [n])\n" + INSERT: [1, 2, 3],
    f"is_new = not os.path.exists('r.db')\n{CONNECT}if is_new:\n    {CREATE}{INSERT}": [1, 2, 3],
    CONNECT + CREATE + INSERT: [2],
    ENSURE + INSERT + "total = db.execute('select sum(n) from t').fetchall()": [2],
    f"if os.path.exists('r.db'):\n    os.remove('r.db')\n{ENSURE}{INSERT}": [2],
    f"if not os.path.exists('r.db'):\n    {CONNECT}    {CREATE}    {INSERT}": [2],
}


@pytest.mark.parametrize("cell", DATABASES)
def test_a_database_is_shared_if_the_cell_only_adds_rows(sweep, cell):
    sweep(cell + "\ndb.close()")
    with contextlib.closing(sqlite3.connect("r.db")) as db:
        assert [n for (n,) in db.execute("select n from t")] == DATABASES[cell]


NUMBERING = [
    "out = Path('runs') / str(len(list(Path('runs').glob('*'))))",
    "number = len(os.listdir('runs')) if os.path.isdir('runs') else 0\nout = 'runs/%03d' % number",
    "old = glob.glob('runs/*')\nif old:\n    k = max(int(each[5:]) for each in old) + 1\nelse:\n    k = 0\nout = f'runs/{k}'",
    "Path('runs').mkdir(exist_ok=True)\nout = 'runs/r{}'.format(sum(1 for _ in Path('runs').iterdir()))",
    "ids = [0]\nfor name in glob.glob('runs/*'):\n    ids.append(int(name[5:]))\nout = f'runs/{max(ids) + 1}'",
    "def next_id():\n    return len(glob.glob('runs/*'))\nout = f'runs/{next_id()}'",
    "out = next(f'runs/{k}' for k in itertools.count() if not os.path.exists(f'runs/{k}'))",
    "out = Path('runs/train')\nif out.exists():\n    for k in range(2, 99):\n        out = f'runs/train{k}'\n        if not os.path.exists(out):\n            break",
    "for k in range(9):\n    out = f'runs/{k}'\n    try:\n        os.makedirs(out)\n        break\n    except FileExistsError:\n        pass",
]
FILL = "\nos.makedirs(out, exist_ok=True)\nPath(out, 'n').write_text(str(n))"


@pytest.mark.parametrize("cell", NUMBERING)
def test_each_job_gets_the_next_number(sweep, cell):
    assert sweep(cell + FILL) == ""
    assert [path.read_text() for path in sorted(Path().glob("runs/*/n"))] == list("123")


@pytest.mark.parametrize(
    "search", ["k = len(glob.glob('steps/*'))", "k = 0\nwhile os.path.exists(f'steps/{k}'):\n    k += 1"]
)
def test_a_job_does_not_resume_from_the_numbered_checkpoints_of_another(sweep, search):
    cell = search + "\nassert k == 0\nfor step in range(k, 2):\n    out = f'steps/{k}'"
    assert "--share-files" in sweep(cell + FILL)
