"""The training calls of Transformers, Lightning and Keras continue where an earlier attempt has ended."""

import importlib.util
import os
import subprocess
import sys

import pytest
from support.cells import RUN
from support.long_form import LONG
from support.projects import project
from support.resuming import ALWAYS, CRASH, EVERY_STEP, forget_steps, n_crashes, times_run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

LIBRARIES = ("torch", "transformers", "accelerate", "lightning", "keras", "jax")
RETRIED = RUN.replace("\n", " --retries 5 --fresh\n")
# Each new process takes many seconds to import the libraries, so most attempts end with an error instead.
RAISE = CRASH.replace("os.kill(os.getpid(), signal.SIGKILL)", "raise ConnectionError")
FAIL = CRASH if LONG else RAISE

COMMON = """
import glob, random, shutil, torch, numpy as np
shutil.rmtree("out", ignore_errors=True)
random.seed(0); np.random.seed(0); torch.manual_seed(0)
seen = []

class Noisy(torch.utils.data.Dataset):
    def __init__(self):
        self.rng = random.Random(1)
    def __len__(self):
        return 10
    def __getitem__(self, n):
        return {"x": torch.randn(2) + n / 9 + self.rng.random(), "labels": torch.tensor([n / 9])}

rows = [{"x": torch.ones(2) * n / 9, "labels": torch.ones(1)} for n in range(10)]

def weights(model):
    return [each.tolist() for each in model.state_dict().values()]

def files():
    return sorted(glob.glob("out/**", recursive=True))

def hidden(function):
    return function()
"""


@pytest.fixture(scope="module")
def kernel(tmp_path_factory):
    if not all(map(importlib.util.find_spec, LIBRARIES)):
        pytest.skip("needs the libraries that `python3 tasks.py test all` installs")
    with project(tmp_path_factory.mktemp("resumed")) as start:
        yield start(KERAS_BACKEND=os.environ.get("KERAS_BACKEND", "jax"), HF_HUB_OFFLINE="1", **ALWAYS)


def resumed(kernel, start, cell, result, *, crash=FAIL):
    """Compare a job that is interrupted with a plain cell, and return the text that the job shows."""
    expected = kernel.ok(crash, COMMON, start, cell, f"repr(({result}))")
    forget_steps(kernel)
    kernel.ok(COMMON, start)
    seen = kernel.run(RETRIED + cell)
    assert seen.error is None, seen.text
    assert n_crashes(kernel), "the job was not interrupted"
    assert kernel.ok(f"repr(({result}))") == expected, seen.text
    return seen.text


def is_exact(text):
    return "resumed at line" in text and "differ" not in text and "started again" not in text


TRANSFORMERS = """
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.Dropout(0.3), torch.nn.Linear(4, 1))
    def forward(self, x, labels):
        return {"loss": (self.layers(x) - labels).pow(2).mean()}

class Watch(TrainerCallback):
    def __init__(self, *crash_at, name=""):
        self.crash_at, self.name = crash_at, name
    def on_train_begin(self, args, state, control, **rest):
        seen.append("begin")
    def on_epoch_begin(self, args, state, control, **rest):
        seen.append(("epoch", state.epoch))
    def on_step_begin(self, args, state, control, **rest):
        seen.append(state.global_step)
        reached(f"{self.name}{state.global_step}", *map(str, self.crash_at))

def arguments(**options):
    defaults = dict(
        num_train_epochs=4, per_device_train_batch_size=2, logging_steps=3, learning_rate=0.05, report_to=[],
        save_strategy="no", warmup_steps=2,
    )
    return TrainingArguments("out", **defaults | options)

def summary(trainer):
    def timeless(log):
        return {key: value for key, value in log.items() if "runtime" not in key and "second" not in key}
    state = trainer.state
    n_callbacks = len(trainer.callback_handler.callbacks)
    logs = list(map(timeless, state.log_history))
    rest = state.best_model_checkpoint, n_callbacks
    return weights(trainer.model), logs, rest, sorted(vars(trainer)), files()
"""


@pytest.mark.long
def test_a_trainer_continues_after_its_process_is_killed(kernel):
    cell = (
        "args = TrainingArguments('out', num_train_epochs=10, save_strategy='epoch', report_to=[])\n"
        "trainer = Trainer(Net(), args, train_dataset=rows[:4], callbacks=[Watch(8)])\ntrainer.train()"
    )
    assert is_exact(resumed(kernel, TRANSFORMERS, cell, "summary(trainer), seen", crash=CRASH))
    assert times_run(kernel, 3) == 1


@pytest.mark.long
def test_a_trainer_is_exact_within_an_epoch_and_keeps_its_best_checkpoint(kernel):
    start = (
        TRANSFORMERS
        + """
args = arguments(
    gradient_accumulation_steps=2, eval_strategy="steps", eval_steps=2, save_strategy="steps", save_steps=2,
    save_total_limit=2, load_best_model_at_end=True, eval_on_start=True, num_train_epochs=5,
    learning_rate=0.5,
)
model = Net()
stop = EarlyStoppingCallback(3)
trainer = Trainer(model, args, train_dataset=Noisy(), eval_dataset=rows, callbacks=[Watch(1, 6, 8), stop])
"""
    )
    result = "summary(trainer), seen, result.training_loss, trainer.model is model, random.random()"
    assert is_exact(resumed(kernel, start, "result = trainer.train()", result))
    assert (times_run(kernel, 0), times_run(kernel, 5), n_crashes(kernel)) == (1, 1, 3)


@pytest.mark.long
def test_each_fold_continues_its_own_call_also_in_a_subclass(kernel):
    start = (
        TRANSFORMERS
        + """
class Counting(Trainer):
    def train(self):
        seen.append("before")
        output = super().train()
        return output.training_loss
"""
    )
    cell = """
from lakeshore.cells.resume import pace
pace._INNER_SECONDS = 600  # a busy machine would use up this allowance, and then skip snapshots
losses = []
for fold in "abc":
    watch = Watch("b7", name=fold)
    args = arguments(num_train_epochs=2)
    losses.append(Counting(model_init=Net, args=args, train_dataset=Noisy(), callbacks=[watch]).train())
"""
    assert is_exact(resumed(kernel, start, cell, "losses, seen"))
    assert (times_run(kernel, "a7"), times_run(kernel, "b3")) == (1, 1)


@pytest.mark.long
def test_a_trainer_starts_at_the_checkpoint_that_the_user_passes(kernel):
    start = (
        TRANSFORMERS
        + "Trainer(Net(), arguments(max_steps=3, save_strategy='epoch'), train_dataset=rows).train()"
    )
    cell = """
trainer = Trainer(Net(), arguments(num_train_epochs=2), train_dataset=rows, callbacks=[Watch(4)])
trainer.train(resume_from_checkpoint=True)
"""
    assert is_exact(resumed(kernel, start, cell, "summary(trainer), seen"))
    assert (times_run(kernel, 2), times_run(kernel, 3)) == (0, 1)


@pytest.mark.long
def test_a_trainer_continues_from_a_checkpoint_if_the_variables_cannot_be_saved(kernel):
    cell = """
import socket
trainer = Trainer(Net(), arguments(), train_dataset=rows, callbacks=[Watch(7, 15)])
unpicklable = socket.socket()
trainer.train()
unpicklable = unpicklable.close()
"""
    text = resumed(kernel, TRANSFORMERS, cell, "summary(trainer)")
    assert "continued from a checkpoint" in text
    assert (times_run(kernel, 3), times_run(kernel, 14)) == (1, 1)


@pytest.mark.long
def test_a_checkpoint_is_not_used_for_other_data_and_a_restart_deletes_none(kernel):
    cell = """
class Look(TrainerCallback):
    def on_step_begin(self, args, state, control, **rest):
        if state.global_step == 4 and os.path.isdir("out/checkpoint-7"):
            seen.append("kept")

def train():
    data = rows[: 8 if glob.glob("steps/crashed*") or "ipykernel_launcher" in sys.orig_argv else 10]
    args = arguments(num_train_epochs=2, save_strategy="steps", save_steps=1, save_total_limit=2)
    trainer = Trainer(Net(), args, train_dataset=data, callbacks=[Watch(7), Look()])
    trainer.train()
    return trainer
trainer = [train() for _ in "a"][0]
"""
    assert "started from its first step" in resumed(kernel, TRANSFORMERS, cell, "summary(trainer)")
    assert "kept" in kernel.ok("seen")  # the new checkpoints have not pushed out the earlier attempt's


OLDER = {
    "4.46.3": ["accelerate==1.2.1", "tokenizers==0.20.3"],
    "4.47.1": ["accelerate==1.2.1", "tokenizers==0.21.4"],
    "4.55.4": ["accelerate==1.10.1", "tokenizers==0.21.4"],
    "4.57.1": ["accelerate==1.10.1", "tokenizers==0.22.1"],
}


@pytest.fixture(
    scope="module", params=["installed", *(pytest.param(each, marks=pytest.mark.long) for each in OLDER)]
)
def any_version(request, tmp_path_factory):
    """A kernel with a version of Transformers. The older ones count their steps in other ways."""
    if request.param == "installed":
        yield request.getfixturevalue("kernel")
        return
    packages = tmp_path_factory.mktemp("older") / "site-packages"
    pins = [f"transformers=={request.param}", *OLDER[request.param], "huggingface_hub==0.34.4"]
    pins += ["datasets==3.2.0", "kernels==0.9.0"]  # Trainer imports these, which must match the hub
    subprocess.run(
        [sys.executable, "-m", "uv", "pip", "install", "--no-deps", "--target", packages, *pins], check=True
    )
    with project(tmp_path_factory.mktemp("resumed")) as start:
        kernel = start(PYTHONPATH=str(packages), HF_HUB_OFFLINE="1", **ALWAYS)
        assert request.param in kernel.ok("import transformers", "transformers.__version__")
        yield kernel


UNEVEN = """
def trainer_for(n_rows, batch, accumulated, *crash_at, **options):
    options |= dict(per_device_train_batch_size=batch, gradient_accumulation_steps=accumulated)
    args = arguments(**{"num_train_epochs": 6} | options)
    return Trainer(Net(), args, train_dataset=rows[:n_rows], callbacks=[Watch(*crash_at)])
"""


@pytest.mark.parametrize(
    ("start", "call"),
    [
        pytest.param("trainer = trainer_for(5, 1, 2, 2, 7)", "trainer.train()", id="incomplete-step"),
        pytest.param(
            "trainer = trainer_for(10, 2, 3, 3)",
            "trainer.train()",
            id="leftover-gradients",
            marks=pytest.mark.long,
        ),
        pytest.param(
            "trainer = trainer_for(5, 1, 2, 7)",
            "hidden(lambda: trainer.train())",
            id="indirect",
            marks=pytest.mark.long,
        ),
        pytest.param(
            "trainer_for(7, 1, 2, max_steps=1, save_strategy='epoch').train()\n"
            "os.remove('out/checkpoint-1/rng_state.pth')\n"  # 4.46 cannot load it with a current PyTorch
            "trainer = trainer_for(7, 1, 2, 2, num_train_epochs=2)",
            "trainer.train(resume_from_checkpoint=True)",
            id="own-checkpoint",
            marks=pytest.mark.long,
        ),
    ],
)
def test_a_trainer_is_exact_if_its_steps_do_not_divide_the_epoch(any_version, start, call):
    text = resumed(
        any_version, TRANSFORMERS + UNEVEN + start, EVERY_STEP + call, "summary(trainer)", crash=RAISE
    )
    assert "continued from a checkpoint" in text if "hidden" in call else is_exact(text)


LIGHTNING = """
import {package} as L, torchmetrics

class Lit(L.LightningModule):
    def __init__(self, *crash_at):
        super().__init__()
        self.crash_at = crash_at
        self.mean = torchmetrics.MeanMetric()
        self.layers = torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.Dropout(0.3), torch.nn.Linear(4, 1))
    def setup(self, stage):
        seen.append("setup")
    def on_train_epoch_start(self):
        seen.append(self.current_epoch)
    def on_fit_end(self):
        seen.append("end")
    def loss(self, batch):
        return (self.layers(batch["x"]) - batch["labels"]).pow(2).mean()
    def training_step(self, batch, index):
        reached(self.current_epoch * 5 + index, *self.crash_at)
        self.log("loss", loss := self.loss(batch), on_epoch=True, batch_size=2)
        self.mean(loss)
        self.log("mean", self.mean, on_epoch=True)
        return loss
    def validation_step(self, batch, index):
        self.log("val", self.loss(batch), batch_size=2)
    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), lr=0.1)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.7)]

def loader(data):
    return torch.utils.data.DataLoader(data, batch_size=2, shuffle=True)

def summary(trainer):
    metrics = {{key: float(value) for key, value in trainer.callback_metrics.items()}}
    counts = trainer.current_epoch, trainer.global_step, trainer.state, trainer.ckpt_path
    paths = [path for path in files() if "tfevents" not in path]  # those names contain the time
    return weights(trainer.model), metrics, counts, trainer.checkpoint_callback.best_model_path, paths

def logged(trainer):
    if isinstance(trainer.logger, L.loggers.CSVLogger):
        return open(trainer.log_dir + "/metrics.csv").read()
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
    events = EventAccumulator(trainer.log_dir).Reload()
    return [(tag, each.step, each.value) for tag in events.Tags()["scalars"] for each in events.Scalars(tag)]
"""


@pytest.mark.variants(first=1)
@pytest.mark.parametrize(
    ("package", "bar", "logger"),
    [
        ("lightning.pytorch", "RichProgressBar", "TensorBoardLogger"),
        ("pytorch_lightning", "TQDMProgressBar", "CSVLogger"),
    ],
)
def test_lightning_is_exact_between_and_within_epochs(kernel, package, bar, logger):
    cell = f"""
class Save(L.callbacks.ModelCheckpoint):
    def on_train_epoch_end(self, trainer, model):
        super().on_train_epoch_end(trainer, model)
        reached(f"saved {{trainer.current_epoch}}", "saved 2")

callbacks = [Save(save_on_train_epoch_end=True), L.callbacks.EarlyStopping("val"), L.callbacks.{bar}()]
logger = L.loggers.{logger}("out")
trainer = L.Trainer(
    max_epochs=3, logger=logger, accumulate_grad_batches=2, log_every_n_steps=1, callbacks=callbacks
)
trainer.fit(Lit(1, 10), loader(Noisy()), loader(rows))
"""
    result = "summary(trainer), seen, torch.rand(1).item(), logged(trainer)"
    assert is_exact(resumed(kernel, LIGHTNING.format(package=package), cell, result))
    assert (times_run(kernel, 0), times_run(kernel, 9)) == (1, 1)


@pytest.mark.long
def test_lightning_in_several_processes_or_without_a_private_name_is_an_obstacle(kernel):
    obstacle = kernel.ok(
        "import lightning\nfrom lakeshore.cells.resume.frameworks import training",
        "from lakeshore.integrations.lightning import resume as saving",
        "trainer = lightning.Trainer(accelerator='cpu', devices=2, strategy='ddp_notebook')",
        "saving.LightningTraining(training.Invocation(None, trainer, (), {}), None).obstacle()",
    )
    assert "DDPStrategy" in obstacle
    obstacle = kernel.ok(
        "trainer = lightning.Trainer(accelerator='cpu')",
        "del trainer._checkpoint_connector._loaded_checkpoint",
        "saving.LightningTraining(training.Invocation(None, trainer, (), {}), None).obstacle()",
    )
    assert "_loaded_checkpoint" in obstacle


@pytest.mark.long
def test_lightning_loads_a_checkpoint_if_other_code_calls_it(kernel):
    cell = """
trainer = L.Trainer(max_steps=18, default_root_dir="out")
hidden(lambda: trainer.fit(Lit(12), loader(rows), loader(rows)))
"""
    text = resumed(kernel, LIGHTNING.format(package="lightning.pytorch"), cell, "summary(trainer)")
    assert "continued from a checkpoint" in text
    assert times_run(kernel, 9) == 1


KERAS = """
import keras
keras.backend.clear_session()
keras.utils.set_random_seed(0)
x = np.random.rand(12, 2).astype("float32")
y = x.sum(axis=1)

class Watch(keras.callbacks.Callback):
    def on_train_begin(self, logs=None):
        seen.append("begin")
    def on_epoch_begin(self, epoch, logs=None):
        seen.append(epoch)
        reached(epoch, 3)

def build():
    shared = keras.layers.Dense(4)
    inputs = keras.Input((2,))
    outputs = keras.layers.Dense(1)(keras.layers.Dropout(0.3)(shared(inputs)) + shared(inputs))
    model = keras.Model(inputs, outputs)
    optimizer = keras.optimizers.Adam(0.3)
    model.compile(optimizer, "mse")
    return model, shared, optimizer

def values(model):
    return [each.tolist() for each in model.get_weights()]
"""
FIT = """model.fit(
    x, y, batch_size=4, epochs=6, validation_split=0.25,
    callbacks=[Watch(), keras.callbacks.EarlyStopping(patience=3, restore_best_weights=True)],
)"""


def test_keras_is_exact_and_its_history_is_complete(kernel):
    start = KERAS + "model = build()[0]"
    result = "values(model), losses, model.history.epoch, seen"
    assert is_exact(resumed(kernel, start, f"losses = {FIT}.history", result))
    assert times_run(kernel, 1) == 1


@pytest.mark.long
def test_keras_loads_a_checkpoint_if_other_code_calls_it(kernel):
    cell = f"model = build()[0]\nhistory = hidden(lambda: {FIT})"
    text = resumed(kernel, KERAS, cell, "values(model), history.history, history.epoch")
    assert "continued from a checkpoint" in text
    assert times_run(kernel, 1) == 1


@pytest.mark.long
def test_the_parts_of_a_keras_model_stay_shared_in_a_loop(kernel):
    cell = """
model, shared, optimizer = build()
for step in range(5):
    optimizer.learning_rate = 0.1 / (step + 1)
    seen.append((float(model.train_on_batch(x, y)), float(shared.get_weights()[0].sum())))
    seen.append(float(keras.random.normal(())))
    reached(step, 3)
del shared, optimizer
"""
    assert is_exact(resumed(kernel, KERAS, cell, "values(model), seen"))
    assert times_run(kernel, 2) == 1
