"""A worker of 0.4.0 ignores a job's project, and runs the job as it did before."""

import contextlib
import os
import subprocess

import pytest
from released.releases import unpacked
from support.call_situations import NET, TRAINER
from support.submitting import Submitter

CELL = """
import joblib, lakeshore.joblib, trainer
from lab.rates import fit
trainer.LR = 2
net = trainer.Net()
def train(net):
    from lab import rates
    return lakeshore.__version__, trainer.fit(), net.width, rates.fit()
"""
WORKER = "import lakeshore; lakeshore.run_worker(lakeshore.SyncQueue('q'))"


@pytest.mark.slow
def test_a_released_worker_runs_calls_that_have_a_project(tmp_path, tmp_path_factory):
    release = unpacked("29303f6c", tmp_path_factory.mktemp("release"), "lakeshore")
    with contextlib.closing(Submitter(tmp_path, "released")) as nb:
        nb.enter({"trainer.py": TRAINER + NET, "lab/rates.py": TRAINER + "#" * 5000}, CELL)
        env = {**os.environ, "LAKESHORE_HOME": str(tmp_path / "home"), "PYTHONPATH": str(release)}
        with subprocess.Popen([nb.editable.python, "-P", "-c", WORKER], env=env, cwd=nb.folder) as worker:
            try:
                assert nb.call("[train(net), fit()]") == [("0.4.0", 2, 4, 1), 1]
                tasks = (
                    "joblib.Parallel(2, backend=lakeshore.joblib.Backend(q))([joblib.delayed(train)(net)])"
                )
                assert nb.kernel.literal(tasks) == [("0.4.0", 2, 4, 1)]
                nb.submit("train(net)", flags="-q --resume")
                assert "Upgrade lakeshore on the worker" in nb.kernel.run("q.result(job, timeout=60)").text
            finally:
                worker.kill()
