"""Sweeps of PyTorch notebooks equal a plain Run All. The tests share two kernels and a worker."""

# ruff: noqa: E501 - the cases are cells as people write them

import importlib.util

import pytest
from support.projects import project
from support.sweeping import run_all, same_as_run_all, start_sweep

pytestmark = pytest.mark.skipif(
    not all(map(importlib.util.find_spec, ["torch", "transformers", "accelerate"])),
    reason="needs libraries that `python3 tasks.py test all` installs",
)

DATA = """
import os, torch
from torch import nn
torch.manual_seed(0)
X = torch.randn(16, 2)
y = X.sum(1, keepdim=True)
def step(model, opt, X=X, y=y):
    opt.zero_grad()
    loss = (model(X) - y).pow(2).mean()
    loss.backward()
    opt.step()
    return round(loss.item(), 4)
"""
MODEL = "model = nn.Linear(2, 1)\nopt = torch.optim.SGD(model.parameters(), lr=lr)\n"
LOOP = (
    "for epoch in range(3):\n    result = step(model, opt)\n    print(f'epoch {epoch} val_loss={result}')\n"
)
SAVE = "    torch.save(model.state_dict(), 'best.pt')\n"
RELOAD = "model.load_state_dict(torch.load('best.pt'))\n"
BUILT = {
    "optimizer": ("lr", [0.2, 0.01], ["lr = VALUE", MODEL, LOOP]),
    "loader": ("batch_size", [4, 8], [
        "lr = 0.1\nbatch_size = VALUE",
        MODEL + "loader = torch.utils.data.DataLoader(list(zip(X, y)), batch_size=batch_size)",
        "seen = 0\nfor batch in loader:\n    result = step(model, opt, *batch)\n    seen += batch_size",
    ]),
    "model": ("hidden", [2, 8], [
        "hidden = VALUE",
        "layers = [nn.Linear(2, hidden), nn.Tanh(), nn.Linear(hidden, 1)]\nmodel = nn.Sequential(*layers)",
        "name = f'mlp-{hidden}'\nprint(name)\nopt = torch.optim.SGD(model.parameters(), lr=0.1)\n" + LOOP,
    ]),
    "seed": ("seed", [1, 2], [
        "lr = 0.1\nseed = VALUE\ntorch.manual_seed(seed)", MODEL + LOOP + "row = {'seed': seed, 'loss': result}",
    ]),
    "dict": ("lr", [0.2, 0.01], ["lr = VALUE", "config = {'lr': lr}", MODEL.replace("=lr", "=config['lr']") + LOOP]),
    "dataclass": ("cfg.lr", [0.2, 0.01], [
        "from dataclasses import dataclass\n@dataclass\nclass Config:\n    lr: float\ncfg = Config(lr=VALUE)",
        MODEL.replace("=lr", "=cfg.lr"),
        "print(cfg)\n" + LOOP,
    ]),
    "TrainingArguments": ("lr", [0.2, 0.01], [
        ("from transformers import Trainer, TrainingArguments\nclass Line(nn.Linear):\n    def forward(self, x, labels):\n"
        "        return {'loss': (super().forward(x) - labels).pow(2).mean()}"),
        "lr = VALUE",
        "args = TrainingArguments('out', learning_rate=lr, save_strategy='no', report_to=[], use_cpu=True)",
        ("trainer = Trainer(Line(2, 1), args, train_dataset=[{'x': a, 'labels': b} for a, b in zip(X, y)])\n"
        "result = round(trainer.train().training_loss, 4)"),
    ]),
}  # fmt: skip


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    with project(tmp_path_factory.mktemp("sweeps")) as start:
        yield start


@pytest.fixture(scope="module")
def plain(start):
    return start(HF_HUB_OFFLINE="1")


@pytest.fixture(scope="module")
def kernel(start):
    return start(HF_HUB_OFFLINE="1")


@pytest.fixture
def folder(kernel, tmp_path):
    kernel.ok("%reset -f", f"%cd {tmp_path}")
    return tmp_path


@pytest.mark.long
def test_a_job_does_not_continue_from_the_checkpoint_of_another(kernel, plain, folder):
    cell = MODEL + "if os.path.exists('best.pt'):\n    " + RELOAD + LOOP + SAVE + RELOAD
    check = "result, torch.load('best.pt')"
    same_as_run_all(kernel, plain, folder, [DATA, "lr = VALUE\n" + cell], "lr", [0.2, 0.01], check)


def test_load_brings_the_file_of_the_best_job(kernel, plain, folder):
    cells = [DATA, "lr = VALUE\n" + MODEL + LOOP + SAVE]
    check = "lr, torch.load('best.pt')"
    (expected,) = run_all(plain, folder, cells, [0.2], check)
    kernel.ok(*cells[:-1])
    start_sweep(kernel, cells[-1], "lr", [0.02, 0.2, 0.01])
    assert kernel.ok("%lakeshore load", check) == expected.value


@pytest.mark.variants("optimizer", "seed")
@pytest.mark.parametrize("case", BUILT)
def test_the_value_reaches_what_the_cell_builds_from_it(kernel, plain, folder, case):
    name, values, cells = BUILT[case]
    same_as_run_all(kernel, plain, folder, [DATA, "\n".join(cells)], name, values)
