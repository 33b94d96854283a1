"""`%%lakeshore run --grid` sweeps the values that a cell assigns."""

# ruff: noqa: E501 - the cases are cells as people write them

import ast

import pytest
from support.projects import project

pytestmark = pytest.mark.slow

TRAIN = """
lr = 9.0
open('runs', 'a').write('x')
for epoch in range(4):
    model['w'] += lr
    print(f'epoch {epoch} loss={8 - model["w"]}')
"""
SETTINGS = """
import argparse, collections, dataclasses, math, types
@dataclasses.dataclass(frozen=True, slots=True)
class Config:
    lr: float = 9.0
    depth: int = 1
class CFG:
    lr = 9.0
class Net:
    def __init__(self, cfg): self.cfg = cfg
    def rate(self): return self.cfg.lr
def fit(model, cfg): return cfg.depth
def uses_lr(): return lr
Point = collections.namedtuple('Point', 'lr')
lr, cfg, inherited = 9.0, Config(), CFG()
net, args = Net(cfg), argparse.Namespace(inner=Point(9.0))
settings = {'opt': {'lr': 9.0}, 'epochs': 2}
optimizer, other = {'lr': lr}, {'lr': cfg.lr}
"""


@pytest.fixture
def start(tmp_path):
    with project(tmp_path, reuses=True) as start:
        yield start


def sweep(kernel, options, cell, *columns):
    """Run a sweep to its end, and return what the cell has shown and the rows of these columns."""
    seen = kernel.run(f"%%lakeshore run {options}\n{cell.strip()}")
    assert seen.error is None, seen.text
    kernel.ok("ids = _lakeshore", "%lakeshore wait ids", "runs = %lakeshore table ids")
    return seen.text, ast.literal_eval(kernel.ok(f"runs[{list(columns)}].values.tolist()"))


def n_runs(kernel):
    return len((kernel.folder / "runs").read_text())


@pytest.mark.quick
def test_a_sweep_runs_only_its_new_combinations_and_load_takes_the_best(start):
    kernel = start()
    kernel.ok("lr, model = 9.0, {'w': 0.0}", "alias = model")
    _, rows = sweep(kernel, "--grid lr=[0.25,0.5]", TRAIN, "lr", "loss")
    assert rows == [[0.25, 7.0], [0.5, 6.0]]
    assert kernel.ok("lr, model") == "(9.0, {'w': 0.0})"

    kernel.ok("lr = 3.0")
    text, rows = sweep(kernel, "-n wider --grid lr=[0.125,0.25,0.5]", TRAIN, "lr", "loss")
    assert rows == [[0.125, 7.5], [0.25, 7.0], [0.5, 6.0]]
    assert "2 of 3" in text
    assert n_runs(kernel) == 3

    assert kernel.run("%lakeshore load --metric los").error == "UsageError"
    assert "best of 3" in kernel.run("%lakeshore load wider").text
    assert kernel.ok("lr, model, alias is model") == "(0.5, {'w': 2.0}, True)"
    text, rows = sweep(kernel, "--grid lr=[0.25,0.5]", TRAIN, "lr", "loss")
    assert rows == [[0.25, 5.0], [0.5, 4.0]]
    assert "`model`" in text
    assert kernel.ok("worst = runs.iloc[0]", "%lakeshore load worst", "lr, model") == "(0.25, {'w': 3.0})"


def test_the_value_reaches_each_kind_of_place_and_the_notebook_keeps_its_own(start):
    kernel = start()
    (kernel.folder / "config.py").write_text("LR = 9.0")
    (kernel.folder / "trainer.py").write_text("import config\ndef rate(): return config.LR")
    kernel.ok("import config, trainer")
    kernel.ok(SETTINGS, "state = lambda: repr([lr, cfg, CFG.lr, vars(inherited), args, settings])")
    before = kernel.ok("state()")
    targets = ["lr", "inherited.lr", 'settings["opt"]["lr"]']
    options = " ".join(f"--grid {target}=[{n}]" for n, target in enumerate(targets))
    cell = "".join(f"{target} = 9.0\n" for target in targets)
    sweep(kernel, options, cell + "got = uses_lr(), inherited.lr, settings['opt']['lr']")
    assert kernel.ok("state()") == before
    assert kernel.ok("%lakeshore load ids", "got, lr, inherited.lr") == "((0, 1, 2), 0, 1)"

    cell = "config.LR = CFG.lr = 9.0\nprint(f'loss={trainer.rate() + CFG.lr}')"
    assert (
        "same assignment"
        in kernel.run(f"%%lakeshore run --grid config.LR=[1] --grid CFG.lr=[2]\n{cell}").text
    )
    cell = cell.replace("LR = CFG", "LR = 9.0\nCFG")
    _, rows = sweep(kernel, "--grid config.LR=[0.5,1.5] --grid CFG.lr=[2,4]", cell, "loss")
    assert rows == [[2.5], [4.5], [3.5], [5.5]]
    assert kernel.ok("%%lakeshore run\ntrainer.rate(), CFG.lr") == "(9.0, 9.0)"

    cell = """%%time
rate, size = 0.1, (1,
    2)
own = dict(decay=0.1)
made = Config(depth=2)
class Local:
    width = 1
act = math.sin
parsed = argparse.ArgumentParser().parse_args([])
got = rate, size, own['decay'], made, Local.width, act, parsed.seed
"""
    targets = ["rate", "size", "own.decay", "made.lr", "Local.width", "parsed.seed"]
    options = " ".join(f"--grid {target}=[{n}]" for n, target in enumerate(targets))
    _, rows = sweep(kernel, f"{options} --grid act=[math.cos]", cell, "rate", "made.lr", "act")
    assert rows == [[0, 3, "cos"]]
    assert kernel.ok("%lakeshore load ids", "got == (0, 1, 2, Config(3, 2), 4, math.cos, 5)") == "True"


REFUSED = [
    ("lr=[1,2]", "x = uses_lr()", "Move `lr, cfg, inherited = (9.0, Config(), CFG())` (cell 2)"),
    ("lr=[1,2]", "x = optimizer['lr']", "such as `optimizer, other = "),
    ("lr=[1,2]", "lr = lr / 2\nx = lr", "Move `lr, cfg"),
    ("lr=[1,2]", "lr *= 2\nx = lr", "Move `lr, cfg"),
    ("lr=[1,2]", "def f(lr): return lr\nx = f(1)", "Move `lr, cfg"),
    ("cfg.lr=[1,2]", "x = cfg.lr", "Move `lr, cfg"),
    ("settings.epochs=[1,2]", "x = settings", "Move `settings = {"),
    ("api_key=[1,2]", "x = api_key", "Move line 1 of cell 3"),
    ("lr=[1,2]", "if True:\n    lr = 1\nx = lr", "unindented"),
    ("lr=[1,2]", "for lr in (1, 2):\n    x = uses_lr()", "unindented"),
    ("epoch=[1,2]", "epochs = 3\nx = epochs", "Did you mean"),
    ("math.tau=[1,2]", "x = math.tau", "`math.tau = ...`"),
    ("own.lrr=[1,2]", "own = dict(lr=1)\nx = dict(**own)", "does not name"),
    ("lr=[1,2]", "lr = 1\nx = optimizer['lr']", "never reads"),
    ("lr=[1,2]", "lr = 1\nlr = 2\nx = lr", "line 3 overwrites"),
    ("lr=[1,2]", "lr = 1\nfor lr in (1, 2):\n    x = uses_lr()", "line 3 overwrites"),
    ("own.lr=[1,2]", "own = dict(lr=1)\nown['lr'] = 2\nx = own", "line 3 overwrites"),
    ("lr=[1] depth=[2]", "lr = 1\nx = lr", "--grid depth"),
    ("lr=[1] --grid lr=[2]", "lr = 1\nx = lr", "twice"),
    ("lr=[]", "lr = 1\nx = lr", "list of values"),
    ("lr=[1,(n for n in [])]", "lr = 1\nx = lr", "cannot be sent"),
    ("f(lr)=[1]", "x = lr", "expected a variable"),
    ("lr=range(2000)", "lr = 1\nx = lr", "at most 1,000"),
    ("lr=range(50) --grid n=range(40)", "lr, n = 1, 1\nx = lr + n", "2,000"),
]  # fmt: skip


def test_a_value_that_the_cell_does_not_assign_and_read_is_an_error_and_nothing_is_stored(start):
    kernel = start()
    kernel.ok(SETTINGS, "api_key = 'hunter2-hunter2'")
    for options, cell, expected in REFUSED:
        seen = kernel.run(f"%%lakeshore run --grid {options}\n{cell}")
        assert seen.error == "UsageError", (options, cell, seen.text)
        assert expected in seen.text and "hunter2" not in seen.text, (options, cell, seen.text)
    kernel.ok("from itertools import count")
    for values in ("range(10**9)", "range(1000000000)", "count()"):
        assert "at most 1,000" in kernel.run(f"%%lakeshore run --grid lr={values}\nlr = 1\nx = lr").text
    assert kernel.ok("rows = %lakeshore ls", "len(rows), lr") == "(0, 9.0)"
    for reading in ("eval('lr')", "globals()['lr']", "uses_lr()"):
        _, rows = sweep(kernel, "--grid lr=[1]", f"lr = 2\nprint('loss=', {reading}, sep='')", "loss")
        assert rows == [[1]]
    text, _ = sweep(kernel, "--grid lr=[1]", "lr = 2\nx = optimizer['lr'] * lr")
    assert "do not repeat `optimizer, other = " in text


def test_a_change_in_place_by_an_earlier_cell_is_refused_and_right_once_it_is_moved(start):
    kernel = start()
    data = "A = np.ones((3_000_000, 2)); A[1234567, 0] = 1000.0"
    kernel.ok("import numpy as np\nclip = 5.0", data, "np.minimum(A, clip, A);")
    cell = "print(f'loss={float(A.max())} limit={clip}')"
    seen = kernel.run(f"%%lakeshore run --grid clip=[2.0,50.0]\n{cell}")
    assert seen.error == "UsageError"
    assert "`clip = 5.0` (cell 2)" in seen.text and "`np.minimum(A, clip, A)` (cell 4)" in seen.text
    kernel.ok(data)
    text, rows = sweep(
        kernel, "--grid clip=[2.0,50.0]", f"clip = 5.0\nnp.minimum(A, clip, A)\n{cell}", "loss"
    )
    assert rows == [[2.0], [50.0]]
    assert "do not repeat" not in text


@pytest.mark.long
def test_jobs_start_alike_from_a_held_model_and_resume_with_their_value(start):
    kernel = start(LAKESHORE_LARGE_VARIABLE="1M", LAKESHORE_SNAPSHOT_EVERY="0")
    kernel.ok("import os, random, numpy as np", "%%lakeshore run\nweights = np.zeros(500_000)")
    cell = """
lr = 9
first = random.random() + np.random.rand() + weights[0]
for epoch in range(4):
    if epoch == 2 and not os.path.exists(f'crashed-{lr}'):
        os.mkdir(f'crashed-{lr}')
        os.kill(os.getpid(), 9)
    os.makedirs(f'steps/{os.urandom(8).hex()}')
    weights += lr
    print(f'epoch {epoch} loss={10 - weights[0]} first={first}')
"""
    _, rows = sweep(kernel, "--grid lr=[1,2]", cell, "loss", "first")
    assert [loss for loss, _ in rows] == [6, 2]
    assert rows[0][1] == rows[1][1]
    assert len(list((kernel.folder / "steps").iterdir())) == 8
    assert kernel.ok("float(weights[0])") == "0.0"


@pytest.mark.long
def test_after_a_restart_new_combinations_start_from_the_model_of_the_earlier_ones(start):
    setup = "import random\nlr, model = 9.0, {'w': random.random()}"
    first = start()
    weight = float(first.ok(setup, "model['w']"))
    sweep(first, "--grid lr=[0.25]", TRAIN)
    first.close()
    second = start()
    second.ok(setup)
    _, rows = sweep(second, "--attach --grid lr=[0.5,0.25]", TRAIN, "loss")
    assert rows == [[pytest.approx(6 - weight)], [pytest.approx(7 - weight)]]
    assert n_runs(second) == 2
