"""Each job of a sweep gives the variables and files of a plain Run All. A refusal fails these tests."""

import contextlib
import os
import subprocess
import sys

import pytest
from support.projects import project
from support.resuming import ALWAYS
from support.sweeping import (
    TRAINING,
    check_jobs,
    run_all,
    same_as_run_all,
    start_sweep,
    write_inputs,
)
from support.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    with project(tmp_path_factory.mktemp("plain")) as start:
        yield start()


@pytest.fixture
def start(tmp_path):
    with project(tmp_path) as start:
        write_inputs(tmp_path / "project")
        yield start


def test_each_job_has_its_own_values_and_files(start, plain):
    kernel = start()
    same_as_run_all(kernel, plain, kernel.folder, TRAINING, "width", [3, 2, 4])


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
    kernel.ok(*TRAINING[:-1], f"place = Path({str(tmp_path)!r})")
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
    kernel.ok(*TRAINING[:-1], f"place = Path({str(tmp_path)!r})")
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
