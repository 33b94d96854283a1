"""Times and memory beside a plain kernel. The bounds are generous; the figures are what matters."""

import statistics

import pytest
from support.cuda_lab import IS_REAL

pytestmark = pytest.mark.alone
STEPS = """
def steps(width, reports, seconds, mark):
    torch.manual_seed(0)
    model = nn.Sequential()
    for _ in range(12):
        model.extend([nn.Linear(width, width, device=DEV), nn.LayerNorm(width, device=DEV), nn.GELU()])
    opt, x = torch.optim.AdamW(model.parameters()), torch.randn(width, width, device=DEV)
    count, began = -5, None
    while count <= 0 or time.perf_counter() < began + seconds:
        if count == 0:
            sync(); open(mark + "-began", "w").close(); began = time.perf_counter()
        with torch.autocast(DEV, torch.bfloat16):
            loss = model(x).float().square().mean()
        opt.zero_grad(); loss.backward(); opt.step()
        count += 1
        yield {"step": count, "loss": loss.item() if reports == "numbers" else loss.detach()}
    sync()
    took = time.perf_counter() - began
    open(mark, "w").close()
    return round(1000 * took / count, 3)
"""
BUSY = "began = time.time()\nwhile time.time() < began + 2.5:\n    sum(n * n for n in range(10_000))"


def test_the_time_of_a_training_step(lab):
    notebooks = {
        worker: lab.open(worker if worker != "plain" else None) for worker in ("plain", "thread", "automatic")
    }
    loops = {
        "small": (128, "numbers"),
        "small, tensors": (128, "tensors"),
        "small, busy notebook": (128, "numbers"),
    }
    if IS_REAL:
        loops |= {
            "large": (4096, "numbers"),
            "large, tensors": (4096, "tensors"),
            "large, busy notebook": (4096, "numbers"),
        }
    for notebook in notebooks.values():
        notebook.ok(STEPS)
    for turn in range(3 if IS_REAL else 1):
        for index, (name, arguments) in enumerate(loops.items()):
            for worker, notebook in notebooks.items():
                mark = f"{worker}-{turn}-{index}"
                call = f"steps{(*arguments, 1.5, mark)}"
                if worker == "plain":
                    notebook.call(call)
                else:
                    notebook.submit(call)
                    if "busy" in name:
                        notebook.idle(60, until=f"{mark}-began")
                        notebook.ok(BUSY)
                    notebook.idle(60, until=mark)
                    notebook.ok("out = %lakeshore result job")
                lab.figures.setdefault(name, {}).setdefault(worker, []).append(notebook.value("out"))
        notebooks["thread"].ok("%lakeshore worker status")
    ratios = {
        f"{name}, {worker}": round(statistics.median(times[worker]) / statistics.median(times["plain"]), 2)
        for name, times in lab.figures.items()
        for worker in ("thread", "automatic")
    }
    assert max(lab.note("ratios", ratios).values()) < 1.5


@pytest.mark.parametrize(
    ("worker", "size"), [("thread", 0.1), ("thread", 1), ("automatic", 1), ("thread", 5), ("automatic", 13)]
)
def test_a_model_goes_to_its_job_and_back(lab, worker, size):
    plain = lab.open()
    plain.ok(f"model = layers({size}); sync()")
    lab.note("torch.save", plain.ok("torch.save(model, 'model.pt')").seconds)
    lab.note("torch.load", plain.ok("model = torch.load('model.pt', weights_only=False); sync()").seconds)
    lab.note("plain RAM", plain.value("peak_ram()"))
    plain.ok("os.remove('model.pt')")
    plain.close()
    notebook = lab.open(worker)
    notebook.ok("""
def change(model):
    began = time.time()
    for each in model.parameters():
        each.data.normal_()
    sync()
    return model, began, time.time(), peak_ram()
""")
    notebook.call("change(nn.Linear(2, 2, device=DEV))")
    notebook.ok(f"model = layers({size}); sync(); submitted = time.time()")
    lab.note("the cell", notebook.submit("change(model)", "--retries 0").seconds)
    lab.note("RAM after the cell", notebook.value("peak_ram()"))
    notebook.ok("%lakeshore stream job --wait --text\nstored = time.time()", seconds=200)
    lab.note("result", notebook.ok("out = %lakeshore result job --timeout 100").seconds)
    names = ("first step", "storing the result", "job RAM", "notebook RAM", "notebook GPU")
    lab.figures |= zip(
        names,
        notebook.value(
            "round(out[1] - submitted, 2), round(stored - out[2], 2), out[3], peak_ram(), allocated()"
        ),
    )
    lab.note("stored", lab.stored())
    lab.note("GPU", lab.gpu_memory())
    assert lab.figures["first step"] < 2 + 1.5 * (lab.figures["torch.save"] + lab.figures["torch.load"])
    assert lab.figures["RAM after the cell"] < 2 + 0.5 * size


@pytest.mark.parametrize("size", [1, 12])
def test_the_pause_of_a_snapshot(lab, size):
    notebook = lab.open("automatic")
    notebook.ok(
        "%env LAKESHORE_SNAPSHOT_EVERY=0",
        """
def train(size):
    model, pauses, last = layers(size), [], None
    for step in range(3):
        pauses.append(last and round(time.time() - last, 2))
        model.apply(lambda part: hasattr(part, "weight") and part.weight.data.normal_()); sync()
        last = time.time()
    return pauses, peak_ram()
""",
    )
    notebook.call(f"train({size})", "--resume", seconds=200)
    pauses, ram = lab.note("pauses and RAM", notebook.value("out"))
    lab.note("log", notebook.output[-600:])
    plain = lab.open()
    plain.ok(f"model = layers({size}); sync()")
    assert max(pauses[1:]) < 1 + 2 * lab.note("torch.save", plain.ok("torch.save(model, 'model.pt')").seconds)


@pytest.mark.parametrize("product", ["plain", "extension", "kernel", "run"])
def test_cells_beside_a_model(lab, product):
    notebook = lab.open("automatic" if product in ("extension", "run") else None, durable=product == "kernel")
    magic = "%%lakeshore run\n" if product == "run" else ""
    lab.note("creating", notebook.ok(magic + "model = layers(2); sync()").seconds)
    notebook.idle(6)
    cells = {
        "unrelated": "total = {0}",
        "reading": magic + "norm = model[0].weight.norm().item() + {0}",
        "changing": magic + "for each in model.parameters():\n    each.data.normal_({0})\nsync()",
    }
    for name, cell in cells.items():
        for turn in range(3):
            lab.figures.setdefault(name, []).append(notebook.ok(cell.format(turn)).seconds)
            notebook.idle(0.7)
    lab.note("RAM", notebook.value("peak_ram()"))
    assert statistics.median(lab.figures["unrelated"]) < 0.5
