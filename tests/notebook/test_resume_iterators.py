"""Cells continue within the iterators and `with` blocks of real training loops."""

import pytest
from support.cells import RUN
from support.projects import project
from support.resuming import ALWAYS, same_as_plain, times_run


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    with project(tmp_path_factory.mktemp("iterators")) as start:
        yield start(**ALWAYS)


def test_bars_generators_and_blocks_continue(notebook):
    start = """
import contextlib, io, random, warnings
import joblib, numpy as np, threadpoolctl
from tqdm import trange
from tqdm.notebook import tqdm as widget
from tqdm.auto import tqdm
random.seed(1)
events, seen, printed = [], [], io.StringIO()
def batches():
    for n in range(3):
        events.append(n)
        yield random.random()
@contextlib.contextmanager
def timer(name):
    events.append(name)
    with np.errstate(divide="raise"):
        yield
    events.append(f"{name} done")
def modes():
    threads = {pool["num_threads"] for pool in threadpoolctl.threadpool_info() if "numpy" in pool["filepath"]}
    return np.geterr()["divide"], warnings.filters[0][0] == "error", joblib.effective_n_jobs(None), threads
"""
    cell = """
for _ in (finished := trange(2)):
    pass
with timer("fold"), warnings.catch_warnings(), contextlib.redirect_stdout(printed):
    warnings.simplefilter("error", BytesWarning)
    with tqdm(total=6) as bar, joblib.parallel_config(n_jobs=3), threadpoolctl.threadpool_limits(1):
        for epoch in tqdm(range(2), desc="epochs"):
            for n, (x, letter) in enumerate(zip(widget(batches(), leave=False), "abc")):
                print(letter, x)
                seen.append(modes())
                bar.update()
                reached((epoch, n), (1, 1))
print("after")
seen += [modes(), bar.n, finished.n]
"""
    shown = same_as_plain(notebook, start, cell, "events, seen, printed.getvalue()")
    assert times_run(notebook, (1, 0)) == 1
    assert "after" in shown.text
    assert "6/6" in shown.text


@pytest.mark.long
def test_a_block_that_cannot_be_continued_is_named(notebook):
    notebook.ok("import threading")
    shown = notebook.run(RUN + "with threading.Condition():\n    for step in range(2):\n        pass")
    assert shown.error is None
    assert "`Condition`" in shown.text


@pytest.mark.long
def test_training_continues_within_an_epoch_and_within_the_modes_of_pytorch(notebook):
    pytest.importorskip("torch")
    start = """
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.data import DataLoader
from tqdm.auto import tqdm
torch.manual_seed(0)
class Rows:
    def __len__(self):
        return 6
    def __getitem__(self, index):
        return torch.rand(2) + index
model, seen = torch.nn.Linear(2, 1), []
plain = DataLoader(Rows(), 2, shuffle=True)
def modes():
    flags = torch.is_grad_enabled(), torch.is_inference_mode_enabled()
    return flags, torch.backends.cuda.flash_sdp_enabled(), model(torch.ones(2)).dtype
"""
    cell = """
parameters = model.parameters()
optimizer = torch.optim.SGD(parameters, 0.01)
parallel = DataLoader(Rows(), 2, shuffle=True, num_workers=1, persistent_workers=True)
for epoch in range(2):
    for step, (x, y) in enumerate(zip(tqdm(parallel), plain)):
        optimizer.zero_grad()
        model(x - y).pow(2).mean().backward()
        optimizer.step()
        reached((epoch, step), (1, 1))
with torch.inference_mode(), torch.autocast("cpu"), sdpa_kernel(SDPBackend.MATH):
    for step, x in enumerate(plain):
        seen.append((modes(), model(x).tolist()))
        reached(step, 1)
seen.append(modes())
"""
    shown = same_as_plain(notebook, start, cell, "model.weight.tolist(), seen, torch.rand(1)")
    assert [times_run(notebook, step) for step in ((1, 0), 0)] == [1, 1], shown.text
