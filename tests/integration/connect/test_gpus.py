"""Which of a lab machine's two GPUs a job gets."""

import contextlib
import os
import time

import psutil
import pytest
from support.lab_machine import SYSTEM_PYTHON
from support.projects import project
from support.waiting import wait_until

from lakeshore import SyncQueue, thunk
from lakeshore.agent.workers import _FRESH_SECONDS

pytestmark = pytest.mark.slow
CUDA = "CUDA_VISIBLE_DEVICES"


def gpus_of_workers(lab, queue):
    gpus = []
    for worker in lab.processes("lakeshore.daemon", f"--queue={queue}"):
        with contextlib.suppress(psutil.Error):
            gpus.append(worker.environ().get(CUDA))
    return gpus


def gpu_of_next_job(q):
    return q.result(q.submit(thunk(os.getenv, CUDA)), timeout=120)


@pytest.mark.long
def test_a_notebook_stays_on_the_gpu_that_it_was_given(lab, tmp_path):
    probe = f"used = os.popen('printenv {CUDA}').read().strip()"
    with project(tmp_path) as start:
        kernel = start()
        kernel.ok(f"%lakeshore connect gpubox --python {SYSTEM_PYTHON} --gpus 1 --queue given")
        kernel.ok(f"%%lakeshore run given\nimport os\nos.environ['{CUDA}'] = '0'\n{probe}")
        assert kernel.ok(f"used, os.environ['{CUDA}']") == "('1', '0')"
        assert kernel.ok(f"%%lakeshore run given\n{probe}", "used") == "'1'"
        for command in (f"!{CUDA}=0 printenv {CUDA}", f"%%bash\nexport {CUDA}=0\nprintenv {CUDA}"):
            outputs = kernel.run(f"%%lakeshore run given\n{command}").outputs
            assert "".join(output["text"] for _, output in outputs).strip() == "1"
        call = f"%%lakeshore submit given --cell -w -r seen\nos.getenv('{CUDA}') + os.getenv('SPLIT')"
        assert kernel.ok("%env SPLIT=test", call, "seen") == "'1test'"
        kernel.ok(f"%env {CUDA}=3")
        assert f"{CUDA}=3" in kernel.run(f"%%lakeshore run given\n{probe}").text
        assert kernel.ok("used") == "'1'"
        assert kernel.ok(f"%%lakeshore run given\n%env {CUDA}=-1\n{probe}", "used") == "'-1'"


@pytest.mark.long
def test_two_queues_do_not_share_a_gpu_while_another_is_idle(lab, connect):
    def wait(path):
        import os
        import time

        yield os.environ["CUDA_VISIBLE_DEVICES"]
        while not os.path.exists(path):
            time.sleep(0.02)

    def start(q):
        return q.submit(thunk(wait, str(lab.home / "apart")))

    connect(queue="train")
    train, evaluate, other = map(SyncQueue, ("train", "evaluate", "other"))
    jobs = {q: start(q) for q in (train, evaluate)}
    gpus = {next(q.stream(id, timeout=120)): q for q, id in jobs.items()}
    assert len(gpus) == 2

    # A worker that had to share a GPU exits when the other one becomes idle.
    shared = gpu_of_next_job(other)
    (q,) = (q for gpu, q in gpus.items() if gpu != shared)
    q.cancel(jobs[q])
    wait_until(lambda: shared not in gpus_of_workers(lab, "other"))
    assert gpu_of_next_job(other) != shared
    (lab.home / "apart").touch()


def test_a_gpu_that_a_colleague_has_filled_is_avoided(lab, connect):
    try:
        lab.add_gpus(2, filled=0)
        time.sleep(_FRESH_SECONDS)  # the agent may still use a measurement of the previous test
        connect(queue="colleague")
        wait_until(lambda: gpus_of_workers(lab, "colleague") == ["1"])
        lab.add_gpus(2, filled=1)
        wait_until(lambda: not gpus_of_workers(lab, "colleague"))
        assert gpu_of_next_job(SyncQueue("colleague")) == "0"
    finally:
        lab.add_gpus(2)


@pytest.mark.long
def test_connect_says_if_pytorch_does_not_see_the_gpu(lab, connect, capsys):
    (lab.home / "fake").mkdir()
    (lab.home / "fake" / "torch.py").write_text(
        "import os, warnings\n"
        "__version__ = '2.9.0+cu130'\n"
        "class version: cuda = '13.0'\n"
        "class cuda: is_available = lambda: 'WORKS' in os.environ or warnings.warn('the driver is too old')\n"
    )
    connect(setup="export PYTHONPATH=~/fake", queue="checked")
    note = capsys.readouterr().err
    assert "PyTorch 2.9.0+cu130" in note and "too old" in note
    connect(setup="export PYTHONPATH=~/fake WORKS=1", queue="checked")
    assert "PyTorch" not in capsys.readouterr().err
