"""After a restart, a value that differs only by unseeded random numbers is restored, and an edit never is."""

# ruff: noqa: E501 - the cases are cells as people write them

from typing import NamedTuple

import pytest
from support.cells import RUN
from support.projects import project

pytestmark = pytest.mark.slow


class Case(NamedTuple):
    """Plain cells and the cell of a job. In them, ``<a|b>`` is ``a`` in one kernel and ``b`` in the next."""

    setup: str
    cell: str


LIBRARY = """
import time, datetime, logging
import numpy as np
log = logging.getLogger('lib')
SCALE = 1
TABLE = np.ones(1_000_000)
class Settings:
    scale = 1
def init(): log.debug('init'); return np.random.rand(3) * SCALE * Settings.scale
def from_table(): return np.random.choice(TABLE, 3) * np.random.rand()
def run_name(): return datetime.datetime.now().strftime('%F')
class Trainer:
    def __init__(self): self.weights = np.random.rand(3)
    def fit(self):
        self.started = time.time()
        return time.time() - self.started
"""
IMPORTS = """
import collections, datetime, os, random, time, uuid
from pathlib import Path
import h5py, numpy as np, pandas as pd, polars as pl
import lib
"""
BIG = "pd.DataFrame({'a': np.arange(600_000), 'b': 0.5})"
EDITS = {
    "class attribute": Case("class CFG: s = 1\nCFG.s = <1|2>\nw = np.random.rand(3) * CFG.s", "w"),
    "class": Case("class Net:\n    def __init__(self): self.w = random.random() * <1|2>\nw = Net().w", "w"),
    "global of __new__": Case("S = <1|2>\nclass C:\n    def __new__(cls): return random.random() + S\nw = C()", "w"),
    "global of __class_getitem__": Case("S = <1|2>\nclass C:\n    def __class_getitem__(cls, i): return random.random() + S\nw = C[0]", "w"),
    "function": Case("def k(): return <1|2>\ndef f(): return random.random() * k()\nw = f()", "w"),
    "global of a module": Case("lib.SCALE = <1|2>\nw = lib.init()\nlib.SCALE = 1", "w"),
    "class of a module": Case(
        "from lib import init, Settings\nSettings.scale = <1|2>\nw = init()\nSettings.scale = 1", "w"
    ),
    "alias of an input": Case("c = {'s': 1}; d = [c]\nd[0]['s'] = <1|2>\nw = random.random() * c['s']", "w"),
    "alias of the value": Case("w = np.random.rand(3); v = w[:2]\nv *= <1|2>", "w"),
    "alias of a large value": Case("w = np.random.rand(600_000); v = w[:2]\nv[0] = <1|2>", "w[0]"),
    "method": Case("w = np.random.rand(3)\n<w.sum()|w.sort()>", "w"),
    "change without an effect": Case("w = np.random.rand(3)\n<|w[w == 2] = 0>", "w"),
    "method of a large value": Case(f"w = {BIG}.sample(frac=1)\nw.sort_values('<a|b>', inplace=True)", "len(w)"),
    "unrecorded change": Case("w = [random.random(), 0]\nglobals()[chr(119)][1] = <1|2>", "w"),
    "branch not taken": Case("w = [random.random(), <1|2>]\nif not w: w = [random.random()]", "w"),
    "rebound": Case("w = pd.DataFrame({'a': [1, <2|3>, 4, 5, 6, 7, 8, 9]})\nw = w.sample(frac=1)", "w.a.sum()"),
    "large and rebound": Case(f"w = {BIG}\nw.loc[5, 'b'] = <1|2>\nw = w.sample(frac=1)", "w.b.sum()"),
    "shuffled in place": Case("w = [<1|2>, *range(20)]\nrandom.shuffle(w)", "w"),
    "folder": Case("w = pd.read_parquet('sales').sample(5)", "w.a.sum()"),
    "joined path": Case("D = Path('tables')\nw = pl.read_csv(D / 'd.csv').to_numpy() + np.random.rand()", "w"),
    "computed path": Case("w = np.random.rand() + h5py.File(f\"{'TRAIN'.lower()}.h5\")['x'][:]", "w"),
    "path in a dict": Case("c = {'data': 'tables/d.csv'}\nw = pl.read_csv(c['data']).to_numpy() + random.random()", "w"),
    "path in a file": Case("w = np.random.rand() + h5py.File(open('data.cfg').read().split()[-1])['x'][:]", "w"),
    "lazy table": Case("z = pl.scan_csv('tables/*.csv')\nw = z.collect().to_numpy() + random.random()", "w"),
    "library setting": Case(
        "np.set_printoptions(precision=<2|3>)\nw = np.array2string(np.random.rand(9))\nnp.set_printoptions(precision=8)",
        "w",
    ),
    "shape": Case("w = np.random.rand(os.stat('si' + str('ze')).st_size)", "w"),
    "variable in a query": Case(
        "low = <2|3>\nw = pd.DataFrame({'a': range(50)}).query('a > @low').sample(9)", "w"
    ),
    "variable by its name": Case("scale = <1|2>\nw = random.random() * globals()['scale']", "w"),
    "test set": Case("a, b = np.split(np.random.rand(4), 2)\nb = b.copy(); a = a.copy()\nb[0] = <1|2>", "a"),
    "large data of a module": Case("lib.TABLE[0] = <1|2>\nw = lib.from_table()", "w"),
    "date": Case("", "day = datetime.date.today()"),
    "time stamp": Case("", "stamp = time.time()"),
    "date in a function": Case("def name(): return time.strftime('%F')", "name()"),
    "date in a module": Case("", "lib.run_name()"),
    "date in a module of the job": Case("", "from other import run_name\nrun_name()"),
    "timer as data": Case("t1 = time.time()", "time.time() - t1, int(t1)"),
    "source of a module": Case("from edited import init\nw = init()", "w"),
}  # fmt: skip
NOISE = {
    "look": Case("w = pd.DataFrame({'a': range(50)}).sample(40)\n<|w.head(); w.describe(); n = w.a.skew(); print(w.to_csv())>", "len(w)"),
    "look in a function": Case("def show(x): print(x.cumsum())\nw = np.random.rand(9)\n<|show(w)>", "w"),
    "look at large data": Case(f"w = {BIG}.sample(frac=1)\n<|w.head(); print(len(w), w.describe())>\nv = w.a", "len(v)"),
    "look at the source": Case(f"d = {BIG}\n<|d.b.value_counts()>\nw = d.sample(9)", "len(w)"),
    "same content": Case("c = <{'s': 1}|dict(s=1)>\nw = random.random() * c['s']", "w"),
    "timer": Case("t0 = time.time()", "print(f'{time.time() - t0:.1f} s')"),
    "timer in a function": Case(
        "def since(s): return datetime.datetime.now() - s\nt2 = datetime.datetime.now()", "took = since(t2)"
    ),
    "own timer": Case("", "start = time.time()\nend = time.time()\nprint(end - start)"),
    "timer of an object": Case("trainer = lib.Trainer()", "len(trainer.weights)"),
    "saved file": Case("np.save('x.npy', np.arange(600_000))\nw = np.load('x.npy')\nnp.random.shuffle(w)", "w[0]"),
    "shape from a sample": Case("keep = np.random.rand(9000) < 0.5\nw = np.arange(9000)[keep]", "len(w)"),
    "text model": Case(
        """
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import SGDClassifier
from sklearn.model_selection import train_test_split
t3 = time.time()
texts = pd.DataFrame({'text': [f'word{n} ' + 'other ' * n for n in range(40)], 'y': [0, 1] * 20})
train, test = train_test_split(texts)
<|train.y.value_counts()>
vec = TfidfVectorizer(); X = vec.fit_transform(train.text); clf = SGDClassifier(random_state=0)
print(time.time() - t3)
""",
        "score = clf.fit(X, train.y).score(vec.transform(test.text), test.y)",
    ),
    "folder for outputs": Case(
        "os.makedirs('out', exist_ok=True); Path('out/notes').touch()\nw = [random.random(), 'out']",
        "Path(w[1], 'best').write_text('1')",
    ),
    "set": Case(
        "words = 'the quick brown fox jumps over a lazy dog'.split()\nvocab = list(set(words))\nstoi = {w: i for i, w in enumerate(vocab)}",
        "first = vocab[0]",
    ),
}  # fmt: skip


def variant(text, side):
    while "|" in text:
        before, _, rest = text.partition("<")
        choices, _, after = rest.partition(">")
        text = before + choices.split("|")[side] + after
    return text


def write_data(folder, side):
    import h5py
    import pandas as pd

    for name in ("sales", "tables"):
        (folder / name).mkdir(exist_ok=True)
    pd.DataFrame({"a": range(20)}).to_parquet(folder / "sales" / f"{side}.parquet")
    (folder / "tables" / "d.csv").write_text(f"a\n{side}\n")
    (folder / "data.cfg").write_text("train = train.h5")
    (folder / "size").write_text("x" * (side + 1))
    with h5py.File(folder / "train.h5", "w") as file:
        file["x"] = [side]
    for name in ("lib", "other"):
        (folder / f"{name}.py").write_text(LIBRARY)
    (folder / "edited.py").write_text(f"import random\ndef init(): return random.random() * {10**side}\n")


def test_only_noise_is_restored(tmp_path, monkeypatch):
    for name in ("h5py", "pandas", "polars", "pyarrow", "sklearn"):
        pytest.importorskip(name)
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    jobs = {name: set() for name in NOISE | EDITS}
    with project(tmp_path) as start:
        for side in (0, 1):
            write_data(tmp_path / "project", side)
            k = start()
            k.ok(IMPORTS)
            for name, case in (NOISE | EDITS).items():
                k.ok(variant(case.setup, side))
                seen = k.run(f"{RUN}{name!r}\n{case.cell}")
                assert seen.error is None, seen.text
                jobs[name].add(k.ok("_lakeshore"))
                if name == "set":
                    assert k.ok("stoi[first], vocab.index(first)") == "(0, 0)"
            k.close()
    assert {name for name, ids in jobs.items() if len(ids) == 1} == set(NOISE)
