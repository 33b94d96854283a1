"""Each launcher of the guide trains on two ranks, and a cancellation ends them."""

import contextlib
import importlib.util

import pytest
from support.cells import RUN
from support.projects import project
from support.started_programs import Programs

from lakeshore import Dispatch

TRAIN = """\
import os, time, torch

def report(tag):
    total = torch.ones(1)
    torch.distributed.all_reduce(total)
    assert total.item() == 2 and torch.distributed.get_backend() == "gloo"
    with open(f"{tag}-{torch.distributed.get_rank()}.pid", "w") as file:
        file.write(str(os.getpid()))

def train(tag):
    torch.distributed.init_process_group("gloo")
    report(tag)
    time.sleep(600)

if __name__ == "__main__":
    train("torchrun")
"""
CELLS = {
    "torchrun": "!{sysconfig.get_path('scripts')}/torchrun --nproc-per-node 2 --master-port {port} train.py",
    "accelerate": """\
import accelerate, train
accelerate.notebook_launcher(train.train, ["accelerate"], num_processes=2, use_port=str(port))
""",
    "lightning": """\
import lightning, time, torch, train
class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)
    def training_step(self, batch):
        if self.global_step == 1:
            train.report("lightning")
        time.sleep(0.1)
        return self.layer(batch).sum()
trainer = lightning.Trainer(
    accelerator="cpu", devices=2, strategy="ddp_notebook", max_epochs=-1, barebones=True
)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(100, 1)))
""",
}
FREE_PORT = """\
import socket, sysconfig
with socket.create_server(("127.0.0.1", 0)) as probe:
    port = probe.getsockname()[1]
del probe
"""


@pytest.fixture(scope="module")
def kernel(tmp_path_factory):
    """A kernel that has imported nothing, since only its worker needs the libraries."""
    if not all(map(importlib.util.find_spec, ("torch", "accelerate", "lightning"))):
        pytest.skip("needs torch, accelerate and lightning, which `python3 tasks.py test all` installs")
    with project(tmp_path_factory.mktemp("ranks")) as start:
        kernel = start()
        (kernel.folder / "train.py").write_text(TRAIN)
        yield kernel


@pytest.mark.long
@pytest.mark.parametrize("launcher", CELLS)
def test_cancelling_a_cell_ends_its_ranks(kernel, launcher):
    kernel.ok(FREE_PORT)
    (kernel.folder / "runs").touch()
    with contextlib.closing(Programs(kernel.folder)) as programs:

        def cancel():
            programs.started(launcher, 2, timeout=240)
            assert len(programs.running(launcher)) == 2
            with contextlib.closing(Dispatch(str(kernel.home / "dispatch.sqlite"))) as plane:
                (row,) = plane.invocations("q", state="running")
                plane.cancel(row["id"])

        assert "cancelled" in kernel.run(RUN + CELLS[launcher], then=cancel).text
        programs.ended(launcher)
    for path in kernel.folder.glob("*.pid"):
        path.unlink()
