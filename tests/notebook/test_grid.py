"""`%%lakeshore run --grid` sweeps an unchanged cell."""

# ruff: noqa: E501 - the cases are cells as people write them

import ast

import pytest
from support.projects import project

pytestmark = pytest.mark.slow

TRAIN = """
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
    with project(tmp_path) as start:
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
    targets = ["lr", "cfg.lr", "inherited.lr", "args.inner.lr", 'settings["opt"]["lr"]']
    options = " ".join(f"--grid {target}=[{n}]" for n, target in enumerate(targets))
    sweep(kernel, options, "got = uses_lr(), net.rate(), inherited.lr, args.inner.lr, settings['opt']['lr']")
    assert kernel.ok("state()") == before
    assert kernel.ok("%lakeshore load ids", "got, cfg.lr, net.cfg is cfg") == "((0, 1, 2, 3, 4), 1, True)"

    cell = "print(f'loss={trainer.rate() + CFG.lr}')"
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


USELESS = [
    ("lr=[1,2]", "x = 1", "never reads"),
    ("epoch=[1,2]", "epochs = 3\nx = epochs", "epochs"),
    ("cfg.lrr=[1,2]", "x = cfg.lr", "Did you mean"),
    ("settings.epoch=[1,2]", "x = settings", "Did you mean"),
    ("settings.epochs=[1,2]", "x = settings['opt'], settings.get('opt')", "never reads"),
    ("cfg.depth=[1,2]", "x = cfg.lr", "never reads"),
    ("own.lr=[1,2]", "own = dict(lr=1, n=2)\nx = own['n']", "never reads"),
    ("own.lrr=[1,2]", "own = dict(lr=1)\nx = dict(**own)", "does not name"),
    ("lr=[1,2]", "lr = 1\nlr = 2\nx = lr", "line 3 overwrites"),
    ("lr=[1,2]", "for lr in (1, 2):\n    x = uses_lr()", "line 2 overwrites"),
    ("settings.epochs=[1,2]", "for n in (1, 2):\n    settings['epochs'] = n\n    x = settings['epochs']", "line 3 overwrites"),
    ("lr=[1,2]", "def f(lr): return lr\nx = f(1)", "never reads"),
    ("lr=[1,2]", "lr = 1\nx = optimizer['lr']\nprint(f'lr={lr}')", "`optimizer`"),
    ("math.tau=[1,2]", "x = math.tau", "not sent"),
    ("lr=[1] depth=[2]", "x = lr", "--grid depth"),
    ("lr=[1] --grid lr=[2]", "x = lr", "twice"),
    ("lr=[]", "x = lr", "list of values"),
    ("lr=[1,(n for n in [])]", "x = lr", "cannot be sent"),
    ("f(lr)=[1]", "x = lr", "expected a variable"),
    ("lr=range(2000)", "x = lr", "at most 1,000"),
    ("lr=range(50) --grid cfg.lr=range(40)", "x = lr + cfg.lr", "2,000"),
]  # fmt: skip


def test_a_value_that_cannot_affect_the_cell_is_an_error_and_nothing_is_stored(start):
    kernel = start()
    kernel.ok(SETTINGS)
    for options, cell, expected in USELESS:
        seen = kernel.run(f"%%lakeshore run --grid {options}\n{cell}")
        assert seen.error == "UsageError", (options, cell, seen.text)
        assert expected in seen.text, (options, cell, seen.text)
    kernel.ok("from itertools import count")
    for values in ("range(10**9)", "range(1000000000)", "count()"):
        assert "at most 1,000" in kernel.run(f"%%lakeshore run --grid lr={values}\nx = lr").text
    assert kernel.ok("rows = %lakeshore ls", "len(rows), lr") == "(0, 9.0)"
    text, _ = sweep(kernel, "--grid lr=[1]", "lr = 2\nx = optimizer['lr'] * lr")
    assert "`optimizer` got" in text


@pytest.mark.long
def test_jobs_start_alike_from_a_held_model_and_resume_with_their_value(start):
    kernel = start(LAKESHORE_LARGE_VARIABLE="1M", LAKESHORE_SNAPSHOT_EVERY="0")
    kernel.ok("import os, random, numpy as np\nlr = 9", "%%lakeshore run\nweights = np.zeros(500_000)")
    cell = """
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
    _, rows = sweep(second, "--grid lr=[0.5,0.25]", TRAIN, "loss")
    assert rows == [[pytest.approx(6 - weight)], [pytest.approx(7 - weight)]]
    assert n_runs(second) == 2
