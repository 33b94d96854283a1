"""Store what the other samples lack: PyTorch objects, frames, a member's tree, and calls with a project.

``python -m released.make_samples DIR`` wrote ``DIR/samples.tar.gz``, once, with 1aec0384. It needs `support`
of that commit. `test_samples.py` finishes the work with today's code. The archive has:

- ``home``, with the durable kernel of ``project/train.ipynb``, and a store whose jobs are named below.
- ``project``, the directory of those jobs. ``editable/repo`` is a package that was installed with ``-e``.
- ``server`` and ``service``, the homes of a control plane and its worker, which has a tree of member ``a``.
"""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

from support.editable import Editable
from support.kernel import Kernel
from support.notebook import notebooks
from support.processes import stop_workers
from support.waiting import wait_until

from lakeshore import Dispatch, HttpDispatch, SyncQueue
from lakeshore.server import Options, create_app
from lakeshore.server.run import background
from lakeshore.server.tokens import Tokens

TOP = Path("/tmp/lakeshore-released-samples")
"""Snapshots, kernels and trees belong to their directories, so the archive is unpacked where it was made."""
HOME, PROJECT = TOP / "home", TOP / "project"
CLI = [sys.executable, "-m", "lakeshore.cli"]

MODEL = """import os, torch
from torch.utils.data import DataLoader, TensorDataset

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(()))
    def forward(self, x):
        return self.weight * x

def build():
    model, order = Net(), torch.Generator().manual_seed(1)
    model.register_forward_hook(lambda module, inputs, output: output + 1)
    loader = DataLoader(TensorDataset(2.0 ** torch.arange(6)), shuffle=True, generator=order)
    return model, torch.optim.SGD(model.parameters(), lr=1), loader

def step(model, optimizer, x):
    optimizer.zero_grad()
    (-model(x)).sum().backward()
    optimizer.step()

def fit(model, optimizer, loader):
    attempts = ''
    for n, (x,) in enumerate(loader):
        first = os.path.isdir('../making')
        if n == 3 and first: os._exit(1)
        step(model, optimizer, x)
        attempts += 'A' if first else 'b'
    return attempts

model, optimizer, loader = build()"""
"""Each batch adds another power of two to the weight, so exactly one whole epoch makes it 63."""
FAILING = """from IPython.display import HTML, display
def check(model, batch):
    display(HTML('<b>checking</b>'))
    losses = {'last': model(batch).sum()}
    raise ValueError('diverged')
job = check(model, torch.ones(2))"""
SCHEDULE = """import numpy as np, lakeshore
def total(tensor, array):
    return float(tensor.sum() + array.sum())
call = lakeshore.thunk(total, torch.arange(4.0), np.arange(6).reshape(2, 3).T)
lakeshore.SyncQueue('nightly').schedule(call, '0 3 29 2 *')"""
"""Only a call with the same digests replaces a schedule that has no explicit name."""

NEIGHBOR = """SCALE = 1
class Scaler:
    def __init__(self, offset): self.offset = offset
    def apply(self, x): return SCALE * x + self.offset
"""
RATES = "RATE = 1\nNAMES = []\ndef current():\n    return RATE, NAMES\n"
CHANGES = """import neighbor, lab.rates
neighbor.SCALE, lab.rates.RATE = 10, 0.5
lab.rates.NAMES.append('warm')
scaler = neighbor.Scaler(3)
def describe(scaler):
    from lab.rates import current
    return scaler.apply(2), isinstance(scaler, neighbor.Scaler), current()"""

MEMBER = """import os
from pathlib import Path
from lakeshore import SyncQueue, thunk

def prepare():
    Path('prepared.txt').write_text(Path('input.txt').read_text().upper())

def append():
    for n in range(4):
        first = os.path.isdir({making!r})
        if n == 2 and first: os._exit(1)
        with open('steps.txt', 'a') as file:
            file.write('A' if first else 'b')
    return Path('steps.txt').read_text()

def use():
    return Path('input.txt').read_text(), Path('prepared.txt').read_text()

SyncQueue('team').submit(thunk(prepare), id='prepared')
SyncQueue('team').submit(thunk(append).with_options(resume=True, retries=0), id='appending')
SyncQueue('waiting').submit(thunk(use), id='using')"""


def wait_for(q):
    wait_until(lambda: not q.count("queued") and not q.count("running"), 240)


def store_models(q):
    with Kernel(PROJECT, HOME) as kernel:
        kernel.ok("%load_ext lakeshore", "%lakeshore worker start gpu --detach", MODEL)
        kernel.ok(
            "%%lakeshore submit gpu -q --name built\njob = build()",
            f"%%lakeshore submit gpu -q --name failed --retries 0\n{FAILING}",
            "%%lakeshore submit gpu -q --name call --resume --retries 0\n"
            "def train():\n    parts = build()\n    return fit(*parts), parts[0].weight.item()\n"
            "job = train()",
            "%%lakeshore run gpu --name cell --background\nattempts = fit(model, optimizer, loader)",
            "%%lakeshore submit later -q --name arguments\n"
            "def predict(model, loader):\n    return sum(model(x).item() for x, in loader)\n"
            "job = predict(model, loader)",
            SCHEDULE,
        )
        wait_for(q)
    stop_workers(HOME)


def store_kernel():
    with notebooks(PROJECT, HOME) as open_notebook:
        open_notebook().ok(MODEL, "batches = iter(loader)\nstep(model, optimizer, *next(batches))")
        subprocess.run([*CLI, "kernel", "stop", "train.ipynb"], cwd=PROJECT, check=True)


def store_calls_with_a_project():
    lab = Editable(TOP / "editable")
    lab.write("rates.py", RATES)
    (PROJECT / "neighbor.py").write_text(NEIGHBOR)
    with lab.kernel(PROJECT, HOME) as kernel:
        kernel.ok(
            CHANGES,
            "%%lakeshore submit project -q --name captured\njob = describe(scaler)",
            "%%lakeshore submit project -q --name neighbor\njob = scaler.apply(4)",
            "%%lakeshore submit project -q --name editable\njob = lab.rates.current()",
        )
    shutil.rmtree(TOP / "editable/env")


@contextlib.contextmanager
def team_worker(url, token, queue):
    """Run the worker of the control plane."""
    env = {"LAKESHORE_HOME": str(TOP / "service"), "LAKESHORE_URL": url, "LAKESHORE_CLIENT_TOKEN": token}
    command = [*CLI, "worker", "start", "--allow-pickled", "--queue", queue]
    with subprocess.Popen(command, env=os.environ | env, cwd=TOP / "service") as worker:
        try:
            yield
        finally:
            worker.terminate()


def store_tree():
    """The member's directory is gone before the worker starts, so its jobs run in a tree."""
    laptop = TOP / "laptop"
    (laptop / "study").mkdir(parents=True)
    (laptop / "study/input.txt").write_text("data")
    with Dispatch(TOP / "server/dispatch.sqlite") as store, background(create_app(store, Options())) as url:
        member, _ = Tokens(store).create(ns="default", role="producer", name="a", user="a")
        worker, _ = Tokens(store).create(ns="default", role="worker", name="service", user=None)
        env = {"LAKESHORE_URL": url, "LAKESHORE_CLIENT_TOKEN": member}
        with Kernel(laptop / "study", laptop / "home", env=env) as kernel:
            kernel.ok("%load_ext lakeshore", MEMBER.format(making=str(TOP / "making")))
        shutil.rmtree(laptop)
        with team_worker(url, worker, "team"), contextlib.closing(HttpDispatch(url, token=member)) as plane:
            wait_for(SyncQueue("team", dispatch=plane))
    (TOP / "tokens.json").write_text(json.dumps([member, worker]))


def is_kept(item):
    return item if not item.isdev() and "__pycache__" not in item.name else None


if __name__ == "__main__":
    archive_path = Path(sys.argv[1], "samples.tar.gz").resolve()
    for name in ("home", "project", "making", "server", "service"):
        (TOP / name).mkdir(mode=0o700, parents=True)
    os.environ.update(LAKESHORE_HOME=str(HOME), LAKESHORE_SNAPSHOT_EVERY="0")
    with Dispatch(HOME / "dispatch.sqlite") as default:
        store_models(SyncQueue("gpu", dispatch=default))
    store_calls_with_a_project()
    store_kernel()
    store_tree()
    (TOP / "making").rmdir()
    with tarfile.open(archive_path, "w:gz") as archive:
        archive.add(TOP, ".", filter=is_kept)
    shutil.rmtree(TOP)
