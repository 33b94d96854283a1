"""A notebook on Windows with its own store. The tests share one kernel, since a start is slow."""

import re

import pytest
from support.guide import guide_page
from support.windows_python import WindowsKernel, needs_windows

pytestmark = needs_windows

START = """
%load_ext lakeshore
import os, subprocess, sys, threading, time
from pathlib import Path
import numpy as np
from lakeshore import SyncQueue, run, thunk
q = SyncQueue("threads")
worker = q.worker(concurrency=2)

def call(function, *arguments):
    return q.result(q.submit(thunk(function, *arguments)), timeout=120)
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("windows") / "проект é"


@pytest.fixture(scope="module")
def kernel(folder):
    with WindowsKernel(folder) as kernel:
        kernel.ok(START)
        yield kernel


def test_the_first_job_of_the_guide_runs(kernel):
    page = guide_page("guide/install.md").partition("\n## ")[0]
    cells = re.findall(r"```ipython\n(.*?)```", page, re.DOTALL)
    assert any(cell.startswith("%%lakeshore submit\n") for cell in cells)
    assert kernel.literal(*cells) == 3.0


def test_the_next_submit_replaces_a_stopped_worker(kernel):
    for _ in range(2):
        kernel.ok("%lakeshore worker stop", "%%lakeshore submit --wait\nx = 6\nx * 7")
    assert kernel.literal("SyncQueue('default').result(_lakeshore)") == 42


def test_the_automatic_worker_leaves_the_jobs_of_other_directories(kernel, folder):
    submit = "%%lakeshore submit {}\ndef where():\n    return os.path.basename(os.getcwd())\n\njob = where()"
    with WindowsKernel(folder.with_name("other")) as other:
        other.ok("%load_ext lakeshore\nimport os\nfrom lakeshore import SyncQueue", submit.format("default"))
        assert kernel.literal(submit.format("--wait"), "SyncQueue('default').result(job)") == folder.name
        other.ok("first = job", submit.format("--wait"))
        assert other.literal("SyncQueue('default').result(first)") == "other"


def test_an_explicit_worker_also_takes_what_the_automatic_one_leaves(kernel):
    kernel.ok("%%lakeshore submit --wait\n1", "%lakeshore worker start default")
    assert kernel.literal("SyncQueue('default').call(thunk(pow, 2, 10))") == 1024
    kernel.ok("%lakeshore worker stop")


@pytest.mark.parametrize(
    "check",
    [
        "call(len, os.urandom(2**21)) == 2**21",
        "len(call(os.urandom, 2**21 + 5)) == 2**21 + 5",
        "call(lambda a: a * 2, np.ones(2**19)).sum() == 2**20",
        "call(lambda: np.asfortranarray(np.ones((700, 700)))).resize(3, refcheck=False) is None",
        "(big := np.arange(2**19)) is not None and call(lambda: int(big[-1])) == 2**19 - 1",
        "call(lambda path: path, Path.cwd()) == Path.cwd()",
        "(HERE := Path.cwd()) and call(lambda: HERE.is_dir() and HERE) == HERE",
        "call(os.path.join, 'a', 'b') == 'a\\\\b' and call(os.listdir, '.') == os.listdir()",
        "call(lambda: subprocess.check_output(['cmd', '/c', 'echo 7'], input=b'').strip()) == b'7'",
    ],
)
def test_values_reach_a_thread_and_come_back(kernel, check):
    assert kernel.literal(f"bool({check})") is True


def test_a_second_attempt_gets_a_large_checkpoint(kernel):
    train = """
def train():
    if (saved := run.resume(None)) is not None:
        return len(saved)
    run.checkpoint(os.urandom(2**21))
    raise RuntimeError("started from the beginning")
"""
    assert kernel.literal(train, "call(train)") == 2**21


@pytest.mark.parametrize("end", [b"\x1a", b"\r\n"])
def test_stored_data_is_not_treated_as_text(kernel, end):
    kernel.ok(f"data = bytes(range(256)) * 2**13 + {end!r}")
    assert kernel.literal("call(lambda given: given[1:], data) == data[1:]") is True


def test_threads_store_one_value_at_once(kernel):
    cell = """
from concurrent.futures import ThreadPoolExecutor
with ThreadPoolExecutor(4) as pool:
    sizes = [list(pool.map(call, [len] * 4, [os.urandom(2**22)] * 4)) for _ in range(3)]
sizes
"""
    assert kernel.literal(cell) == [[2**22] * 4] * 3


def test_a_copy_of_a_writer_is_dropped_without_writing(kernel, folder):
    cell = """
class Saver:
    def __del__(self):
        Path("saved.txt").write_text("old")
saver = Saver()
call(lambda: type(saver).__name__)
"""
    assert kernel.literal(cell, "import gc; gc.collect(); Path('saved.txt').exists()") is False


@pytest.mark.parametrize(
    "cell",
    [
        "%%lakeshore run\nx = 1",
        "%%lakeshore run gpu --background\nx = 1",
        "%%lakeshore run gpu --grid n=[1,2]\nx = n",
        "%lakeshore submit empty.ipynb",
        "%%lakeshore submit --ranks 2\nint()",
        "%lakeshore connect gpubox",
        "%lakeshore kernel add",
        "%lakeshore worker start gpu --process",
        "%lakeshore worker start gpu --detach",
    ],
)
def test_what_needs_posix_is_refused_and_changes_nothing(kernel, cell):
    count = "sum(len(SyncQueue(name).invocations()) for name in ('default', 'gpu'))"
    before = kernel.literal(count)
    seen = kernel.run(cell)
    assert seen.error is not None
    assert "WSL" in seen.text
    assert "worker start" in cell or "worker start" not in seen.text
    assert kernel.literal("%lakeshore ls", count) == before


def test_a_job_without_a_worker_recommends_a_thread(kernel):
    assert (
        kernel.literal("idle = SyncQueue('idle')\nidle.why(idle.submit(thunk(int))).command") == "q.worker()"
    )


def test_each_cell_of_the_durable_kernel_shows_the_refusal(tmp_path):
    with WindowsKernel(tmp_path / "project", ("lakeshore.kernel", "relay")) as kernel:
        seen = kernel.run("open('ran', 'w')")
    assert seen.error == "NotSupported"
    assert "WSL" in seen.text
    assert not (tmp_path / "project" / "ran").exists()
