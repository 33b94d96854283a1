"""Each job of a sweep gives the variables and files of a plain Run All. A refusal fails these tests."""

import contextlib
import os
import subprocess
import sys

import nbformat
import pytest
from nbformat.v4 import new_code_cell, new_notebook
from support.generated_notebooks import generate
from support.long_form import LONG, new_seeds
from support.projects import project
from support.resuming import ALWAYS
from support.sweeping import (
    TRAINING,
    WithIds,
    check_jobs,
    run_all,
    same_as_run_all,
    start_sweep,
    typed,
    write_inputs,
)
from support.waiting import wait_until

pytestmark = pytest.mark.slow

SEEDS = new_seeds(100) if LONG else range(3)


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    with project(tmp_path_factory.mktemp("plain")) as start:
        yield start()


@pytest.fixture
def start(tmp_path):
    with project(tmp_path) as start:
        write_inputs(tmp_path / "project")
        yield start


@pytest.mark.variants(first=1)
@pytest.mark.parametrize("seed", SEEDS)
def test_a_generated_notebook(start, plain, seed):
    name, cells, history = generate(seed)
    print(*history, cells[-1], sep="\n# %%\n")
    kernel = start()
    values = [3, 2, 4]
    if history.count(cells[0]) > 1:  # without cell ids, an earlier Run All is a part of the notebook
        cells = [*history, cells[-1]]
    expected = run_all(plain, kernel.folder, cells, values)
    kernel.ok(*typed(history, 2))
    ids = start_sweep(kernel, cells[-1], name, values)
    check_jobs(kernel, kernel.folder, ids, expected)


UNNAMED_READS = {
    "a script": ["%run -i double.py"],
    "a script without its suffix": ["%run -i double"],
    "a script that changes a list": ["m = []", "%run -i append.py"],
    "a script with magics": ["%run double.ipy"],
    "a notebook": ["%run 'a copy.ipynb'"],
    "exec": ["exec(open('double.py').read())"],
    "all globals": ["m = {k: v for k, v in globals().items() if type(v) is int and len(k) == 1}"],
}


@pytest.mark.variants("a script")
@pytest.mark.parametrize("case", UNNAMED_READS)
def test_a_statement_that_reads_the_value_without_naming_it_is_repeated(start, plain, case):
    kernel = start()
    (kernel.folder / "double.py").write_text("m = 2 * n")
    (kernel.folder / "double.ipy").write_text("%pwd\nm = 2 * n")
    (kernel.folder / "append.py").write_text("m.append(n)")
    nbformat.write(new_notebook(cells=[new_code_cell("m = 2 * n")]), kernel.folder / "a copy.ipynb")
    cells = ["n = VALUE", *UNNAMED_READS[case], "result = n, m"]
    same_as_run_all(kernel, plain, kernel.folder, cells, "n", [2, 3])


@pytest.mark.long
def test_cells_that_have_run_twice_count_once(start, plain):
    cells = [
        "import random\nrandom.seed(0)",
        "width = VALUE",
        "layers = [[width]]",
        "for layer in layers:\n    layer.append(1)",
        "result = layers, random.random()",
    ]
    started = start()
    expected = run_all(plain, started.folder, cells, [3, 2])
    kernel = WithIds(started)
    for number in (0, 1, 2, 3, 3, 0):
        kernel.ok(typed(cells, 2)[number], id=f"cell-{number}")
    ids = start_sweep(kernel, cells[-1], "width", [3, 2])
    check_jobs(kernel, started.folder, ids, expected)


@pytest.mark.long
def test_an_import_draws_from_the_swept_seed_in_each_job(start):
    kernel = start()
    (kernel.folder / "drawing.py").write_text("import numpy\nnumpy.random.normal(size=3)")
    cells = [
        "import random, numpy\nseed = VALUE\nrandom.seed(seed)\nnumpy.random.seed(seed)",
        "import rich.style\nimport drawing\nweight = random.random()",
        "result = weight, numpy.random.rand()",
    ]
    expected = [start().ok(*typed(cells, seed), "result") for seed in (1, 2)]
    kernel.ok(*typed(cells[:-1], 0))
    for id, value in zip(start_sweep(kernel, cells[-1], "seed", [1, 2]), expected, strict=True):
        assert kernel.ok(f"%lakeshore load {id}", "result") == value


@contextlib.contextmanager
def worker(kernel):
    """Run a worker for the kernel's queue, so that no automatic one starts."""
    command = [sys.executable, "-m", "lakeshore.daemon", "q"]
    env = {**os.environ, "LAKESHORE_HOME": str(kernel.home)}
    with subprocess.Popen(command, cwd=kernel.folder, env=env) as process:
        try:
            kernel.ok("import lakeshore")
            wait_until(lambda: kernel.ok("bool(lakeshore.SyncQueue('q').plane.workers('q'))") == "True")
            yield process
        finally:
            process.kill()


def training_with(line):
    """Return the cell that is swept in `TRAINING`, with a line at the end of each epoch."""
    return "import time\n" + TRAINING[-1].replace("# end of the epoch", line)


@pytest.mark.long
def test_jobs_that_run_together_read_their_own_files(start, plain, tmp_path):
    kernel = start()
    expected = run_all(plain, kernel.folder, TRAINING, [2, 3])
    kernel.ok(*typed(TRAINING[:-1], 2), f"place = Path({str(tmp_path)!r})")
    meet = (
        "(place / f'epoch-{epoch}-{width}').mkdir()\n"
        "    while len(list(place.glob(f'epoch-{epoch}-*'))) < 2: time.sleep(0.02)"
    )
    with worker(kernel), worker(kernel):
        ids = start_sweep(kernel, training_with(meet), "width", [2, 3])
        check_jobs(kernel, kernel.folder, ids, expected)


@pytest.mark.long
@pytest.mark.parametrize(("env", "n_starts"), [(ALWAYS, 1), ({}, 2)], ids=["resumed", "restarted"])
def test_a_job_outlives_its_worker(start, plain, tmp_path, env, n_starts):
    kernel = start(**env)
    expected = run_all(plain, kernel.folder, TRAINING, [3, 2])
    kernel.ok(*typed(TRAINING[:-1], 2), f"place = Path({str(tmp_path)!r})")
    hold = (
        "(place / f'epoch-{epoch}-{width}-{os.getpid()}').mkdir()\n"
        "    while epoch == 2 and len(list(place.glob('epoch-2-*'))) < 2: time.sleep(0.02)"
    )
    # A cell that looks for its own checkpoint would continue from it, as it does outside a sweep.
    cell = training_with(hold).replace("os.path.exists('best.txt')", "False")
    with worker(kernel):
        ids = start_sweep(kernel, cell, "width", [3, 2], "q --retries 1")
        wait_until(lambda: list(tmp_path.glob("epoch-2-3-*")))
    with worker(kernel):
        check_jobs(kernel, kernel.folder, ids, expected)
    assert len(list(tmp_path.glob("epoch-0-3-*"))) == n_starts
