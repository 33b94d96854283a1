"""PyTorch, Transformers, Accelerate and Lightning on two gloo ranks, with the code of earlier cells."""

import contextlib
import importlib.util

import psutil
import pytest
from support.ddp_cells import DATA, DDP
from support.job_curves import curves_of
from support.projects import project
from support.started_programs import is_running
from support.waiting import wait_until

from lakeshore import Dispatch, InvocationFailed, SyncQueue
from lakeshore.worker import record

SECONDS = 240  # less than the limit of a test, so that a timeout shows the state of its job
START_WORKER = "%lakeshore worker start gpu --detach"


class Submitter:
    """A kernel that has run `DATA`, and the queue to which it submits."""

    def __init__(self, kernel, plane):
        self.kernel, self.q = kernel, SyncQueue("gpu", dispatch=plane)
        self.submitted = []

    def submit(self, call, flags="--retries 0"):
        id = self.kernel.literal(
            f"%%lakeshore submit gpu --ranks 2 --quiet --out job {flags}\n{call}", "str(job)"
        )
        self.submitted.append(id)
        return id

    def result(self, id):
        return self.q.result(id, timeout=SECONDS)

    def log(self, id):
        return "".join(item.get("text", "") for item in self.q.logs(id))

    def curves(self, id):
        return {key: list(curve.points) for key, curve in curves_of(self.q.plane, id).items()}

    def kill_worker(self, id):
        """Kill the worker once both ranks are in `wait_to_be_killed`, and start another."""
        files = [self.kernel.folder / f"{id}-{rank}.pid" for rank in range(2)]

        def are_waiting():
            assert self.q.status(id)["state"] in ("queued", "running"), self.result(id)
            return all(file.exists() and file.read_text() for file in files)

        wait_until(are_waiting, SECONDS)
        ranks = [psutil.Process(int(file.read_text())) for file in files]
        processes = [each for rank in ranks for each in (rank, *rank.children(recursive=True))]
        worker = ranks[0].parent()
        assert "lakeshore.daemon" in worker.cmdline()
        worker.kill()
        wait_until(lambda: not any(map(is_running, [worker, *processes])))
        self.kernel.ok(START_WORKER)
        assert record.living(self.q.plane, "gpu"), "no worker has replaced the killed one"


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    if not all(map(importlib.util.find_spec, ("torch", "transformers", "accelerate", "lightning"))):
        pytest.skip("needs torch and its trainers, which `python3 tasks.py test all` installs")
    with project(tmp_path_factory.mktemp("ranks")) as start:
        kernel = start(HF_HUB_OFFLINE="1")
        kernel.ok(START_WORKER, DATA)
        with contextlib.closing(Dispatch(str(kernel.home / "dispatch.sqlite"))) as plane:
            yield Submitter(kernel, plane)


@pytest.fixture(autouse=True)
def free_worker(notebook):
    """The tests share a worker, so a job that hangs must not outlive its test. A failure shows the logs."""
    yield
    while notebook.submitted:
        id = notebook.submitted.pop()
        print(notebook.q.status(id), notebook.log(id), sep="\n")
        notebook.q.cancel(id)
    for log in notebook.kernel.home.glob("*-workers/*.log"):
        print(*log.read_text().splitlines()[-20:], sep="\n")
    notebook.kernel.ok(START_WORKER)


@pytest.mark.long
def test_ddp_gives_the_loss_of_one_process_after_its_worker_was_killed(notebook):
    expected = notebook.kernel.literal(DDP, "[each['loss'] for each in train()]")
    id = notebook.submit("train(at_third_epoch=wait_to_be_killed)", "")
    notebook.kill_worker(id)
    assert type(notebook.result(id)).__name__ == "Net"  # not its DDP wrapper
    assert [each["loss"] for each in notebook.q.stream(id)] == pytest.approx(expected, rel=1e-5)
    assert notebook.curves(id)["loss"] == pytest.approx(expected, rel=1e-5)
    assert "[rank 1] starting at epoch 2\n" in notebook.log(id)


TRAINER = """\
from transformers import Trainer, TrainerCallback, TrainingArguments

class Checkpoints(TrainerCallback):
    def on_save(self, args, state, control, **kwargs):
        if dist.is_initialized():
            dist.barrier()
        run.checkpoint(f"{args.output_dir}/checkpoint-{state.global_step}")

class Killed(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step == 8:
            wait_to_be_killed()

def tune(batch_size):
    args = TrainingArguments(
        f"out/{run.invocation_id}", use_cpu=True, per_device_train_batch_size=batch_size, num_train_epochs=3,
        learning_rate=0.05, logging_steps=1, save_steps=6,
    )
    trainer = Trainer(Net(), args, train_dataset=points, callbacks=[Checkpoints(), Killed()])
    trainer.train(resume_from_checkpoint=run.resume())
    losses = [each["loss"] for each in trainer.state.log_history if "loss" in each]
    return args.world_size, losses + [loss_of(trainer.model)]
"""


@pytest.mark.long
def test_trainer_gives_the_loss_of_one_process_after_its_worker_was_killed(notebook):
    notebook.kernel.ok(TRAINER)
    id = notebook.submit("tune(8)", "")
    _, expected = notebook.kernel.literal("tune(16)")
    notebook.kill_worker(id)
    n_ranks, losses = notebook.result(id)
    assert (n_ranks, losses) == (2, pytest.approx(expected, rel=1e-4))
    assert notebook.curves(id)["loss"] == pytest.approx(expected[:-1], rel=1e-3)


EARLIER_OBJECTS = """\
import accelerate.state, copy
from transformers import Trainer, TrainingArguments

def arguments(batch_size):
    return TrainingArguments("out", per_device_train_batch_size=batch_size, learning_rate=0.05)

def trained(trainer):
    trainer.train()
    return loss_of(trainer.model)

tried = Net()
expected = [trained(Trainer(tried, arguments(16), train_dataset=points))]
expected.append(trained(Trainer(copy.deepcopy(tried), arguments(16), train_dataset=points)))
accelerate.state.GradientState._reset_state()  # after a training, it cannot be pickled
args = arguments(8)
trainer = Trainer(Net(), args, train_dataset=points)
accelerator = accelerate.Accelerator()

def use_them():
    yield [args.world_size, trained(trainer), trained(Trainer(tried, args, train_dataset=points))]
    dist.barrier()
    accelerator.prepare(Net())
"""


@pytest.mark.long
def test_the_objects_of_an_earlier_cell_train_together_or_are_refused(notebook):
    """Nothing tells the libraries to use the CPU here."""
    expected = notebook.kernel.literal(EARLIER_OBJECTS, "expected")
    id = notebook.submit("use_them()")
    assert next(notebook.q.stream(id, timeout=SECONDS)) == pytest.approx([2, *expected], rel=1e-4)
    with pytest.raises(InvocationFailed, match="Accelerator") as failure:
        notebook.result(id)
    assert failure.value.type == "TransportError"


LIGHTNING = """\
import lightning as L

class Module(L.LightningModule):
    def __init__(self, is_killed):
        super().__init__()
        self.net, self.is_killed = Net(), is_killed
    def training_step(self, batch):
        if self.is_killed and self.current_epoch == 2:
            wait_to_be_killed()
        loss = self.net(**batch)["loss"]
        self.log_dict({"loss": loss, "val_score": self.global_rank + self.global_step / 100}, prog_bar=True)
        return loss
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.05)

class Saving(L.Callback):
    def on_train_epoch_end(self, trainer, module):
        path = f"out/{run.invocation_id}/last.ckpt"
        trainer.save_checkpoint(path)
        run.checkpoint(path)

def fit(batch_size, is_killed=False, **options):
    trainer = L.Trainer(max_epochs=3, callbacks=[Saving()], **options)
    module = Module(is_killed)
    sampler = DistributedSampler(points, trainer.world_size, trainer.global_rank)
    trainer.fit(module, DataLoader(points, batch_size, sampler=sampler), ckpt_path=run.resume())
    return trainer.world_size, loss_of(module.net)
"""
ACCELERATE = """\
from accelerate import Accelerator
from tqdm.auto import tqdm

def accelerated(batch_size, is_killed=False):
    accelerator = Accelerator()
    net = Net()
    optimizer = torch.optim.Adam(net.parameters(), 0.05)
    net, optimizer, loader = accelerator.prepare(net, optimizer, DataLoader(points, batch_size))
    first = run.resume(0)
    if first:
        accelerator.load_state(f"out/{run.invocation_id}/{first}")
    for epoch in range(first, 3):
        if is_killed and epoch == 2:
            wait_to_be_killed()
        for n, batch in enumerate(bar := tqdm(loader)):
            loss = net(**batch)["loss"]
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
            bar.set_postfix(loss=loss.item(), val_score=accelerator.process_index + (4 * epoch + n) / 100)
        accelerator.save_state(f"out/{run.invocation_id}/{epoch + 1}")
        accelerator.wait_for_everyone()
        run.checkpoint(epoch + 1)
    return accelerator.num_processes, loss_of(accelerator.unwrap_model(net))
"""


@pytest.mark.long
@pytest.mark.parametrize("is_killed", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    ("cell", "call", "plain"),
    [
        (LIGHTNING, "fit(8, {}, strategy='ddp', devices=2)", "fit(16)"),
        (ACCELERATE, "accelerated(8, {})", "accelerated(16)"),
    ],
    ids=["lightning", "accelerate"],
)
def test_a_library_trains_unchanged_and_only_rank_0_makes_curves(notebook, cell, call, plain, is_killed):
    notebook.kernel.ok(cell)
    id = notebook.submit(call.format(is_killed), "")
    _, expected = notebook.kernel.literal(plain)
    if is_killed:
        notebook.kill_worker(id)
    assert notebook.result(id) == (2, pytest.approx(expected, rel=1e-4))
    curves = notebook.curves(id)
    assert len(curves["loss"]) >= 3, "each epoch has a point, even one of an earlier attempt"
    assert max(curves["val_score"]) == curves["val_score"][-1] == pytest.approx(0.11)


SOCKETS = """\
import psutil, socket

def disconnect(name):
    '''Rank 0 must have closed its server before another rank connects again.'''
    dist.barrier()
    dist.destroy_process_group()
    closed = pathlib.Path(f"closed-{name}")
    if os.environ["RANK"] == "0":
        closed.touch()
    while not closed.exists():
        time.sleep(0.01)

def listening():
    total = torch.ones(1)
    dist.all_reduce(total, group=dist.new_group())
    found = [None, None]
    own = [each.laddr.ip for each in psutil.Process().net_connections() if each.status == "LISTEN"]
    dist.all_gather_object(found, own)
    return total.item(), sorted({*found[0], *found[1]})

def connect(ports):
    rank, seen = int(os.environ["RANK"]), []
    def use(**options):
        dist.init_process_group("gloo", **options)
        seen.append(listening())
        disconnect(len(seen))
    use()
    use()
    os.environ.update(MASTER_ADDR="localhost", MASTER_PORT=str(ports[0]))
    use(rank=rank, world_size=2)
    use(init_method=f"tcp://127.0.0.1:{ports[1]}", rank=rank, world_size=2)
    use(init_method=f"tcp://localhost:{ports[2]}", rank=rank, world_size=2)
    return seen

with socket.socket() as a, socket.socket() as b, socket.socket() as c:
    ports = [each.bind(("127.0.0.1", 0)) or each.getsockname()[1] for each in (a, b, c)]
"""


ENDINGS = """\
def end(how):
    dist.init_process_group("gloo")
    try:
        model = nn.parallel.DistributedDataParallel(Net())
        for step, batch in enumerate(DataLoader(points, 8)):
            if step == 2 and dist.get_rank() == 0 and how == "early":
                return "early"
            if step == 2 and dist.get_rank() == 1 and how == "error":
                raise ValueError("a bad batch")
            if step == 2 and dist.get_rank() == 1 and how == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            model(**batch)["loss"].backward()
    finally:
        if how != "early":
            dist.destroy_process_group()
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("how", "kind", "shown"),
    [
        ("error", "ValueError", 'raise ValueError("a bad batch")'),
        ("kill", "ProcessDied", "SIGKILL"),
        pytest.param("early", "RuntimeError", "backward()", marks=pytest.mark.long),
    ],
)
def test_the_job_shows_why_rank_1_has_ended(notebook, how, kind, shown):
    notebook.kernel.ok(ENDINGS)
    id = notebook.submit(f"end({how!r})")
    with pytest.raises(InvocationFailed) as failure:
        notebook.result(id)
    assert failure.value.type == kind and failure.value.message.startswith("[rank 1]")
    assert shown in str(failure.value)


DEVICES = """\
def devices():
    '''Tag every storage as one of the first GPU, and record where PyTorch is told to load each.'''
    places = []
    def restore(storage, location):
        places.append(location)
        return storage
    torch.serialization.register_package(-1, lambda storage: "cuda:0", restore)
    torch.cuda.device_count = lambda: 2
    net = Net()
    # The first optimizer imports modules whose default arguments would keep an existing process group alive.
    optimizer = torch.optim.Adam(net.parameters())
    dist.init_process_group("gloo")
    net(**points[0])["loss"].backward()
    optimizer.step()
    large = torch.ones(2000, 2000).t()  # like a tensor on a GPU, it cannot be stored as a plain buffer
    values = {
        "plain": {"small": torch.ones(2), "large": large},
        "state": {"model": net.state_dict(), "optimizer": optimizer.state_dict()},
        "objects": (net, optimizer, large, nn.Parameter(large)),
    }
    found = {}
    def resume(name):
        dist.barrier()
        places.clear()
        run.resume()
        found[name] = [None, None]
        dist.all_gather_object(found[name], sorted(set(places)))
    run.resume()
    for name, value in values.items():
        run.checkpoint(value)
        resume(name)
    torch.cuda.device_count = lambda: 1
    resume("one visible")
    disconnect("devices")
    return found
"""


@pytest.fixture(scope="module")
def probed(notebook):
    """The results of `DEVICES` and `SOCKETS`. They share a job, because each rank imports PyTorch."""
    notebook.kernel.ok(DEVICES, SOCKETS)
    probe = "def probe():\n    return {'devices': devices(), 'sockets': connect(ports)}\nprobe()"
    return notebook.result(notebook.submit(probe))


def test_ranks_listen_only_on_loopback(probed):
    assert probed["sockets"] == [(2, ["127.0.0.1"])] * 5


@pytest.mark.long
def test_each_rank_loads_a_checkpoint_onto_its_own_gpu(probed):
    found = probed["devices"]
    assert found.pop("one visible") == [["cuda:0"], ["cuda:0"]]
    assert found.pop("objects") == [["cuda:0"], ["cuda:1"]]
    for places in found.values():  # a checkpoint that needs no pickle is loaded onto the CPU
        assert places in ([[], []], [["cuda:0"], ["cuda:1"]])


TOGETHER = """\
import accelerate, lightning as L
from lightning.pytorch.demos.boring_classes import BoringModel

QUIET = dict(max_steps=2, logger=False, enable_checkpointing=False, enable_progress_bar=False)

def held_out():
    return list(torch.utils.data.random_split(range(100), [80, 20])[1])

def refusal(start):
    try:
        start()
    except Exception as error:
        return str(error)

def together():
    own = {
        "held out": held_out(),
        "default": refusal(lambda: L.Trainer(**QUIET).fit(BoringModel())),
        "one device": refusal(lambda: L.Trainer(devices=1, **QUIET).fit(BoringModel())),
        "earlier": refusal(lambda: earlier.fit(BoringModel())),
        "forks": refusal(lambda: L.Fabric(devices=2, strategy="ddp_notebook").launch()),
        "fabric": refusal(lambda: L.Fabric().launch()),
        "evaluation": refusal(lambda: L.Trainer(**QUIET).test(BoringModel())),
    }
    trainer = L.Trainer(devices=2, **QUIET)
    trainer.fit(BoringModel())
    L.Fabric(devices=2).launch()
    seen = [None, None]
    dist.all_gather_object(seen, own)
    accelerator = accelerate.Accelerator(mixed_precision="bf16")
    return seen, trainer, accelerator.unwrap_model(accelerator.prepare(Net()))

earlier = L.Trainer(**QUIET)
torch.manual_seed(7)
"""
RESULT = f"__import__('lakeshore').SyncQueue('gpu').result(job, timeout={SECONDS})"


def test_ranks_split_alike_train_together_and_return_what_they_have_trained(notebook):
    """These share a job, because each rank imports the libraries."""
    kernel = notebook.kernel
    kernel.ok(TOGETHER)
    expected = kernel.literal("with torch.random.fork_rng(): plain = held_out()", "plain")
    notebook.submit("together()")
    first, second = kernel.literal(f"seen, trainer, mixed = {RESULT}", "seen")
    assert first.pop("held out") == second.pop("held out") == expected
    del first["forks"]  # Lightning's own error, because no function is given
    assert {*first.values(), second.pop("evaluation")} == {None}
    assert all("devices=2" in str(message) for message in second.values()), second
    assert kernel.literal("type(mixed) is Net, loss_of(mixed) > 0") == (True, True)
    assert kernel.literal("trainer.global_step, len(trainer.predict(trainer.model))") == (2, 64)


RETURNED = """\
import pytorch_lightning as pl
from transformers import Trainer, TrainingArguments

def of_transformers():
    args = TrainingArguments("out", use_cpu=True, bf16=True, max_steps=4, save_strategy="no")
    trainer = Trainer(Net(), args, train_dataset=points)
    trainer.train()
    return trainer, trainer.evaluate(points)["eval_loss"]

class Regression(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = Net()
    def training_step(self, batch):
        return self.net(**batch)["loss"]
    def validation_step(self, batch):
        self.log("loss", self.training_step(batch), sync_dist=True)
    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters())
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1)]

def of_lightning():
    trainer = pl.Trainer(max_epochs=1, precision="bf16-mixed", devices=int(os.getenv("WORLD_SIZE", 1)))
    loader = DataLoader(points, 8, num_workers=1, persistent_workers=True)
    trainer.fit(Regression(), loader, DataLoader(points, 8))
    return trainer, trainer.callback_metrics["loss"].item()
"""
RESET = "import accelerate.state\naccelerate.state.AcceleratorState._reset_state(True)"


@pytest.mark.long
@pytest.mark.parametrize("flags", ["", "--ranks 2"])
@pytest.mark.parametrize(
    ("call", "evaluate", "go_on"),
    [
        (
            "of_transformers()",
            "trainer.evaluate(points)['eval_loss']",
            "trainer.save_model(); trainer.train()",
        ),
        (
            "of_lightning()",
            "trainer.validate(trainer.model, DataLoader(points, 8))[0]['loss']",
            (
                "trainer.save_checkpoint('last.ckpt'); trainer.fit_loop.max_epochs = 2\n"
                "trainer.fit(trainer.model, DataLoader(points, 8), DataLoader(points, 8))"
            ),
        ),
    ],
    ids=["transformers", "lightning"],
)
def test_a_returned_trainer_works_in_the_notebook(notebook, flags, call, evaluate, go_on):
    kernel = notebook.kernel
    kernel.ok(RETURNED, f"%%lakeshore submit gpu {flags} --retries 0 --quiet --out job\n{call}")
    loss = kernel.literal(f"trainer, loss = {RESULT}", "loss")
    assert kernel.literal(evaluate) == pytest.approx(loss, rel=1e-3)
    kernel.ok(go_on, RESET)


ALONE = """\
def folds():
    import pytorch_lightning as pl
    from pytorch_lightning.demos.boring_classes import BoringModel
    options = dict(max_steps=1 + int(os.environ["RANK"]), logger=False, enable_checkpointing=False)
    pl.Trainer(devices=1, **options).fit(BoringModel())
    print("the fold is trained")
    pl.Trainer(**options).fit(BoringModel())

def with_keras():
    os.environ["KERAS_BACKEND"] = "torch"
    import keras
    model = keras.Sequential([keras.Input([4]), keras.layers.Dense(4)])
    model.compile("sgd", "mse")
    model.fit(points.x, points.x)
"""


@pytest.mark.long
@pytest.mark.parametrize(("call", "fix"), [("folds()", "devices=2"), ("with_keras()", "init_process_group")])
def test_a_trainer_that_ignores_the_ranks_fails_without_a_retry(notebook, call, fix):
    notebook.kernel.ok(ALONE)
    id = notebook.submit(call, "--retries 3")
    with pytest.raises(InvocationFailed, match=fix):
        notebook.result(id)
    assert notebook.q.plane.get(id)["attempt"] == 1
    assert ("[rank 1] the fold is trained" in notebook.log(id)) == (call == "folds()")
