"""Trained objects reach the other process, and training continues there with the same numbers."""

import importlib.util
import textwrap
from typing import NamedTuple

import pytest
from support.projects import project
from support.two_processes import Processes

from lakeshore.errors import CaptureError

LIBRARIES = ("torch", "transformers", "accelerate", "datasets", "peft", "lightning")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        not all(map(importlib.util.find_spec, LIBRARIES)),
        reason="needs the libraries that `python3 tasks.py test all` installs",
    ),
]

START = """
import torch
from torch import nn
torch.manual_seed(0)
seen = []
x = torch.randn(4, 3)

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(3, 3)
        self.last = nn.Linear(3, 1)

    def forward(self, x):
        return self.last(self.first(x).tanh())

def adam(model):
    return torch.optim.Adam(model.parameters(), lr=0.1)

model = Net()
"""
STEP = """
opt.zero_grad()
model(x).square().mean().backward()
opt.step()
"""
TRANSFORMERS = """
import datasets, tokenizers, transformers
words = tokenizers.models.WordLevel({word: n for n, word in enumerate("?abcdefg")}, "?")
tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizers.Tokenizer(words), pad_token="?")
rows = datasets.Dataset.from_dict({"input_ids": [[1, 2, 3], [4, 5], [6, 7, 1], [2, 2]]})
config = transformers.GPT2Config(
    vocab_size=8, n_positions=8, n_embd=8, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0
)
model = transformers.GPT2LMHeadModel(config)

class Record(transformers.TrainerCallback):
    def on_log(self, args, state, control, logs, **others):
        seen.append(logs.get("loss", logs.get("eval_loss")))

def make_trainer(model, **options):
    arguments = transformers.TrainingArguments(
        "out", max_steps=2, per_device_train_batch_size=2, logging_steps=1, learning_rate=0.05,
        save_strategy="no", report_to=[], **options
    )
    return transformers.Trainer(
        model, arguments, train_dataset=rows, eval_dataset=rows, processing_class=tokenizer,
        data_collator=transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False),
        callbacks=[Record()],
    )
"""
LORA = """
import peft
model = peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="CAUSAL_LM", fan_in_fan_out=True))
"""
TRAIN = "trainer.train()\ntrainer.evaluate()\nseen.append(hasattr(trainer.model, '_original_forward'))"
ACCELERATE = """
import accelerate
model.last.register_forward_hook(lambda module, given, output: seen.append(str(output.dtype)))
accelerator = accelerate.Accelerator(mixed_precision="bf16", cpu=True)
loader = torch.utils.data.DataLoader(x, batch_size=2, shuffle=True)
model, opt, loader = accelerator.prepare(model, adam(model), loader)
"""
ACCELERATED_STEP = """
for batch in loader:
    opt.zero_grad()
    output = model(batch)
    accelerator.backward(output.square().mean())
    opt.step()
seen.append(str(output.dtype))
"""
BACKEND = """
def halving(graph, inputs):  # its effect shows that a call is still compiled
    return lambda *given: [output / 2 for output in graph(*given)]
"""


class Case(NamedTuple):
    """Cells that create a model, wrap or change it, and then train it a little."""

    wrap: str
    step: str = STEP
    create: str = ""


CASES = {
    "trainer in bf16": Case("trainer = make_trainer(model, bf16=True, use_cpu=True)", TRAIN, TRANSFORMERS),
    "trainer with LoRA and checkpointing": Case(
        LORA + "trainer = make_trainer(model, bf16=True, use_cpu=True, gradient_checkpointing=True)",
        TRAIN,
        TRANSFORMERS,
    ),
    "accelerator": Case(ACCELERATE, ACCELERATED_STEP),
    "accelerator of a compiled model": Case(
        "model = torch.compile(model, backend='eager')" + ACCELERATE, ACCELERATED_STEP
    ),
    "scaler within an iteration": Case(
        """
        opt = adam(model)
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=2)
        def backward():
            opt.zero_grad()
            with torch.autocast("cpu", torch.float16):
                scaler.scale(model(x).float().square().mean()).backward()
            scaler.unscale_(opt)
        backward()
        """,
        "scaler.step(opt)\nscaler.update()\nseen.append(scaler.get_scale())\nbackward()",
    ),
    "norms as hooks": Case(
        "nn.utils.weight_norm(model.first)\nnn.utils.spectral_norm(model.last)\nopt = adam(model)"
    ),
    "norms as parametrizations": Case(
        "nn.utils.parametrizations.weight_norm(model.first)\n"
        "nn.utils.parametrizations.spectral_norm(model.last)\nopt = adam(model)"
    ),
    "a parametrization that is removed": Case(
        "nn.utils.parametrizations.spectral_norm(model.first)\nopt = adam(model)",
        STEP + "seen.append(type(model.first).__name__)\n"
        "if len(seen) == 2:\n    nn.utils.parametrize.remove_parametrizations(model.first, 'weight')",
    ),
    "pruning": Case(
        "import torch.nn.utils.prune\nnn.utils.prune.l1_unstructured(model.first, 'weight', 4)\n"
        "opt = adam(model)"
    ),
    "a new hook in each cell": Case(
        "opt = adam(model)", "model.register_forward_hook(lambda module, given, output: output + 1)" + STEP
    ),
    "compiled module": Case(
        "model = torch.compile(model, backend=halving, fullgraph=True)\nopt = adam(model)",
        STEP + "seen.append(torch._dynamo.eval_frame.innermost_fn(model) is model)",
        BACKEND,
    ),
    "module compiled in place": Case("model.compile(backend=halving)\nopt = adam(model)", create=BACKEND),
    "compiled layer": Case(
        "model.first = torch.compile(model.first, backend=halving)\nopt = adam(model)", create=BACKEND
    ),
    "compiled function": Case(
        "opt = adam(model)\n@torch.compile(backend=halving)\n"
        "def loss(x):\n    return model(x).square().mean()",
        "opt.zero_grad()\nloss(x).backward()\nopt.step()\nseen.append(loss(x).item())",
        BACKEND,
    ),
    "scripted": Case("model = torch.jit.script(nn.Sequential(model.first, model.last))\nopt = adam(model)"),
    "traced": Case(
        "opt = adam(model)\nmodel = torch.jit.trace(model, x)\nsine = torch.jit.trace(torch.sin, x)",
        STEP + "seen.append(sine(x).tolist())",
    ),
    "lazy": Case("model = nn.LazyLinear(1)\nopt = adam(model)"),
    "data parallel": Case("model = nn.DataParallel(model)\nopt = adam(model)"),
    "persistent workers": Case(
        "loader = torch.utils.data.DataLoader(range(8), 8, True, num_workers=1, persistent_workers=True,"
        " multiprocessing_context='fork')",
        "seen += [batch.tolist() for batch in loader]",
    ),
    "lightning": Case(
        "trainer = lightning.Trainer(max_epochs=0, accelerator='cpu', precision='bf16-mixed')",
        "trainer.fit_loop.max_epochs += 1\nseen.append(model.global_step)\n"
        "trainer.fit(model, torch.utils.data.DataLoader(x, 2))",
        """
        import lightning
        class Fitted(Net, lightning.LightningModule):
            def training_step(self, batch):
                loss = self(batch).square().mean()
                self.log("loss", loss)
                return loss

            def configure_optimizers(self):
                return adam(self)

        model = Fitted()
        """,
    ),
}


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    imports = (*LIBRARIES, "transformers.trainer", "transformers.models.gpt2.modeling_gpt2")
    processes = Processes(tmp_path_factory.mktemp("trained"), imports)
    yield processes
    processes.close()


@pytest.fixture
def book(both):
    both.restart()
    both.plain(START)
    return both


def outcome(book, case, places):
    """Run the cells of a case, each in the notebook (n) or as a job (j)."""
    book.restart()
    steps = [f"torch.manual_seed({n})\n{case.step}" for n in range(3)]
    cells = [
        START + textwrap.dedent(case.create),
        "torch.manual_seed(0)\n" + textwrap.dedent(case.wrap),
        *steps,
    ]
    for index, (place, cell) in enumerate(zip(places, cells, strict=True)):
        if place == "j":
            assert book.run(cell) == []
        else:
            book.plain(cell)
        if index == 0:
            book.plain("first_ = model")
    weights = "[[each.tolist() for each in module.state_dict().values()] for module in (model, first_)]"
    return book.value(f"seen, {weights}")


@pytest.mark.parametrize("case", CASES.values(), ids=list(CASES))
def test_training_continues_with_the_same_numbers(book, case):
    expected = outcome(book, case, "nnnnn")
    assert outcome(book, case, "jjjnj") == expected
    assert outcome(book, case, "nnnjn") == expected


def test_a_model_trained_in_mixed_precision_reaches_the_notebook(tmp_path):
    with project(tmp_path) as start:
        notebook = start()
        notebook.ok("import torch\nfrom accelerate import Accelerator\nmodel = torch.nn.Linear(2, 1)")
        seen = notebook.run(
            "%%lakeshore run gpu\naccelerator = Accelerator(mixed_precision='bf16', cpu=True)\n"
            "net = torch.nn.Sequential(model, torch.nn.Linear(1, 1))\n"
            "net, opt = accelerator.prepare(net, torch.optim.SGD(net.parameters(), lr=0.5))\n"
            "accelerator.backward(net(torch.ones(2)).sum())\nopt.step()\n"
            "trained = [p.tolist() for p in net.parameters()]"
        )
        assert seen.error is None, seen.text
        assert "could not" not in seen.text
        assert notebook.ok("[p.tolist() for p in net.parameters()] == trained") == "True"


def test_each_process_keeps_its_own_device(book):
    devices = "[each.device.type for each in (arguments, accelerator, accelerate.PartialState(), loader)]"
    book.plain("import accelerate, transformers\narguments = transformers.TrainingArguments('out')")
    create = "accelerator = accelerate.Accelerator()\n"
    create += "loader = accelerator.prepare(torch.utils.data.DataLoader(x))\n"
    for cell in (create, ""):
        book.run(f"{cell}seen = {devices}", ACCELERATE_TORCH_DEVICE="meta")
        assert book.value("seen") == ["meta"] * 4
        assert book.value(devices) == ["cpu"] * 4


def test_a_trainer_that_ran_on_the_cpu_moves_its_model_to_the_workers_device(book):
    book.plain(TRANSFORMERS + "trainer = make_trainer(model)\ntrainer.evaluate()")
    cell = """
        from lakeshore.base.patching import Patches
        from lakeshore.integrations.transformers.patches import patch
        patches = Patches()
        patch(patches, transformers.trainer)
        seen = trainer._wrap_model(model).device.type  # the meta device cannot train
        patches.restore()
    """
    book.run(cell, ACCELERATE_TORCH_DEVICE="meta")
    assert book.value("seen") == "meta"


def test_data_parallel_works_without_its_gpus_and_remembers_them(book):
    book.run(
        "parallel = nn.DataParallel(model)\n"
        "parallel.device_ids = [62, 63]\nparallel.src_device_obj = torch.device('cuda', 62)"
    )
    assert book.value("parallel(x).tolist() == model(x).tolist()")
    book.run("seen = list(parallel.device_ids)")
    assert book.value("seen") == [62, 63]


def test_unchanged_objects_have_the_same_digest_and_pickle(book):
    book.plain(TRANSFORMERS + LORA + "trainer = make_trainer(model, bf16=True, use_cpu=True)\n" + TRAIN)
    book.plain("""
        from lakeshore.cells.parcel import Packer
        from lakeshore.cells.pickling.table import Table
        def packed(value):
            packer = Packer(Table(globals()))
            return packer.add("value", value).digest, [bytes(part) for part in packer.pack().parts]
        compiled = torch.compile(nn.utils.parametrizations.weight_norm(nn.Linear(1, 1)))
        compiled._orig_mod.rows = (row for row in x)
        scripted = torch.jit.trace(Net(), x)
    """)
    for name in ("trainer", "tokenizer", "model", "compiled", "scripted"):
        assert book.value(f"packed({name}) == packed({name})"), name


@pytest.mark.parametrize("use", ["next(model.rows)", "list(model.rows)", "hasattr(model.rows, 'close')"])
def test_an_attribute_that_stays_in_the_job_does_not_cost_the_weights(book, use):
    (note,) = book.run(
        "model.rows = (row for row in x)\nnew = nn.Sequential(model)\nmodel.last.bias.data.fill_(3)"
    )
    assert "`Net.rows`" in note
    assert book.value("new[0] is model, model.last.bias.item()") == (True, 3)
    with pytest.raises(CaptureError, match=r"`Net\.rows`"):
        book.plain(use)


def test_the_notebook_keeps_its_own_attribute_until_a_job_replaces_it(book):
    book.plain("model.rows = (row for row in 'ab')\nmodel.more = (row for row in 'ab')")
    assert book.run("model.eval()") == []
    assert book.value("model.training, next(model.rows)") == (False, "a")
    with pytest.raises(CaptureError, match=r"`Net\.rows`"):
        book.run("next(model.rows)")
    book.run("model.rows = None\ndel model.more")
    assert book.value("model.rows, hasattr(model, 'more')") == (None, False)


def test_an_attribute_of_a_parameter_does_not_cost_the_weights(book):
    (note,) = book.run("model.last.bias.rows = (row for row in x)\nmodel.last.bias.data.fill_(3)")
    assert "`Parameter.rows`" in note
    assert book.value("model.last.bias.item()") == 3


def test_an_interrupted_trainer_returns(book):
    book.run(
        TRANSFORMERS
        + """
class Stop(transformers.TrainerCallback):
    def on_step_end(self, *given, **others):
        raise KeyboardInterrupt
trainer = make_trainer(model, use_cpu=True)
trainer.add_callback(Stop)
try:
    trainer.train()
except KeyboardInterrupt:
    pass
"""
    )
    assert book.value("trainer.state.global_step, trainer.model is model") == (1, True)


def test_a_hook_that_cannot_be_pickled_is_never_skipped(book):
    attach = """
        def attach(module):
            rows = (row for row in 'ab')
            def record(module, given, output):
                seen.append(next(rows))
            module.register_forward_hook(record)
    """
    book.plain(attach)
    book.plain("attach(model.first)")
    with pytest.raises(CaptureError, match="`record`"):
        book.run("model.first(x)")
    (note,) = book.run("attach(model.last)\nmodel.first.register_forward_hook(lambda *given: seen.append(1))")
    assert "`record`" in note
    with pytest.raises(CaptureError, match="`record`"):
        book.plain("model(x)")
    assert book.value("seen") == ["a", 1]
