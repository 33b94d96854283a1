"""The cells of a notebook that trains with plain DDP. Its batches are the same on any number of ranks."""

DATA = """\
import os, pathlib, signal, time, torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler
from lakeshore import run

class Points(Dataset):
    def __init__(self):
        self.x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    def __len__(self):
        return len(self.x)
    def __getitem__(self, n):
        return {"x": self.x[n], "labels": self.x[n].sum(0, keepdim=True).sin()}

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
    def forward(self, x, labels):
        return {"loss": nn.functional.mse_loss(self.layers(x), labels)}

points = Points()

def loss_of(net):
    return net(**next(iter(DataLoader(points, len(points)))))["loss"].item()

def wait_to_be_killed():
    if run.invocation_id and run.attempt == 1:
        pathlib.Path(f"{run.invocation_id}-{os.environ['RANK']}.pid").write_text(str(os.getpid()))
        time.sleep(600)
"""
DDP = """\
def train(at_third_epoch=lambda: None):
    n_ranks, rank = int(os.environ.get("WORLD_SIZE", 1)), int(os.environ.get("RANK", 0))
    model = net = Net()
    optimizer = torch.optim.Adam(net.parameters(), 0.05)
    saved = run.resume({"epoch": 0})
    if saved["epoch"]:
        net.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
    print("starting at epoch", saved["epoch"])
    if n_ranks > 1:
        dist.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(net)
    sampler = DistributedSampler(points, n_ranks, rank)
    loader = DataLoader(points, 16 // n_ranks, sampler=sampler, num_workers=1, persistent_workers=True)
    for epoch in range(saved["epoch"], 5):
        sampler.set_epoch(epoch)
        for batch in loader:
            optimizer.zero_grad()
            model(**batch)["loss"].backward()
            optimizer.step()
        yield {"epoch": epoch, "loss": loss_of(net)}
        if epoch == 2:
            at_third_epoch()
        run.checkpoint({"epoch": epoch + 1, "model": net.state_dict(), "optimizer": optimizer.state_dict()})
    return model
"""
