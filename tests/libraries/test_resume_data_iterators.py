"""The iterators of Accelerate and of Hugging Face's data sets continue after a crash."""

import pytest
from support.projects import project
from support.resuming import ALWAYS, EVERY_STEP, same_as_plain, times_run

pytest.importorskip("accelerate")
pytest.importorskip("datasets")

START = """
import random, torch
from accelerate import Accelerator
from datasets import Dataset
torch.manual_seed(0)
random.seed(0)
seen = []
"""
CELL = """
rows = Dataset.from_dict({"n": list(range(12))})
for row in rows.with_transform(lambda batch: {"n": [(n, random.random()) for n in batch["n"]]}):
    seen.append(row["n"])
    reached(row["n"][0], 11)
accelerator = Accelerator(gradient_accumulation_steps=2)
model = torch.nn.Linear(1, 1)
loader = torch.utils.data.DataLoader(torch.rand(6, 1), 2, shuffle=True)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
for epoch in range(2):
    for step, x in enumerate(loader):
        with accelerator.accumulate(model), accelerator.autocast():
            for half in range(2):
                accelerator.backward(model(x[half]).pow(2).sum())
                reached((epoch, step, half), (0, 2, 1))
            optimizer.step()
            optimizer.zero_grad()
        seen.append((accelerator.sync_gradients, model.weight.item()))
"""


@pytest.mark.long
def test_a_cell_continues_within_a_data_set_and_within_the_last_batch_of_a_prepared_loader(tmp_path):
    with project(tmp_path) as start:
        notebook = start(**ALWAYS)
        shown = same_as_plain(notebook, START, EVERY_STEP + CELL, "seen")
        assert [times_run(notebook, step) for step in (10, (0, 2, 0))] == [1, 1], shown.text
