"""After a restart, some short cells run again, and the cells below them still find their jobs."""

import pytest
from support.cells import COUNT, HOLD, RUN
from support.projects import kill_in, project

pytestmark = pytest.mark.slow

GENERATOR = "\nbatches = (n for n in range(9))"
DATA = {
    "global generator": "X = np.ones(3)\nw = np.random.rand(3)\nrest = w * 2",
    "own generator": "X = np.ones(3)\nw = np.random.default_rng().random(3)\nrest = w * 2",
    "large and seeded": "X = np.random.default_rng(0).random(500_000)\nw = np.zeros(3)\nrest = X[:400_000]",
    "large and drawn": "X = np.random.rand(500_000)\nw = np.zeros(3)\nrest = X[:400_000]",
    "large and trained": "X = np.ones(3)\nw = np.random.rand(500_000)\nrest = w[:400_000]",
    "class": "class Rows(list): pass\nX = Rows([1.0, np.ones(500_000)])\nrest = w = np.random.rand(3)",
}


@pytest.fixture
def start(tmp_path):
    with project(tmp_path) as start:
        yield lambda: start(LAKESHORE_LARGE_VARIABLE="1M")


@pytest.mark.variants("run")
@pytest.mark.parametrize("magic", [RUN, ""], ids=["run", "auto"])
def test_training_is_reused_below_a_cell_that_leaves_a_generator(start, magic):
    results = []
    for n in range(3 if magic else 2):  # the third kernel repeats a job that was a repetition itself
        k = start()
        k.ok("import os, numpy as np", "" if magic else "%lakeshore auto q")
        found = {}
        for name, data in DATA.items():
            k.ok(magic + data + GENERATOR, f"{magic}{name!r}\nw += X[0]\nrun = os.urandom(8)")
            found[name] = k.ok(f"{magic}seen = {n}\nrun, w[0], X[0], rest[0], next(batches)")
        results.append(found)
        k.close()
    assert results[1:] == results[:-1]


@pytest.mark.long
def test_training_runs_again_if_the_repeated_cell_has_other_data(start):
    data = "X = np.full(500_000, int(open('size').read()))\nw = np.random.rand() + X[0]" + GENERATOR
    for size in ("1", "2"):
        k = start()
        (k.folder / "size").write_text(size)
        k.ok("import numpy as np", RUN + data, RUN + "a = int(X[0])", RUN + "b = int(w)")
        assert k.ok("a, b") == f"({size}, {size})"
        k.close()


@pytest.mark.long
def test_a_short_job_does_not_restore_the_labels_without_the_samples(start):
    data = "X = np.random.rand(500_000)\ny = X[:3].copy()" + GENERATOR
    runs = set()
    for _ in range(2):
        k = start()
        k.ok("import os, numpy as np", RUN + data, RUN + "top = y.max()")
        assert k.ok("bool(X[0] == y[0])") == "True"
        runs.add(k.ok(RUN + "run = os.urandom(8), X[0], y[0], top", "run"))
        k.close()
    assert len(runs) == 1


@pytest.mark.long
def test_commands_show_the_present_state(start):
    cells = [
        RUN + "!ls",
        RUN + "%ls",
        RUN + "%%bash\nls",
        RUN + "names = !ls\nprint(names)",
        RUN + "import subprocess\nprint(subprocess.getoutput('ls'))",
    ]
    for name in ("first.txt", "second.txt"):
        k = start()
        (k.folder / name).touch()
        assert [cell for cell in cells if name not in k.run(cell).text] == []
        k.ok("import os", "%lakeshore auto q")
        assert k.ok("int(os.getpid())") == k.ok(f"{name!r}\nos.getpid()")
        k.close()


@pytest.mark.long
def test_a_cell_that_records_the_time_attaches_to_its_running_job(start):
    cell = f"{RUN}import time\nbegan = time.time()\nprint('started', flush=True)\n{HOLD}"
    first = start()
    first.ok(RUN + "!echo ready")
    kill_in(first, cell)
    second = start()
    second.ok(RUN + "!echo ready")  # a new job would wait for the running one
    seen = second.run(cell, once="started", then=(second.folder / "go").touch)
    assert seen.error is None
    assert (second.folder / "runs").read_text() == "x"


@pytest.mark.long
def test_a_converted_model_is_trained_again_and_a_printed_one_is_not(start):
    pytest.importorskip("torch")
    models = "import torch\na = torch.nn.Linear(1500, 1500).bfloat16()\nb = torch.nn.Linear(1500, 1500)"
    for added in ("", "a.float()\nprint(type(b), float(b.weight.detach().sum()))"):
        k = start()
        k.ok(models, added, RUN + "dtype = a.weight.dtype", RUN + COUNT + "b.bias.data += 1")
    assert k.ok("dtype, a.weight.dtype") == "(torch.float32, torch.float32)"
    assert (k.folder / "runs").read_text() == "x"
