"""After a restart, `%%lakeshore run` finds the earlier job, and names the inputs that differ."""

# ruff: noqa: E501 - the cases are cells as people write them

import os
import subprocess
import sys

import pytest
from integration import served
from support import postgres_server
from support.cells import COUNT, HOLD, RUN
from support.projects import kill_in, project

pytestmark = pytest.mark.slow


@pytest.fixture
def start(tmp_path):
    with project(tmp_path, reuses=True) as start:
        yield start


def runs(kernel):
    return len((kernel.folder / "runs").read_text())


@pytest.mark.quick
def test_after_a_kill_the_same_cell_attaches_to_its_job(start):
    setup = "import random; random.seed(1)\nmodel = {'init': random.random()}; lr = 0.1; models = [model]"
    cell = RUN + "print('before', model['init'])\n" + HOLD + "print('after'); model['lr'] = lr"
    first = start()
    init = first.ok("%lakeshore worker start q", setup, "model['init']")
    kill_in(first, cell)
    second = start()
    second.ok(setup)
    seen = second.run(cell, then=(second.folder / "go").touch, once="attached to job")
    assert f"before {init}\nafter" in "".join(content.get("text", "") for _, content in seen.outputs)
    assert "attached to job" in seen.text
    assert second.ok("models[0]['init'], models[0]['lr']") == f"({init}, 0.1)"
    assert runs(second) == 1
    second.ok(cell)
    assert runs(second) == 2


def test_what_an_earlier_run_left_in_the_kernel_is_no_input(start):
    setup = "weights = held = [0.5]\ndef fit(): log.append(1)"
    cell = "log = []; fit()\nfor epoch in range({}):\n    loss = [epoch]; weights.append(epoch)\nprint(loss)"
    first = start()
    first.ok(setup, RUN + cell.format(1), "import json.tool, os; print(weights)", setup)
    before = first.ok(RUN + COUNT + cell.format(2), "held, loss, log")
    second = start()
    assert second.ok(setup, RUN + COUNT + cell.format(2), "held, loss, log") == before
    assert runs(second) == 1


@pytest.mark.long
def test_which_differences_are_named(start):
    """Each case has a cell of its own; the first kernel runs all with one input, the second with another."""
    pytest.importorskip("numpy")
    draw = "import random, numpy as np, os, time\n"
    cases = {  # name: (first setup, second setup, cell, whether no difference is found)
        "same": ("a = {'x', 'y', 'z'}", "a = {'z', 'y'} | {'x'}", "len(a)", True),
        "unused": ("b, other = 1, 1", "b, other = 1, 2", "b", True),
        "value": ("lr = 0.1", "lr = 0.2", "lr", False),
        "function": ("def f(): return 1", "def f(): return 2", "f()", False),
        "global of a function": ("g = 1\ndef h(): return g", "g = 2\ndef h(): return g", "h()", False),
        "draw": ("c = [random.random()]",) * 2 + ("c", False),
        "version of a package": ("import importlib.metadata as md",) * 2 + ("md.version('numpy')", True),
        "variable of the kernel": ("", "", "os.environ['SIDE']", False),
        "file that appeared": ("", "open('best', 'w').close()", "os.path.exists('be' + str('st'))", False),
        "pattern of a command": (
            "os.mkdir('d')",
            "open('d/a.txt', 'w').close()",
            "found = !ls d/*.txt",
            False,
        ),
        "output overwritten": (
            "",
            "open('model', 'w').write('b')",
            "with open('model', 'w') as o: o.write('a')",
            False,
        ),
        "own checkpoint": ("", "", "os.path.exists('ckpt') or open('ckpt', 'w').close()", True),
        "clock": ("t = time.time()",) * 2 + ("t", False),
        "file": ("", "", "open('i' + 'n').read()", False),
        "file of a command": ("", "", "text = !cat in", False),
        "file written again": ("open('same', 'w').write('s')",) * 2 + ("open('same').read()", True),
        "folder": ("os.mkdir('data')", "open('data/new', 'w').close()", "os.listdir('data')", False),
        "output removed": ("", "os.remove('out')", "open('out', 'w').close()", False),
        "failed": ("", "", "os.stat('later')", False),
        "seed": ("random.seed(1)", "random.seed(2)", "random.random()", False),
        "seed that is not used": ("", "", "'no draw'", True),
        "environment": ("os.environ['MODE'] = 'a'", "os.environ['MODE'] = 'b'", "os.getenv('MODE')", False),
    }
    for side in (0, 1):
        k = start(SIDE=str(side))
        (k.folder / "in").write_text(str(side))
        k.ok(draw)
        for name, case in cases.items():
            k.ok(case[side])
            k.run(f"{RUN}open({name + '.runs'!r}, 'a').write('x')\n{case[2]}")
        k.close()
    reused = {name: (k.folder / f"{name}.runs").read_text() == "x" for name in cases}
    assert reused == {name: case[3] for name, case in cases.items()}


@pytest.mark.long
def test_kernels_that_share_a_worker_keep_their_own_environments(start):
    cell = RUN + "import os\n[os.getenv('ONLY_' + name) for name in 'AB']"
    assert start(ONLY_A="a").ok(cell) == "['a', None]"
    assert start(ONLY_B="b").ok(cell + "[:]") == "[None, 'b']"


@pytest.mark.long
def test_attach_gives_a_new_kernel_the_trained_model_and_its_optimizer(start):
    pytest.importorskip("torch")
    setup = """
import torch
from torch.utils.data import DataLoader, TensorDataset
X = torch.randn(40, 2)
loader = DataLoader(TensorDataset(X, X.sum(1, keepdim=True)), batch_size=10, shuffle=True)
class Net(torch.nn.Linear):
    def __init__(self): super().__init__(2, 1)
model = Net(); opt = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
"""
    step = "for x, y in loader:\n    opt.zero_grad(); loss = (model(x) - y).pow(2).mean(); loss.backward(); opt.step()"
    attach = "%%lakeshore run q --attach\n"
    cells = setup, attach + COUNT + step, attach + "more = 1\n" + step
    check = "model.weight.tolist(), X[0].tolist(), opt.param_groups[0]['params'][0] is model.weight"
    before = start().ok(*cells, check)
    second = start()
    assert second.ok(*cells, check) == before
    assert runs(second) == 1


def test_fresh_starts_a_new_job_and_variables_are_loaded_the_next_morning(start):
    first = start()
    first.ok(
        RUN + COUNT, "%%lakeshore submit q --wait --name night\nmodel = {'w': 3}\nlosses = [0.5]\nprint(1)"
    )
    second = start()
    second.ok("%%lakeshore run q --fresh\n" + COUNT)
    assert runs(second) == 2
    assert second.ok("%lakeshore load night", "model, losses") == "({'w': 3}, [0.5])"


@pytest.fixture(params=["http", "postgres"])
def shared_plane(request, tmp_path):
    """The environment of a plane that others can write to."""
    if request.param == "postgres":
        yield {"LAKESHORE_URL": postgres_server.shared_dsn(), "LAKESHORE_NAMESPACE": "cells"}
        return
    with served.Process(tmp_path / "server") as server:
        yield {"LAKESHORE_URL": server.url, "LAKESHORE_CLIENT_TOKEN": server.token}


@pytest.mark.variants("http")
def test_on_a_shared_plane_consent_is_given_once_before_the_job(start, shared_plane, tmp_path):
    command = [sys.executable, "-m", "lakeshore.daemon", "--queue", "q", "--allow-pickled"]
    env = {**os.environ, **shared_plane, "LAKESHORE_HOME": str(tmp_path / "worker")}
    with subprocess.Popen(command, cwd=tmp_path, env=env, stderr=subprocess.DEVNULL) as worker:
        try:
            k = start(**shared_plane)
            setup, cell = "model = [bytes(3_000_000)]", COUNT + "model.append(model[0] + b'x'); print('ran')"
            k.ok(setup)
            assert k.run(RUN + cell).error == "PickleRefused"
            assert not (k.folder / "runs").exists()
            assert "ran" in k.run(RUN + cell, answer="y").text
            k = start(**shared_plane)
            assert k.ok(setup, RUN + cell, "len(model[1])") == "3000001"
            assert runs(k) == 1
            (k.folder / "runs").unlink()
            cell = "%%lakeshore run q --on-interrupt cancel\nepoch = 1\n" + HOLD
            assert k.run(cell, then=k.interrupt).error == "InvocationCancelled"
            assert k.ok("epoch") == "1"
        finally:
            worker.terminate()
