"""What a submitted call leaves behind on a stand-in GPU, with the worker of the README."""

import shutil

import pytest
from support.projects import project
from support.standins import STANDINS
from support.waiting import wait_until

pytest.importorskip("torch")
CELL = """
import os, pathlib, torch, standin
from lakeshore import SyncQueue, thunk
mine = torch.ones(3).to("gpu")
def look_up(row):
    torch.nn.Embedding(2, 2).to("gpu")(torch.tensor([row]).to("gpu"))
    return os.getpid()
def watch_cache(path):
    import standin
    torch.get_device_module("gpu").empty_cache = pathlib.Path(path).touch
    return os.getpid()
"""


@pytest.fixture(scope="module")
def kernel(tmp_path_factory):
    with project(tmp_path_factory.mktemp("gpu")) as start:
        kernel = start(STANDIN_EVERYWHERE="1")
        shutil.copy(STANDINS / "standin.py", kernel.folder)
        kernel.ok(CELL, "%lakeshore worker start gpu")
        yield kernel


def test_a_failed_device_harms_neither_the_next_job_nor_the_notebook(kernel):
    assert "device-side assert" in kernel.run("%%lakeshore submit gpu --wait\njob = look_up(5)").text
    kernel.ok("%%lakeshore submit gpu --wait -r out\njob = look_up(1)")
    assert kernel.value("mine.sum().item()") == 3


def test_the_process_that_holds_the_memory_has_exited_when_its_job_succeeds(kernel):
    kernel.ok("%%lakeshore submit gpu --wait -r out\njob = look_up(1)")
    assert not kernel.value("__import__('psutil').pid_exists(out)")


def test_a_process_that_stays_for_other_calls_empties_its_cache(kernel):
    kernel.ok("%lakeshore worker start api --process", "q = SyncQueue('api')")
    pid = kernel.literal("q.result(q.submit(thunk(watch_cache, os.path.abspath('emptied'))))")
    wait_until((kernel.folder / "emptied").exists)
    assert kernel.literal("q.result(q.submit(thunk(look_up, 1)))") == pid
