"""A job that runs out of GPU memory says who held it. tests/gpu/ has the same cases for a real GPU."""

import os
import re
import sys

import pytest
from support.projects import project
from support.standins import STANDINS

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows a process's device files")
TRAIN = """
import shared_gpu
def train(*sizes):
    for size in sizes:
        shared_gpu.allocate(size)
def search():
    try:
        train(100)
    except shared_gpu.OutOfMemoryError:
        return "smaller"
"""


@pytest.fixture
def kernel(tmp_path):
    (tmp_path / "gpu").mkdir()
    (tmp_path / "gpu" / str(os.getpid())).write_text("5")  # another program
    with project(tmp_path) as start:
        kernel = start(STANDIN_GPU=str(tmp_path / "gpu"), PYTHONPATH=str(STANDINS))
        kernel.ok(TRAIN, "%lakeshore worker start gpu --process", "import lakeshore")
        yield kernel


def failure_of(kernel, call, flags=""):
    """Return the job's row, and what its cell has shown."""
    seen = kernel.run(f"%%lakeshore submit gpu --wait --text {flags}\njob = {call}")
    assert seen.error == "InvocationFailed", seen.text
    row = "lakeshore.SyncQueue('gpu').plane.get(job)"
    return kernel.value(f"{row}['error']"), kernel.value(f"{row}['traceback']"), seen.text


def test_the_error_says_who_held_the_memory(kernel, tmp_path):
    error, traceback, shown = failure_of(kernel, "train(9, 70)")
    assert error.startswith("OutOfGpuMemory: of the 80.0 GiB of GPU 0, the job held 10.0 GiB, the notebook 0")
    assert "other jobs and programs 5.0 GiB" in error and "To free the notebook's" not in error
    assert error.endswith("OutOfMemoryError: CUDA out of memory. Tried to allocate 70.00 GiB")
    assert "in train" in traceback and "the job held 10.0 GiB" in shown and "notebook holds" not in shown
    for view in ("ls", "show job", "why job", "table job"):
        assert "OutOfGpuMemory" in kernel.run(f"%lakeshore {view}").text, view
    kernel.ok("%%lakeshore submit gpu --wait -r out\njob = search()")
    assert kernel.value("out") == "smaller"

    kernel.ok("shared_gpu.allocate(59)")
    error, _, shown = failure_of(kernel, "train(30)")
    assert "this notebook holds 60.0 GiB of the 80.0 GiB of GPU 0" in shown
    assert "the notebook 60.0 GiB" in error and "To free the notebook's GPU memory, restart" in error

    (tmp_path / "gpu" / "container").touch()
    error, _, shown = failure_of(kernel, "train(30)")
    assert re.search(r"of the 80.0 GiB of GPU 0 were in use.*container.*To free the notebook's", error)
    assert "held" not in error and "notebook holds" not in shown


def test_a_job_without_room_for_a_context_names_the_notebook_and_its_library(kernel):
    pytest.importorskip("jax")
    kernel.ok("import jax\ndef descend():\n    train(int(jax.numpy.ones(())))", "shared_gpu.allocate(74)")
    error, _, shown = failure_of(kernel, "descend()")
    assert "the job held 0 B, the notebook 75.0 GiB" in error and "PREALLOCATE=false" in error
    assert re.search("this notebook holds 75.0 GiB.*PREALLOCATE=false", shown)


def test_a_rank_says_the_same(kernel):
    pytest.importorskip("torch")
    error, _, _ = failure_of(kernel, "train(9, 70)", "--ranks 1")
    assert error.startswith("OutOfGpuMemory: [rank 0] of the 80.0 GiB of GPU 0, the job held 10.0 GiB")


def test_a_cell_of_run_raises_the_original_error_and_says_the_same(kernel):
    kernel.ok("shared_gpu.allocate(59)")
    seen = kernel.run("%%lakeshore run gpu\ntrain(3, 30)")
    assert seen.error == "OutOfMemoryError"
    assert re.search("lakeshore: OutOfGpuMemory: .* the job held 4.0 GiB, the notebook 60.0 GiB", seen.text)
