"""What a job's attempt leaves for later ones, and how it leaves its worker."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
from support.waiting import wait_until

from lakeshore import InvocationFailed, run, thunk
from lakeshore.worker import output


def remembers(folder):
    """Leave in the first run, and fail in every other one with what the earlier runs have remembered."""
    sink = output.sink()
    number = len(os.listdir(folder))
    Path(folder, str(number)).touch()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(sink.remember, {"run": number}).result()
    if number == 0:
        sink.leave()
    raise OSError([value["run"] for value in sink.remembered()])


@pytest.mark.slow
def test_values_are_remembered_until_a_retry_starts_afresh(q, isolation, tmp_path):
    folder = tmp_path / "runs"
    folder.mkdir()
    job = q.submit(thunk(remembers, str(folder)).with_options(retries=1))

    def error():
        with pytest.raises(InvocationFailed) as caught:
            q.result(job)
        return str(caught.value)

    with q.worker(isolation=isolation):
        assert "[0, 1]" in error()
        q.plane.requeue(job, resume=True)
        assert "[0, 1, 2, 3]" in error()
        q.plane.requeue(job, resume=False)
        assert "[5]" in error()


def leaves(folder):
    started = Path(folder, "started")
    if started.exists():
        return run.attempt, int(started.read_text())
    started.write_text(str(subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"]).pid))
    try:
        output.sink().leave()
    finally:
        Path(folder, "unwound").touch()


def has_ended(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.slow
def test_leaving_ends_the_processes_without_unwinding_and_costs_no_attempt(q, tmp_path):
    job = q.submit(thunk(leaves, str(tmp_path)).with_options(retries=0))
    with q.worker(isolation="process"):
        attempt, pid = q.result(job)
    assert attempt == 1
    assert not (tmp_path / "unwound").exists()
    wait_until(lambda: has_ended(pid))
