"""The main path in a kernel that has imported the usual libraries, with jobs that use them."""

import json
import re
import time
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

ROOT = Path(__file__).parents[2]
SETUP = """
import os, time
import numpy as np
from lakeshore import Executor, SyncQueue, thunk

def make_model():
    torch.manual_seed(0)
    config = transformers.GPT2Config(
        vocab_size=32, n_positions=8, n_embd=8, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0,
        resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0,
    )
    lora = peft.LoraConfig(r=2, task_type="CAUSAL_LM", fan_in_fan_out=True)
    return peft.get_peft_model(transformers.GPT2LMHeadModel(config), lora)

def fine_tune(model, texts):
    arguments = transformers.TrainingArguments(
        "out", max_steps=4, logging_steps=1, learning_rate=0.05, save_strategy="no", report_to=[],
        use_cpu=True,
    )
    return transformers.Trainer(model, arguments, train_dataset=texts).train().training_loss

def fit_with_lightning():
    class Line(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(()))

        def training_step(self, batch):
            loss = (self.weight - batch.mean()) ** 2
            self.log("loss", loss)
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.5)

    line = Line()
    options = dict(logger=False, enable_checkpointing=False, accelerator="cpu", log_every_n_steps=1)
    lightning.Trainer(max_epochs=2, **options).fit(line, torch.utils.data.DataLoader(torch.full((2,), 3.0)))
    return line.weight.item()

def fit_with_keras():
    network = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    network.compile("sgd", "mse")
    return len(network.fit(np.ones((4, 1)), np.ones((4, 1)), epochs=2).history["loss"])

def total(frame):
    query = duckdb.from_arrow(frame.to_arrow()).sum("x")
    return float(jax.numpy.add(int(query.fetchall()[0][0]), torch.ones(()).item()))

tokens = [list(range(start, start + 8)) for start in range(8)]
texts = datasets.Dataset.from_dict({"input_ids": tokens, "labels": tokens})
table = polars.DataFrame({"x": [1, 2, 3]})
"""
SUBMITTED = """%%lakeshore submit gpu --cell --out job
loss = fine_tune(make_model(), texts)
print("trained in", 4, "steps")
while not os.path.exists("go"):
    time.sleep(0.02)
loss
"""


@pytest.fixture(scope="module")
def k(kernel):
    kernel.ok(SETUP)
    return kernel


def test_submit_runs_on_the_kernels_worker_with_a_live_panel(k):
    k.ok("%lakeshore worker start gpu")
    k.send(SUBMITTED, allow_stdin=True)
    # The job cannot finish yet, so a widget message with its last output comes from the live panel.
    deadline = time.monotonic() + 180
    while True:
        assert time.monotonic() < deadline, "the panel did not show the job's output"
        message = k.receive()
        assert message["msg_type"] != "error", message["content"]
        if message["msg_type"] == "comm_msg" and "trained in 4 steps" in str(message["content"]):
            break
    (k.folder / "go").touch()
    assert 0 < float(k.ok("SyncQueue('gpu').result(job, timeout=120)")) < 4
    assert 0 < float(k.ok("float(SyncQueue('gpu').table(job)['loss'].iloc[0])")) < 4
    k.ok("%lakeshore worker stop")


def test_a_job_saves_a_whole_model_of_the_notebooks_class(k):
    cell = """
class Net(torch.nn.Linear):
    pass
def save():
    torch.save(Net(2, 3), "best.pt")
with (saving := SyncQueue("saving")).worker(retries=0):
    saving.result(saving.submit(thunk(save)), timeout=120)
"""
    assert k.ok(cell, "type(torch.load('best.pt', weights_only=False)) is Net") == "True"


def test_a_worker_in_a_block_runs_each_library(k):
    seen = k.run("""
q = SyncQueue("cpu")
jobs = [q.submit(call) for call in (thunk(fit_with_lightning), thunk(fit_with_keras), thunk(total, table))]
with q.worker(retries=0):
    results = [q.result(job, timeout=120) for job in jobs]
results
""")
    assert seen.value == "[3.0, 2, 7.0]", seen.text
    assert "lakeshore could not" not in seen.text
    assert k.ok("['loss' in q.table(job) for job in jobs[:2]]") == "[True, True]"


def test_an_executor_maps_over_tables(k):
    assert (
        k.ok("""
with SyncQueue("pool").worker(retries=0), Executor("pool") as executor:
    sums = list(executor.map(total, [table, table * 2], timeout=120))
sums
""")
        == "[7.0, 13.0]"
    )


def test_run_gives_what_the_kernel_gives(k):
    cell = "loss = fine_tune(model, texts)\nanswer = total(table), fit_with_lightning(), fit_with_keras()"
    outcome = "round(loss, 4), answer, round(sum(p.abs().sum().item() for p in model.parameters()), 3)"
    plain = k.ok("model = make_model()", cell, outcome)
    k.ok("del loss, answer", "model = make_model()")
    seen = k.run(f"%%lakeshore run gpu\n{cell}")
    assert seen.error is None, seen.text
    assert "could not" not in seen.text
    assert k.ok(outcome) == plain


def test_the_run_example_of_the_guide(k):
    page = (ROOT / "docs/guide/run.md").read_text("utf-8")
    setup, cell = re.findall(r"```ipython\n(.*?)```", page, re.DOTALL)[1:3]
    k.ok(setup)
    assert "epoch 40/40" in k.run(cell).text
    assert float(k.ok("model.score(X_val, y_val)")) > 0.9


def test_the_training_tutorial(k):
    cells = json.loads((ROOT / "notebooks" / "01_training_stream.ipynb").read_text("utf-8"))["cells"]
    k.ok(*("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code"))
    assert k.ok("row['state'] == 'succeeded'") == "True"
