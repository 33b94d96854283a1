"""Who keeps the GPU's memory, and what still works after the GPU has failed."""

import re

import pytest
from support.cuda_lab import real

JOBS = """
def work(ending):
    kept = block(4)
    open(f"started-{ending}", "w").close()
    yield {"loss": kept[0], "held": allocated()}
    if ending == "fail":
        raise ValueError("a mistake")
    while ending == "cancel":
        kept.mul_(1); sync(); time.sleep(0.05)
def report():
    return os.getpid(), allocated(), torch.ones(3, device=DEV).sum().item()
"""


@pytest.mark.parametrize("worker", ["thread", "automatic", "exclusive"])
def test_an_ended_job_frees_the_gpu(lab, worker):
    notebook = lab.open(worker)
    notebook.ok(JOBS)
    for ending in ("return", "fail", "cancel"):
        notebook.submit(f"work({ending!r})", "--retries 0")
        notebook.idle(60, until=f"started-{ending}")
        if ending == "cancel":
            notebook.ok("%lakeshore cancel job")
        notebook.finish()
        notebook.idle(4)
        lab.note(ending, sum(lab.gpu_memory().values()))
        lab.note(f"{ending}, allocated in the kernel", notebook.value("allocated()"))
    assert max(lab.figures.values()) < 2


@pytest.mark.parametrize("worker", ["thread", "detach"])
def test_an_idle_worker_ends_up_without_gpu_memory(lab, worker):
    notebook = lab.open(worker)
    notebook.ok(JOBS)
    notebook.idle(12)
    assert lab.note("before any job", lab.gpu_memory()) == {}
    notebook.call("work('return')")
    notebook.idle(12)
    assert lab.note("after the job", lab.gpu_memory()) == {}


@pytest.mark.parametrize("worker", ["thread", "automatic"])
def test_short_jobs_do_not_accumulate_memory(lab, worker):
    notebook = lab.open(worker)
    notebook.ok("""
class Learner:
    def __init__(self):
        self.weights, self.callbacks = block(1), [self.report]
    def report(self): ...
def trial(seed):
    before = allocated()
    learner = Learner()
    rows = [[number] for number in range(30_000)]
    return before
""")
    notebook.call("[trial(seed) for seed in range(10)]")
    assert max(lab.note("allocated at each start", notebook.value("out"))) < 0.5


@real
@pytest.mark.parametrize("worker", ["thread", "automatic", "process", "exclusive"])
def test_a_device_side_assert_harms_only_its_job(lab, worker):
    notebook = lab.open(worker)
    notebook.ok(
        JOBS,
        """
mine = nn.Linear(4, 4).to(DEV)
def wrong_label():
    logits, labels = torch.randn(4, 3, device=DEV), torch.tensor([0, 1, 2, 3], device=DEV)
    return nn.functional.cross_entropy(logits, labels).item()
""",
    )
    notebook.submit("wrong_label()")
    assert "device-side assert" in lab.note("error", notebook.finish().text[-1500:])
    lab.note("log", notebook.output[-1500:])
    lab.note("debugger", notebook.run("%lakeshore debug job", answers=["p labels", "q"]).text[-400:])
    notebook.submit("report()")
    lab.note("next job", notebook.finish().error)
    lab.note("notebook", notebook.run("mine.weight.sum().item()").error)
    assert (lab.figures["next job"], lab.figures["notebook"]) == (None, None)


@real
def test_watching_a_job_creates_no_context_in_the_notebook(lab):
    notebook = lab.open("automatic")
    notebook.ok("""
def train():
    model = layers(1)
    for step in range(5):
        loss = model[0].weight.float().square().mean()
        yield {"step": step, "loss": loss, "weights": model[0].state_dict()}
    return {"model": model, "accuracy": 0.9}
""")
    notebook.submit("train()")
    notebook.idle(20)
    kernel = notebook.value("os.getpid()")
    for cell in ("%lakeshore stream job --wait", "%lakeshore", "%lakeshore table job", "%lakeshore show job"):
        notebook.run(cell)
        lab.note(cell, lab.gpu_memory().get(kernel, 0))
    assert not any(lab.figures.values())


@real
def test_a_model_can_be_fetched_without_a_gpu(lab, monkeypatch):
    notebook = lab.open("automatic")
    notebook.ok("def train():\n    return {'model': nn.Linear(4, 2).to(DEV), 'accuracy': 0.9}")
    notebook.call("train()", "--name trained")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    lab.note("shell", lab.shell("result", "trained").stderr[-500:])
    laptop = lab.open("automatic")
    laptop.ok("out = %lakeshore result trained")
    assert laptop.value("out['accuracy'], out['model'].weight.device.type") == [0.9, "cpu"]


@real
@pytest.mark.parametrize("worker", ["thread", "exclusive"])
def test_the_panel_and_the_commands_see_the_gpu(lab, worker):
    notebook = lab.open(worker)
    notebook.ok("""
def busy():
    kept, a, began = block(3), torch.randn(2048, 2048, device=DEV), time.time()
    open("started", "w").close()
    while time.time() < began + 14:
        yield {"value": (a @ a).mean().item()}
        time.sleep(0.002)
""")
    notebook.submit("busy()")
    notebook.idle(60, until="started")
    notebook.idle(7)
    lab.note("NVML", lab.gpu_memory())
    lab.note("panel", re.findall(r"GPU.{0,120}", re.sub(r"<[^>]*>", " ", notebook.panel))[-3:])
    for command in ("show job", "stack job", "status", "workers", "doctor"):
        lab.note(command, notebook.ok(f"%lakeshore {command}").text[-2500:])
    notebook.ok("from lakeshore.base.gpus.load import survey")
    assert lab.note("survey", notebook.value("survey(os.environ)"))[0][4]
    assert lab.figures["panel"] and "busy" in lab.figures["stack job"]


@real
@pytest.mark.alone
def test_jax_in_the_notebook_and_in_a_worker_share_one_gpu(lab):
    notebook = lab.open("automatic")
    notebook.ok("""
import jax, jax.numpy as jnp
def train(size):
    weights = jnp.ones(int(size * jax.devices()[0].memory_stats()["bytes_limit"]) // 4)
    yield {"loss": weights[:10].sum()}
    return {"w": weights[:10]}
""")
    notebook.call("train(0.5)")
    notebook.ok("float((out['w'] @ jnp.ones((10, 10))).sum())")
    lab.note("after the first result", lab.gpu_memory())
    notebook.ok("%lakeshore worker stop")
    notebook.call("train(0.5)")
    lab.note("after the second result", lab.gpu_memory())


@real
@pytest.mark.alone
def test_exclusive_jobs_run_although_the_notebook_has_a_context(lab):
    notebook = lab.open("exclusive")
    notebook.ok(JOBS, "mine = block(1)")
    notebook.idle(6)
    for attempt in range(2):
        notebook.submit("report()")
        seen = notebook.finish()
        assert seen.error is None
        lab.note(f"seconds {attempt}", seen.seconds)
    notebook.ok("mine = block(0.55 * torch.cuda.mem_get_info()[1] / GB)\ndel mine")
    notebook.idle(6)
    notebook.submit("report()")
    lab.note("with a full cache", notebook.finish(12).error)
    lab.note("why", notebook.run("%lakeshore why job").text)
    notebook.ok("torch.cuda.empty_cache()")
    assert notebook.finish(40).error is None


FILL = """
def total():
    import pynvml
    pynvml.nvmlInit()
    return pynvml.nvmlDeviceGetMemoryInfo(pynvml.nvmlDeviceGetHandleByIndex(0)).total / GB
def fill(*sizes):
    return len([block(size) for size in sizes])
"""


def held(text, who):
    return float(re.search(rf"{who} ([\d.]+) GiB", text)[1])


@real
@pytest.mark.parametrize("worker", ["thread", "automatic"])
def test_a_lack_of_memory_names_the_holders(lab, worker):
    notebook = lab.open(worker)
    notebook.ok(FILL, "mine = block(2)")
    notebook.submit("fill(4, 2 * total())")
    shown = lab.note("error", notebook.finish().text)
    assert "OutOfGpuMemory" in shown and "CUDA out of memory" in shown and "in fill" in shown
    assert 4 < held(shown, "the job held") < 6 and 2 < held(shown, "the notebook") < 4
    assert "torch.cuda.empty_cache()" in shown
    notebook.ok("""
def search():
    try:
        return fill(2 * total())
    except torch.OutOfMemoryError:
        return fill(1)
""")
    notebook.call("search()")
    assert notebook.value("out") == 1
    seen = notebook.run(f"%%lakeshore run {notebook.queue}\nfill(2 * total())")
    assert seen.error == "OutOfMemoryError" and "OutOfGpuMemory" in lab.note("run", seen.text)


@real
@pytest.mark.alone
def test_a_job_without_room_for_a_context_names_the_notebook(lab):
    notebook = lab.open("thread")
    notebook.ok(FILL, "mine = block(torch.cuda.mem_get_info()[0] / GB - 0.1)")
    assert "this notebook holds" in lab.note("submit", notebook.submit("fill(1)").text)
    shown = lab.note("error", notebook.finish().text)
    assert "OutOfGpuMemory" in shown and held(shown, "the notebook") > 0.9 * notebook.value("total()")
    notebook.ok("del mine; torch.cuda.empty_cache()")
    notebook.call("fill(1)")


@real
@pytest.mark.alone
def test_a_job_that_jax_in_the_notebook_starves_says_what_to_do(lab):
    notebook = lab.open("thread")
    notebook.ok(
        FILL,
        """
import jax, jax.numpy as jnp
mine = jnp.ones(3).block_until_ready()
def train(size):
    weights = [jnp.ones(GB // 4).block_until_ready() for _ in range(int(size))]
    return weights[0].device.platform
""",
    )
    assert "PREALLOCATE=false" in lab.note("submit", notebook.submit("train(0.5 * total())").text)
    shown = lab.note("error", notebook.finish().text)
    assert "OutOfGpuMemory" in shown and "PREALLOCATE=false" in shown
    assert held(shown, "the notebook") > 0.7 * notebook.value("total()")
    notebook.call("train(1)")
    assert notebook.value("out") == "gpu"


@real
@pytest.mark.alone
def test_a_sweep_over_models_needs_room_for_only_one(lab):
    notebook = lab.open("thread")
    notebook.ok(
        FILL,
        """
from lakeshore import run
def load(name):
    return [block(1) for _ in range(int(0.6 * total()))]
def score(name):
    return len(run.once(load, name)) > 0
""",
    )
    notebook.call("[score(name) for name in 'aabc']")
    assert notebook.value("out") == [True] * 4
