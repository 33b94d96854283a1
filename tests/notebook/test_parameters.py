"""The small values that a `%%lakeshore run` cell reads, or sets at its top, count as its arguments."""

import ast
import subprocess
import sys

import pytest
from support.projects import project

pytestmark = pytest.mark.slow

SETTINGS = """
import argparse, collections, dataclasses, enum, pathlib, numpy as np
@dataclasses.dataclass(frozen=True, slots=True)
class Config:
    depth: int = 2
    layers: tuple = (8, 4)
    @property
    def costly(self):
        raise SystemExit('a property ran')
class CFG:
    folds = 5
class Mode(enum.Enum):
    FAST = 1
class Model:
    def __init__(self): self.width = 3
    def fit(self): pass
cfg, model, unread = Config(), Model(), 7
args = argparse.Namespace(mode=Mode.FAST, out=pathlib.Path('runs'), api_key='hunter2', max_tokens=16)
settings = {'opt': {'decay': np.float64(0.5)}, 'data': np.zeros(3), 'url': 'postgres://me:hunter2@db/x'}
point = collections.namedtuple('Point', 'x y')(1, 2)
vocabulary = {str(n): n for n in range(1000)}
password, pin, losses, scale = 'hunter2', 4321, [0.5], 3
def scaled(x): return x * scale
"""
CELL = """%%lakeshore run
epochs, rate = 3, 10**-2
extra = dict(warmup=4)
best, loss = 0, 8.0
used = cfg, CFG, model, args, settings, point, vocabulary, password, pin
for epoch in range(epochs):
    loss = best = scaled(lr)
    losses.append(loss)
    print(f'epoch {epoch} loss={loss}')
"""


@pytest.mark.quick
def test_parameters_are_in_tables_and_searches_and_credentials_are_not(tmp_path):
    with project(tmp_path) as start:
        kernel = start()
        kernel.ok(SETTINGS, "ids = []")
        for lr in (0.25, 0.5):
            kernel.ok(f"lr = {lr}", CELL, "ids.append(_lakeshore)")
        kernel.ok("runs = %lakeshore table ids", "runs = runs.drop(columns=['state', 'seconds', 'error'])")
        assert kernel.ok("runs['lr'].tolist(), runs['loss'].tolist()") == "([0.25, 0.5], [0.75, 1.5])"
        assert ast.literal_eval(kernel.ok("runs.to_dict('records')[0]")) == {
            "lr": 0.25,
            "scale": 3,
            "epochs": 3,
            "rate": 0.01,
            "extra.warmup": 4,
            "loss_": 8.0,
            "cfg.depth": 2,
            "cfg.layers": (8, 4),
            "CFG.folds": 5,
            "point.x": 1,
            "point.y": 2,
            "args.mode": "FAST",
            "args.out": "runs",
            "args.max_tokens": 16,
            "settings.opt.decay": 0.5,
            "loss": 0.75,
        }

        kernel.ok("rows = %lakeshore ls --arg lr=0.5")
        assert kernel.ok("[row['id'] for row in rows] == ids[1:]") == "True"
        shown = kernel.run("%lakeshore show _lakeshore").text
        assert "'cfg.depth': 2" in shown
        assert "hunter2" not in shown
        store = kernel.ok("import lakeshore.planes.default as d; str(d.default_plane().path)").strip("'")
        command = [sys.executable, "-m", "lakeshore.cli", "ls", "--plane", store, "--arg", 'cfg["depth"]=2']
        assert "lr=0.25" in subprocess.run(command, capture_output=True, text=True, check=True).stdout

        kernel.ok("%%lakeshore run\n%%time\nlr = 0.125\n!true\nx = lr", "runs = %lakeshore table _lakeshore")
        assert kernel.ok("runs['lr'].tolist()") == "[0.125]"
