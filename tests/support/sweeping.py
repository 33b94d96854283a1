"""Compare each job of a sweep with a plain Run All in a copy of the directory.

A notebook is a list of cells. The last one is swept. It has ``VALUE`` where the swept value is typed in, and
assigns `result`.
"""

from __future__ import annotations

import ast
import contextlib
import json
import pickle
import shutil
import sqlite3
import tempfile
from pathlib import Path
from typing import NamedTuple

LOG = "log.txt"
"""A file to which jobs append. The notebook gets the rows of all jobs."""
_FIRST_ROW = "yesterday"


class Outcome(NamedTuple):
    """The text of an expression after a run, and the text files of its directory."""

    value: str
    files: dict[str, str]


def typed(cells, value):
    return [cell.replace("VALUE", repr(value)) for cell in cells]


def text_files(folder):
    return {path.relative_to(folder).as_posix(): path.read_text() for path in folder.rglob("*.txt")}


def run_all(plain, folder, cells, values, check="result"):
    """Return the outcome of each value in the kernel `plain`. Call this before a cell changes `folder`."""
    outcomes = []
    for value in values:
        copy = Path(tempfile.mkdtemp(dir=plain.folder))
        shutil.copytree(folder, copy, dirs_exist_ok=True)
        text = plain.ok("%reset -f", f"%cd {copy}", *typed(cells, value), check)
        outcomes.append(Outcome(text, text_files(copy)))
    assert len({outcome.value for outcome in outcomes}) == len(values), "the values must matter"
    return outcomes


def start_sweep(kernel, cell, name, values, options="q"):
    """Start a sweep, which must not be refused, and return the ids of its jobs."""
    cell = cell.replace("VALUE", "None")
    kernel.ok(f'%%lakeshore run {options} --grid "{name}={values!r}"\n{cell}')
    return ast.literal_eval(kernel.ok("list(_lakeshore)"))


def check_jobs(kernel, folder, ids, expected, check="result"):
    """Load each job in turn, and compare the notebook's variables and files with its plain run."""
    kernel.ok("%lakeshore wait _lakeshore")
    for id, outcome in zip(ids, expected, strict=True):
        value = kernel.ok(f"%lakeshore load {id}", check)
        assert value == outcome.value, f"job: {value}\nplain: {outcome.value}"
        files = text_files(folder)
        for name, text in outcome.files.items():
            if name == LOG:
                rows = [row for each in expected for row in each.files[LOG].splitlines()[1:]]
                assert sorted(files[LOG].splitlines()) == sorted([_FIRST_ROW, *rows]), files[LOG]
            else:
                assert files.get(name) == text, f"{name}: job: {files.get(name)!r}, plain: {text!r}"
    extra = set(text_files(folder)).difference(*(outcome.files for outcome in expected))
    assert not extra, f"no plain run leaves {extra}"


def same_as_run_all(kernel, plain, folder, cells, name, values, check="result"):
    """Run the earlier cells, sweep the last cell, and check each job."""
    expected = run_all(plain, folder, cells, values, check)
    *earlier, last = cells
    kernel.ok(*earlier)
    ids = start_sweep(kernel, last, name, values)
    check_jobs(kernel, folder, ids, expected, check)


TRAINING = [
    "import os, random\nfrom pathlib import Path\ntarget = float(Path('target.txt').read_text())",
    """\
width = VALUE
random.seed(0)
weights = [random.random() for _ in range(width)]
bias = random.random()
optimizer = {'weights': weights, 'rate': 0.5}
Path('config.txt').write_text(f'width {width}')
if os.path.exists('best.txt'):
    bias = float(Path('best.txt').read_text())
for epoch in range(4):
    error = sum(weights) + bias - target
    optimizer['weights'][0] -= optimizer['rate'] * error * random.random()
    Path('best.txt').write_text(str(error))
    with open('log.txt', 'a') as log:
        print(epoch, error, file=log)
    # end of the epoch
Path(f'weights-{len(weights)}.txt').write_text(str(weights))
result = weights, bias, Path('config.txt').read_text()
""",
]
"""A notebook in which a sweep of `width` needs separate files."""


_BEFORE_COLLECTING = """
import csv, glob, json, os, pickle, sqlite3
from pathlib import Path
def load_scores():
    if not os.path.exists('old.json'):
        return {}
    return json.loads(Path('old.json').read_text())
Path('old.json').write_text('{"0": 0}')
early = sqlite3.connect('early.db')
early.execute('create table t (n)')
"""
_COLLECTING = """\
n = 1
try:
    with open('all.pkl', 'rb') as file:
        rows = pickle.load(file)
except FileNotFoundError:
    rows = []
rows.append(n)
with open('all.pkl', 'wb') as file:
    pickle.dump(rows, file)

scores = load_scores()
scores[n] = 0
Path('draft').write_text(json.dumps(scores))
os.replace('draft', 'old.json')

if not os.path.exists('begun.json'):
    Path('begun.json').write_text('[]')
with open('begun.json', 'r+') as file:
    begun = json.load(file) + [n]
    file.seek(0)
    json.dump(begun, file)

table = list(csv.reader(open('out/all.csv'))) if os.path.exists('out/all.csv') else [['n']]
table.append([n])
os.makedirs('out', exist_ok=True)
with open('out/all.csv', 'w') as file:
    csv.writer(file).writerows(table)

db = sqlite3.connect('new.db')
db.execute('pragma journal_mode=wal')
db.execute('create table if not exists t (n)')
for each in (db, early):
    each.execute('insert into t values (?)', [n])
    each.commit()

os.makedirs('runs', exist_ok=True)
counted = f'runs/exp{len(os.listdir("runs"))}'
highest = max((int(name[4:]) for name in glob.glob('top_*')), default=-1)
following = f'top_{highest + 1}'
free = 0
while os.path.exists(f'tries/{free}'):
    free += 1
for place in (counted, following, f'tries/{free}'):
    os.makedirs(place)
    Path(place, 'n').write_text(str(n))

assert not os.path.exists('best.pt')
Path('best.pt').write_text(str(n))
"""


def check_collected(kernel, folder, queue):
    """Sweep a cell that collects results in the usual ways, and check that `load` keeps those of all jobs."""
    kernel.ok(_BEFORE_COLLECTING)
    ids = start_sweep(kernel, _COLLECTING, "n", [1, 2, 3], queue)
    kernel.ok("%lakeshore wait _lakeshore", f"%lakeshore load {ids[1]}")
    assert (folder / "best.pt").read_text() == "2"
    assert pickle.loads((folder / "all.pkl").read_bytes()) == [1, 2, 3]
    assert list(json.loads((folder / "old.json").read_text())) == list("0123")
    assert (folder / "begun.json").read_text() == "[1, 2, 3]"
    assert (folder / "out/all.csv").read_text().split() == list("n123")
    for name in ("new.db", "early.db"):
        with contextlib.closing(sqlite3.connect(folder / name)) as db:
            assert db.execute("select n from t").fetchall() == [(1,), (2,), (3,)], name
    for stem in ("runs/exp", "top_", "tries/"):
        assert [(folder / f"{stem}{number}/n").read_text() for number in range(3)] == list("123")


def write_inputs(folder):
    """Write the files that exist before `TRAINING` or a generated notebook runs."""
    (folder / "target.txt").write_text("7")
    (folder / LOG).write_text(f"{_FIRST_ROW}\n")
