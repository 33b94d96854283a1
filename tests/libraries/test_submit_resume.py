"""Submitted PyTorch loops and trainers continue from their snapshots."""

import contextlib
import importlib.util

import pytest
from support.long_form import LONG
from support.resumed_calls import DIRECTLY, assert_same_despite_kills, same_as_direct
from support.resuming import ALWAYS, EVERY_STEP, times_run
from support.submitting import Submitter

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs torch"),
]

PROJECT = {
    "project/__init__.py": "",
    "project/model.py": """
from torch import nn
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Dropout(0.2), nn.Linear(32, 1))
    def forward(self, x):
        return self.layers(x)
""",
}
TRAIN = """
import copy, os, time, torch
from torch import nn
from project.model import Net
torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(160, 8), torch.randn(160, 1))
model = Net()

def train(model, epochs):
    torch.manual_seed(1)
    loader = torch.utils.data.DataLoader(data, batch_size=32, shuffle=True)
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3)
    for epoch in range(epochs):
        for x, y in loader:
            loss = nn.functional.mse_loss(model(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            time.sleep(0.04)
            yield {"epoch": epoch, "loss": loss.item()}
        scheduler.step()
    return isinstance(model, Net), [each.tolist() for each in model.parameters()]
"""


@pytest.mark.parametrize("seed", range(4 if LONG else 1))
def test_a_loop_with_a_shuffled_loader_is_killed_at_random(tmp_path, seed):
    with contextlib.closing(Submitter(tmp_path, "own", LAKESHORE_SNAPSHOT_EVERY="0.1")) as notebook:
        notebook.enter(PROJECT, DIRECTLY, TRAIN)
        notebook.submit("train(model, 16)", flags="-q --resume")
        expected = notebook.kernel.value("directly(train(model, 16))")
        assert_same_despite_kills(notebook, [notebook.kernel.value("job")], [expected], seed)
        assert "resumed from its snapshot" in notebook.kernel.run("%lakeshore show job").text


@pytest.fixture
def notebook(tmp_path):
    with contextlib.closing(
        Submitter(tmp_path, "thread", one_folder=True, HF_HUB_OFFLINE="1", **ALWAYS)
    ) as started:
        yield started


def test_a_model_file_returns_to_the_version_of_the_snapshot(notebook):
    function = """
import torch
def train():
    torch.save([], "history.pt")
    for step in range(4):
        torch.save([*torch.load("history.pt"), step], "history.pt")
        reached(step, 2)
    return torch.load("history.pt")
"""
    notebook.enter({})
    assert "another process" not in same_as_direct(notebook, "train()", set_up=function)
    assert times_run(notebook, 1) == 1


@pytest.mark.parametrize("call", ["trainer.train()", "[trainer.train()]"], ids=["statement", "expression"])
def test_a_trainer_continues_and_repeats_no_earlier_value(notebook, call):
    pytest.importorskip("transformers")
    function = f"""
import torch, transformers
class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)
    def forward(self, x, labels):
        return {{"loss": torch.nn.functional.mse_loss(self.layer(x), labels)}}
class Crash(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        reached(state.global_step, 3)
def train():
    exec({EVERY_STEP!r})
    torch.manual_seed(0)
    rows = [{{"x": torch.ones(2) * n / 9, "labels": torch.ones(1)}} for n in range(10)]
    options = transformers.TrainingArguments(
        "out", max_steps=6, per_device_train_batch_size=2, report_to=[], save_strategy="no", use_cpu=True
    )
    trainer = transformers.Trainer(Net(), options, train_dataset=rows, callbacks=[Crash()])
    yield "before"
    {call}
    yield "after"
    return [each.tolist() for each in trainer.model.parameters()]
"""
    notebook.enter({})
    same_as_direct(notebook, "train()", set_up=function)
    assert times_run(notebook, 0) == 1
