"""Crashes, interrupts and failures with state on the GPU. `crash` kills only the first process of a job."""

import pytest
from support.cuda_cells import CRASH, LIGHTNING, LOOP, LORA, MODEL, TRAINED
from support.cuda_lab import real

CASES = {
    "dropout": ([LOOP], "loop(mlp)", TRAINED),
    "compiled": ([LOOP], "loop(mlp, compiles=True)", TRAINED),
    "loader": (
        [
            """
def epochs():
    first = os.getpid()
    torch.manual_seed(0)
    model = nn.Sequential(nn.Dropout(0.3), nn.Linear(8, 1)).to(DEV)
    opt = torch.optim.SGD(model.parameters(), 0.1, 0.9)
    loader = torch.utils.data.DataLoader(torch.randn(64, 8), 16, shuffle=True, num_workers=2, pin_memory=True)
    for epoch in range(3):
        for index, batch in enumerate(loader):
            opt.zero_grad(); model(batch.to(DEV, non_blocking=True)).square().mean().backward(); opt.step()
            if (epoch, index) == (1, 2):
                crash(first)
    return model
"""
        ],
        "epochs()",
        TRAINED,
    ),
    "trainer_with_lora": (
        [
            LORA,
            """
from transformers import TrainerCallback
class Crash(TrainerCallback):
    def __init__(self): self.first = os.getpid()
    def on_pre_optimizer_step(self, args, state, control, **rest):
        if state.global_step == 7: crash(self.first)
def resumed(model):
    return tune(model, [Crash()])
""",
        ],
        "resumed(model)",
        TRAINED,
    ),
    "lightning": (
        [
            LIGHTNING,
            """
class Crash(L.Callback):
    def __init__(self): self.first = os.getpid()
    def on_after_backward(self, trainer, net):
        if trainer.global_step == 9: crash(self.first)
def resumed():
    return fit([Crash()])
""",
        ],
        "resumed()",
        TRAINED,
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_a_killed_call_resumes_exactly(lab, case):
    cells, call, compared = CASES[case]

    def steps(notebook):
        notebook.ok(CRASH, f"KILLS = {notebook.label != 'plain'}", *cells)
        notebook.call(call, "--resume")
        if notebook.label != "plain":
            lab.note("shown", notebook.run("%lakeshore show job").text[-1500:] + notebook.output[-1000:])
        return notebook.value(compared)

    ours, plain = lab.beside_plain(steps, "thread")
    assert ours == plain


@pytest.mark.parametrize("worker", ["thread", "automatic"])
def test_an_interrupt_during_gpu_work_keeps_the_model(lab, worker):
    notebook = lab.open(worker)
    notebook.ok("""
def train():
    model = layers(0.25)
    opt = torch.optim.SGD(model.parameters(), 0.1)
    try:
        while True:
            opt.zero_grad(); model(model[0].weight.detach()).float().square().mean().backward(); opt.step()
            open("started", "w").close()
    except KeyboardInterrupt:
        return model, digest(model)
""")
    notebook.submit("train()")
    notebook.idle(60, until="started")
    notebook.ok("%lakeshore interrupt job")
    lab.note("seconds", notebook.ok("out = %lakeshore result job").seconds)
    assert notebook.value("digest(out[0]) == out[1]")


def debugged_training(lab):
    notebook = lab.open("automatic")
    notebook.ok("""
def train():
    model, activations = layers(2), block(4)
    loss, labels = torch.tensor(float("nan"), device=DEV), torch.tensor([41, 42], device=DEV)
    open("started", "w").close()
    raise ValueError("the loss is nan")
""")
    notebook.submit("train()", "--retries 0")
    notebook.idle(60, until="started")
    lab.note("seconds until failed", notebook.finish().seconds)
    seen = notebook.ok(
        "%lakeshore debug job", answers=["p activations", "p model", "p loss", "p labels", "q"]
    )
    lab.note("debugger", [seen.seconds, seen.text[-900:]])
    return notebook, seen.text


def test_the_debugger_skips_large_tensors(lab):
    notebook, shown = debugged_training(lab)
    assert "not available" in shown
    assert lab.note("stored", lab.stored()) < 0.5 and notebook.value("os.getpid()") not in lab.gpu_memory()


def test_the_debugger_shows_small_tensors(lab):
    assert "41, 42" in debugged_training(lab)[1]


def test_load_now_gives_the_running_model(lab):
    notebook = lab.open("automatic")
    notebook.ok(
        "%env LAKESHORE_SNAPSHOT_EVERY=1",
        """
def train():
    net = layers(0.25)
    for step in range(600):
        net[0].weight.data.fill_(step % 200); time.sleep(0.1)
        if step == 60:
            open("started", "w").close()
""",
    )
    notebook.submit("train()", "--resume")
    notebook.idle(90, until="started")
    lab.note("seconds", notebook.ok("%lakeshore load job --now").seconds)
    assert notebook.value(
        "step > 0 and abs(net[0].weight[0, 0].item() - step) <= 1 and net[0].weight.device.type == DEV"
    )


CELLS = [
    "for _ in train(model, opt, 5): pass",
    "noise = torch.rand(4, device=DEV)\nrow = model[0].weight.data[0]",
    """
first = os.getpid()
for step in range(8):
    opt.zero_grad(); model(X).square().mean().backward()
    if step == 5:
        crash(first)
    opt.step()
""",
]


@pytest.mark.parametrize("product", ["run", "kernel"])
def test_cells_continue_on_the_gpu_after_a_crash(lab, product):
    def steps(notebook):
        magic = "%%lakeshore run --retries 1\n" if notebook.label == "automatic" else ""
        notebook.ok(
            CRASH.replace("os.kill(first, 9)", "os.abort()"), f"KILLS = {notebook.label != 'plain'}", MODEL
        )
        notebook.ok(magic + CELLS[0], CELLS[1], magic + CELLS[2])
        return notebook.value(
            "digest(model, noise, torch.rand(4, device=DEV)), row.device.type, row.equal(model[0].weight[0])"
        )

    ours, plain = lab.beside_plain(
        steps, *(["automatic"] if product == "run" else []), durable=product == "kernel"
    )
    assert ours == plain


@real
def test_run_survives_an_assert_and_releases_the_gpu(lab):
    notebook = lab.open("automatic")
    notebook.ok("%%lakeshore run\nmodel = layers(2)\nbefore = digest(model[0])")
    lab.note("held", lab.gpu_memory())
    assert notebook.run(
        "%%lakeshore run\nnn.Embedding(2, 2).to(DEV)(torch.tensor([5], device=DEV)).sum().item()"
    ).error
    notebook.ok("%%lakeshore run\nsame = digest(model[0]) == before and model[0].weight.is_cuda")
    assert notebook.value("same")
    notebook.ok("%lakeshore release")
    notebook.idle(4)
    assert sum(lab.note("released", lab.gpu_memory()).values()) < 1


@real
def test_the_durable_kernel_restores_its_model_after_an_assert(lab):
    notebook = lab.open(durable=True)
    notebook.ok("model = layers(1)\nbefore = digest(model[0])")
    notebook.idle(10)
    lab.note(
        "error",
        notebook.run("nn.Embedding(2, 2).to(DEV)(torch.tensor([5], device=DEV)).sum().item()").text[-300:],
    )
    notebook.idle(2)
    lab.note("next cell", notebook.run("1 + 1").text)
    notebook.manager.restart_kernel()
    notebook.client.wait_for_ready(60)
    lab.note("seconds", notebook.ok("%lakeshore kernel restore").seconds)
    assert notebook.value("digest(model[0]) == before and model[0].weight.is_cuda")
