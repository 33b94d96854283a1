"""The runs of a cell in real kernels: comparing, renaming, ranking and exporting them."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from support.projects import project

TRAIN = """%%lakeshore
for epoch in range(5):
    val_loss = {formula}
    print(f"epoch {{epoch}} val_loss={{val_loss:.3f}}")
"""
DIPS = TRAIN.format(formula="abs(1 - lr * epoch)")
EDITED = TRAIN.format(formula="abs(1 - lr * epoch) + 0.25")


@pytest.fixture
def start(tmp_path):
    with project(tmp_path) as start:
        yield start


def command_line(kernel, *words):
    env = {**os.environ, "LAKESHORE_HOME": str(kernel.home)}
    command = [sys.executable, "-m", "lakeshore.cli", *words]
    return subprocess.run(command, env=env, cwd=kernel.folder, capture_output=True, text=True)


@pytest.mark.quick
def test_the_runs_of_an_edited_cell(start):
    k = start()
    assert "%%lakeshore run" in k.run("%lakeshore compare").text
    k.ok("ids = []")
    for lr, cell in ((0.125, DIPS), (0.5, DIPS), (0.125, EDITED)):
        k.ok(f"lr = {lr}", cell, "ids.append(_lakeshore)")
        k.ok(f"%%lakeshore run\nreport = 'checked ' + str({lr})")
    k.ok("dip = ids[1]", "%lakeshore rename dip 'fast, unstable'")

    text = k.run("runs = %lakeshore compare --text").text
    assert k.ok("runs == ids") == "True"
    assert "best val_loss 0.5 with lr=0.125" in text and "fast, unstable" in text
    assert "-     val_loss = abs(1 - lr * epoch)\n" in text
    assert "+     val_loss = abs(1 - lr * epoch) + 0.25" in text
    text = k.run("%lakeshore compare 'fast, unstable' --text --rank best -n 2").text
    assert "best val_loss 0 at any step with lr=0.5" in text and "--limit 3" in text

    k.ok("best = %lakeshore table runs --rank best", "last = %lakeshore table runs --rank last")
    assert (
        k.ok("best[['lr', 'best_val_loss']].values.tolist()") == "[[0.5, 0.0], [0.125, 0.5], [0.125, 0.75]]"
    )
    assert k.ok("last.val_loss.tolist(), last['name'].iloc[-1]") == "([0.5, 0.75, 1.0], 'fast, unstable')"
    k.ok("row = best.iloc[0]", "val_loss = None", "%lakeshore load row")
    assert k.ok("val_loss") == "1.0"
    assert "Did you mean val_loss?" in k.run("%lakeshore table runs --metric val_los").text
    k.ok("curves = %lakeshore curves runs")
    assert k.ok("list(curves), len(curves)") == "(['id', 'lr', 'epoch', 'val_loss'], 15)"
    assert k.ok("curves[curves.id == dip].val_loss.tolist()") == "[1.0, 0.5, 0.0, 0.5, 1.0]"
    assert k.ok("curves.lr.tolist()[::5]") == "[0.125, 0.5, 0.125]"
    assert "fast, unstable" in k.run("%lakeshore ls").text


@pytest.mark.long
def test_a_run_that_continues_another_one_says_so(start):
    pytest.importorskip("torch")
    k = start()
    create = "model = torch.nn.Linear(1, 1)\nopt = torch.optim.SGD(model.parameters(), lr=cfg['lr'])"
    train = """%%lakeshore run
for epoch in range(cfg['epochs']):
    loss = (model(x) - 5).square().sum()
    opt.zero_grad(); loss.backward(); opt.step()
print('loss:', loss.item())
"""
    k.ok("import torch\ncfg, x = {'lr': 0.01, 'epochs': 2}, torch.ones(1)", f"%%lakeshore run\n{create}")
    k.ok(train, "%lakeshore rename _lakeshore one", "cfg['lr'] = 0.1")
    k.ok(train, "%lakeshore rename _lakeshore two", create, train, "%lakeshore rename _lakeshore three")

    text = k.run("runs = %lakeshore compare --text").text
    assert "two continued from `model`, `opt` of one\n" in text and text.count("continued") == 1
    assert "two continued from `model`, `opt` of job " in k.run("%lakeshore compare two three --text").text
    k.ok("table = %lakeshore table runs")
    assert k.ok("table[['cfg.lr', 'opt.lr']].values.tolist()") == "[[0.01, 0.01], [0.1, 0.01], [0.1, 0.1]]"

    k.ok("large, ids = torch.nn.Embedding(5000, 1000), []")
    for keep in ("", "--keep none", ""):
        k.ok(f"%%lakeshore run {keep}\nlarge.weight.data += 1", "ids.append(_lakeshore)")
    assert k.run("%lakeshore compare ids --text").text.count("continued from `large` of cell-") == 2


def test_changes_outside_the_cell_are_shown(start):
    k = start()
    (k.folder / "scaling.py").write_text("FACTOR = lambda: 1\n")
    network = "password = 'x{0}'\nclass Net:\n    def loss(self):\n\n        return {0}\nmodel = Net()"
    cell = "%%lakeshore run{}\nwidth = 1\nprint('loss:', model.loss() * scaling.FACTOR() * width)"
    k.ok("import importlib, scaling", network.format(0.5), cell.format(""))
    (k.folder / "scaling.py").write_text("FACTOR = lambda: 100\n")
    k.ok("importlib.reload(scaling)", network.format(0.25), cell.format(" --grid width=[2,3]"))
    k.ok("%lakeshore wait _lakeshore")

    text = k.run("runs = %lakeshore compare --text").text
    assert k.ok("len(runs)") == "3" and text.count("code changed") == 1
    assert "-         return 0.5\n" in text and "+         return 0.25" in text
    assert "+ import scaling" in text and "password" not in text

    k.ok("sweep = _lakeshore", "%lakeshore rename _lakeshore by-width", "t = %lakeshore table by-width")
    assert k.ok("list(t.index) == sweep, set(t['name'])") == "(True, {'by-width'})"
    k.ok("%lakeshore rename by-width wider", "%lakeshore load wider")
    assert k.ok("width") == "2"
    assert "one job or one sweep" in k.run("%lakeshore rename runs all").text

    assert "Did you mean --background?" in k.run("%%lakeshore run background -n baseline\nx = 1").text
    assert "Did you mean" not in k.run("%%lakeshore run --queue background\nx += 1").text
    assert k.ok("x") == "2"
    for typo, name in (("baselin", "baseline"), ("widr", "wider")):
        assert f"Did you mean {name}?" in k.run(f"%lakeshore load {typo}").text


@pytest.mark.long
def test_a_generated_name_stays_in_its_notebook(start, tmp_path):
    cats, dogs = (start(JPY_SESSION_NAME=str(tmp_path / f"{name}.ipynb")) for name in ("cats", "dogs"))
    cats.ok("%%lakeshore run\nmodel = 'cats'")
    dogs.ok("%%lakeshore run\nmodel = 'dogs'", "%%lakeshore run\nmodel = 'more dogs'")

    assert cats.ok("model = None", "%lakeshore load cell-2", "model") == "'cats'"
    assert cats.ok("t = %lakeshore table cell-2", "list(t.index) == [_lakeshore]") == "True"
    for command in (
        "load",
        "table",
        "curves",
        "compare",
        "logs",
        "stream",
        "cancel",
        "delete",
        "tag",
        "wait",
    ):
        seen = cats.run(f"%lakeshore {command} cell-3")
        assert seen.error == "UnknownInvocation" and "dogs.ipynb" in seen.text, command
    refused = command_line(cats, "cancel", "cell-2")
    assert refused.returncode and "cats.ipynb" in refused.stderr

    assert command_line(cats, "rename", "cell-3", "shared").returncode == 0
    assert cats.ok("%lakeshore load shared", "model") == "'more dogs'"
