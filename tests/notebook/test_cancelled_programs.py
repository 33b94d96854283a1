"""The programs of a notebook's jobs end with their attempt, and the notebook's own programs do not."""

import contextlib

import psutil
import pytest
from support.cells import HOLD, RUN
from support.projects import project
from support.started_programs import N_SERVERS, N_WAYS, Programs

from lakeshore import Dispatch

pytestmark = pytest.mark.slow
SETUP = "import os, subprocess, sys, time, ways"


@pytest.fixture
def kernel(tmp_path):
    with project(tmp_path) as start:
        yield start()


@pytest.fixture
def programs(kernel):
    with contextlib.closing(Programs(kernel.folder)) as started:
        kernel.ok(SETUP)
        yield started


def cancel_running(kernel):
    with contextlib.closing(Dispatch(str(kernel.home / "dispatch.sqlite"))) as plane:
        (row,) = plane.invocations("q", state="running")
        plane.cancel(row["id"])


def test_a_cancelled_cell_ends_its_programs_and_keeps_its_process(kernel, programs):
    process = kernel.ok(RUN + "ways.start_servers('kept')\npid = os.getpid()", "pid")
    assert kernel.run(RUN + "ways.start_servers('failed')\n1 / 0").error == "ZeroDivisionError"
    cell = (
        "ways.start_all('job')\n"
        "get_ipython().run_cell_magic('bash', '', 'sh wait.sh job-bash >/dev/null 2>&1 &')\n"
        "open('runs', 'w').close()\n"
        "!{sys.executable} launch.py job-rank"
    )

    def cancel():
        programs.started("job", N_WAYS + 3)
        cancel_running(kernel)

    assert kernel.run(RUN + cell, then=cancel).error
    programs.ended("job")
    assert kernel.ok(RUN + "same = os.getpid()", "same") == process
    assert len(programs.running("kept")) == len(programs.running("failed")) == N_SERVERS
    assert (
        kernel.ok(RUN + "names = list(os.environ)", "[name for name in names if 'ATTEMPT' in name]") == "[]"
    )

    kernel.close()  # the notebook's process ends too, like a terminal that is closed
    programs.ended("kept-plain")
    programs.ended("failed")
    assert programs.running("kept") == ["kept-nohup", "kept-session"]


def test_the_ranks_of_a_killed_worker_do_not_run_beside_the_next_attempt(kernel, programs):
    kernel.send(
        RUN + "subprocess.run([sys.executable, 'launch.py', f'rank-{os.getpid()}'])", allow_stdin=True
    )
    rank, _ = programs.started("rank", 2)
    first = programs.running("rank")
    _, process, worker, *_ = rank.parents()
    process.suspend()
    worker.kill()
    with contextlib.suppress(psutil.NoSuchProcess):
        process.kill()
    programs.started("rank", 3)
    assert set(first).isdisjoint(programs.running("rank"))


def test_a_job_in_a_thread_ends_its_programs_and_not_those_of_the_kernel(kernel, programs):
    job = "def train():\n    ways.start_all('job')\n    os.system('sh wait.sh job-awaited')\ninv = train()"
    kernel.ok("%lakeshore worker start q", f"%%lakeshore submit q\n{job}")
    programs.started("job", N_WAYS + 1)
    kernel.ok(
        "ways.start_servers('own')",
        "import multiprocessing\nfor method in ('fork', 'forkserver'):\n"
        "    multiprocessing.get_context(method).Process(target=ways.wait, args=[f'own-{method}']).start()",
    )
    programs.started("own", N_SERVERS + 2)
    cancel_running(kernel)
    programs.ended("job")
    assert len(programs.running("own")) == N_SERVERS + 2


def test_the_pool_of_joblib_survives_the_cell_that_has_started_it(kernel, programs):
    pytest.importorskip("joblib")
    call = "joblib.Parallel(2)(joblib.delayed(os.getpid)() for _ in range(2))"
    cell = f"import joblib\nfor pid in {call}: open(f'pool-{{pid}}.pid', 'w').write(str(pid))\n"
    kernel.run(RUN + cell + HOLD, then=lambda: cancel_running(kernel))
    kernel.ok(RUN + f"import joblib\npids = {call}")
    assert len(programs.running("pool")) == len(programs.started("pool", 1))
