"""`%%lakeshore run --background`, and `%lakeshore load` of its job."""

import contextlib
import os
import signal

import pytest
from support.cells import COUNT, HOLD, RUN
from support.far_plane import FAR, FarPlane
from support.projects import project
from support.waiting import wait_until

BACKGROUND = "%%lakeshore run q --background\n"
LOAD = "%lakeshore load _lakeshore"
REPLACED = "which the notebook had changed"
UNLOADED = "does not see the results"
MODEL = """
import numpy as np
class Net:
    def __init__(self):
        self.w = np.zeros(3)
class Optimizer:
    def __init__(self, w):
        self.w, self.steps = w, 0
    def step(self, lr):
        self.w += lr
        self.steps += 1
cfg = {'lr': 0.5}
model = Net()
opt = Optimizer(model.w)
alias, weights = model, model.w
"""
TRAIN = "for epoch in range(2):\n    opt.step(cfg['lr'])\nreport = {'cfg': cfg, 'model': model}"
STATE = "model.w.tolist(), opt.w is model.w, alias is model, weights is model.w, report['model'] is model"


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    with project(tmp_path_factory.mktemp("background")) as start:
        yield lambda **env: start(LAKESHORE_LARGE_VARIABLE="1M", **env)


@pytest.fixture(scope="module")
def shared_kernel(start):
    return start()


@pytest.fixture
def k(shared_kernel):
    shared_kernel.ok("%reset -f", "!rm -f runs go")
    return shared_kernel


def go(k):
    (k.folder / "go").touch()


def runs(k):
    return len((k.folder / "runs").read_text())


def said(k, code):
    seen = k.run(code)
    assert seen.error is None, seen.text
    return seen.text


@pytest.mark.quick
def test_a_cell_returns_at_once_and_is_loaded_in_place(k):
    cell = BACKGROUND + HOLD + "!true\n" + TRAIN
    k.ok(MODEL, "def predict():\n    return model.w.sum()", cell)
    id = k.ok("_lakeshore").strip("'")
    for reader in ("model.w", "alias", "predict()", "x = model\ny = model"):
        assert said(k, reader).count("a background job that may change") == 1
    assert f"%lakeshore load {id[-8:]}" in k.run("report").text
    assert UNLOADED not in said(k, "1 + 1")
    assert f"attached to job {id[-8:]}" in said(k, cell)

    go(k)
    k.ok("%lakeshore wait _lakeshore")
    assert "has changed `model`" in said(k, "model, cfg")
    assert UNLOADED not in said(k, "cfg")
    assert f"{UNLOADED} of a background job" in said(k, RUN + "seen = model.w.tolist()")
    assert k.ok("seen") == "[0.0, 0.0, 0.0]"
    assert REPLACED not in said(k, f"%lakeshore load {id}")
    assert k.ok(STATE) == "([1.0, 1.0, 1.0], True, True, True, True)"
    assert UNLOADED not in said(k, "model")
    assert "already has" in said(k, f"%lakeshore load {id}")
    assert k.ok(RUN + "model.w.tolist(), opt.steps") == "([1.0, 1.0, 1.0], 2)"
    assert runs(k) == 1
    assert k.ok(cell, LOAD, STATE) == "([2.0, 2.0, 2.0], True, True, True, True)"


def test_a_setting_that_the_notebook_has_changed_stays_and_does_not_reach_the_results(k):
    k.ok(MODEL, "import random\nrandom.seed(0)", BACKGROUND + "random.random()\n" + TRAIN)
    k.ok("cfg['lr'] = 9\ncfg['layers'] = [1, 2]\ndrawn = [random.random() for _ in range(5)]")
    assert "other values of `cfg`" in said(k, LOAD)
    assert k.ok(STATE) == "([1.0, 1.0, 1.0], True, True, True, True)"
    assert k.ok("cfg['lr'], report['cfg'], random.random() in drawn") == "(9, {'lr': 0.5}, False)"
    assert k.ok(RUN + "cfg['lr'], report['cfg'], opt.w is model.w") == "(9, {'lr': 0.5}, True)"


def test_changes_of_the_notebook_are_neither_mixed_with_those_of_the_job_nor_lost(k):
    k.ok(
        MODEL,
        "epoch, report = -1, None",
        BACKGROUND + TRAIN,
        "model.w[0] = 7\nmodel.note = 'mine'\nepoch = 40",
    )
    text = said(k, LOAD)
    assert f"`epoch`, `model`, `opt`, {REPLACED}" in text
    assert "`alias`" in text
    assert k.ok(STATE) == "([1.0, 1.0, 1.0], True, False, False, True)"
    assert k.ok("hasattr(model, 'note'), alias.w.tolist(), epoch") == "(False, [7.0, 0.0, 0.0], 1)"
    assert k.ok("_lakeshore_replaced['model'] is alias, _lakeshore_replaced['epoch']") == "(True, 40)"

    k.ok("model.w += 1")
    assert REPLACED in said(k, LOAD)
    assert k.ok("model.w.tolist(), opt.steps") == "([1.0, 1.0, 1.0], 2)"
    k.ok("model.w += 1")
    assert f"`model`, {REPLACED}" in said(k, LOAD + " model")


def test_an_array_is_not_rebuilt_from_memory_that_the_notebook_has_changed(k):
    k.ok("import numpy as np\nwhole = np.zeros(4)\nhead = whole[:2]")
    k.ok(BACKGROUND + "rest = whole[2:]\nn = len(head)", "whole[3] = 5", LOAD)
    assert k.ok("rest.tolist(), whole.tolist()") == "([0.0, 0.0], [0.0, 0.0, 0.0, 5.0])"


def test_the_results_of_two_jobs_of_one_cell_replace_each_other_in_place(k):
    k.ok(MODEL, BACKGROUND + TRAIN, "first = _lakeshore\ncfg['lr'] = 2", BACKGROUND + TRAIN)
    assert REPLACED not in said(k, LOAD)
    assert k.ok(STATE) == "([4.0, 4.0, 4.0], True, True, True, True)"
    assert REPLACED not in said(k, "%lakeshore load first")
    assert k.ok(STATE + ", opt.steps") == "([1.0, 1.0, 1.0], True, True, True, True, 2)"


def test_the_results_of_another_cell_are_not_lost_silently(k):
    k.ok("scores = {}", BACKGROUND + "scores['a'] = 1", "first = _lakeshore", BACKGROUND + "scores['b'] = 2")
    k.ok("%lakeshore load first")
    assert f"`scores`, {REPLACED}" in said(k, LOAD)
    assert k.ok("scores, _lakeshore_replaced") == "({'b': 2}, {'scores': {'a': 1}})"


@pytest.mark.long
@pytest.mark.parametrize("has_panel", [True, False])
def test_a_killed_worker_is_replaced(start, k, has_panel):
    first = k if has_panel else start()
    # Each attempt makes a directory, because the next one undoes changes to files.
    cell = BACKGROUND + f"import os\nos.mkdir(f'pids-{has_panel} {{os.getppid()}} {{os.getpid()}}')\n" + HOLD
    id = first.ok(cell + f"x = {has_panel}", "_lakeshore").strip("'")
    k.wait_for("runs")
    if not has_panel:
        first.close()
    (marker,) = k.folder.glob(f"pids-{has_panel} *")
    for pid in marker.name.split()[1:]:
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)
    if has_panel:
        wait_until(lambda: len(list(k.folder.glob(f"pids-{has_panel} *"))) == 2)
    go(k)
    assert k.ok(f"%lakeshore load {id}", "x") == str(has_panel)


def test_a_failed_job_gives_its_variables_and_says_that_it_failed(k):
    k.ok("log = []\nsame = log", BACKGROUND + "log.append(1)\n1 / 0\nlog.append(2)")
    assert "the end of the cell: ZeroDivisionError" in said(k, LOAD)
    assert k.ok("same") == "[1]"


@pytest.mark.long
def test_a_new_kernel_reuses_and_loads_the_job(start, k):
    setup = MODEL + "model.w += np.random.rand(3)\nbefore = model.w.copy()"
    cell = BACKGROUND + HOLD + TRAIN + "\nassert before.any()"
    old = start()
    id = old.ok(setup, cell, "_lakeshore").strip("'")
    before = old.ok("before.tolist()")
    old.close()

    new = start()
    new.ok(setup)
    assert f"attached to job {id[-8:]}" in new.run(cell, answer="y").text
    go(k)
    assert REPLACED not in said(new, LOAD)
    assert new.ok("before.tolist()") == before
    assert new.ok(f"np.allclose(model.w, before + 1), ({STATE})[1:]") == "(True, (True, True, True, True))"
    new.close()
    assert runs(k) == 1
    assert k.ok(f"%lakeshore load {id}", "opt.w is model.w, opt.steps") == "(True, 2)"


def test_the_live_objects_of_the_worker_do_not_leak_the_changes_of_an_unloaded_job(k):
    k.ok("import numpy as np", RUN + "big = np.zeros(500_000)\nsmall = [0]")
    k.ok(BACKGROUND + "big += 1\nsmall.append(1)\nimport sqlite3\ndb = sqlite3.connect(':memory:')")
    k.ok("job = _lakeshore\nview = big[:2]")
    assert k.ok(RUN + "float(big[0]), small") == "(0.0, [0])"
    assert REPLACED not in said(k, "%lakeshore load job")
    assert k.ok("view.tolist(), small") == "([1.0, 1.0], [0, 1])"
    assert k.ok(RUN + "float(big[0]), small") == "(1.0, [0, 1])"

    k.ok(BACKGROUND + "import sqlite3\nother = sqlite3.connect(':memory:')", LOAD)
    assert k.ok(RUN + "other.execute('select 1').fetchone()") == "(1,)"


def test_a_cell_runs_after_another_job_with_the_variables_of_now(k):
    k.ok("log = []", BACKGROUND + HOLD + "log.append(1)\nscore = 1\nopen('score', 'w').write('1')")
    k.ok("first = _lakeshore")
    seen = k.run("%%lakeshore run q --after first\nprint(score)")
    assert "reads `score`, which an earlier job" in seen.text
    cell = "%%lakeshore run q --background --priority 9 --after first\nseen = open('score').read(), len(log)"
    assert UNLOADED in said(k, cell)
    assert "attached to" in said(k, cell)
    go(k)
    assert k.ok(LOAD, "seen") == "('1', 0)"

    k.ok(BACKGROUND + "1 / 0", "bad = _lakeshore")
    assert k.run("%%lakeshore run q --after bad\nx = 1").error == "InvocationFailed"
    assert k.ok("%%lakeshore run q --after-any bad\n1 + 1") == "2"
    assert "--background" in k.run("%%lakeshore run --detach\nx = 1").text


@pytest.mark.long
def test_notifications(start, k):
    notified = start(LAKESHORE_NOTIFY=f"touch {k.folder / 'told'}")
    notified.ok("log = []", "%%lakeshore run told --background --notify\nlog.append(1)")
    id = notified.ok("_lakeshore").strip("'")
    assert f"{UNLOADED} of a background job" in said(notified, "%%lakeshore run told\nlen(log)")
    assert notified.ok(f"%lakeshore load {id}", "len(log)") == "1"
    wait_until((k.folder / "told").exists)
    notified.close()


@pytest.mark.long
def test_large_variables_stay_with_a_distant_worker(start, tmp_path):
    far = FarPlane(tmp_path)
    background = FAR.replace("\n", " --background\n")
    try:
        k = start(LAKESHORE_URL=far.url)
        k.ok("import numpy as np\nstep = 1", FAR + "big = np.random.default_rng(0).random(500_000) + 10")
        k.ok(background + COUNT + "big += step", "job = _lakeshore\nstep = 5")
        assert k.ok(FAR + "int(big[0])") == "10"
        assert REPLACED not in said(k, "%lakeshore load job")
        assert k.ok(FAR + "int(big[0])") == "11"
        assert far.n_bytes < 1_000_000

        k.ok(background + "big *= 2", "big[0] = -1")
        assert f"`big`, {REPLACED}" in said(k, LOAD)
        assert k.ok("int(big[0]), int(_lakeshore_replaced['big'][0])") == "(23, -1)"
        k.close()
    finally:
        far.close()
