"""A fast loop whose worker is killed while values wait for their commit."""

import random
import subprocess
import sys

import pytest
from support.long_form import LONG

from lakeshore.operations.frames import frames_so_far, value_in

pytestmark = pytest.mark.slow

PROGRAM = """
import os, signal, sys, time
from pathlib import Path
from lakeshore import SyncQueue, run, run_worker, thunk
from lakeshore.worker.reporting.gathering import PAUSE

def kill_once(step):
    mark = Path(f"kill-{step}")
    if mark.exists() and not os.path.exists(f"killed-{step}"):
        victim = int(Path("worker").read_text()) if mark.read_text() == "worker" else os.getpid()
        os.mkdir(f"killed-{step}")  # a snapshot would restore a deleted file
        os.kill(victim, signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)

def loop(n, every):
    state = {}
    for step in range(run.resume(0) if every else 0, n):
        state["step"] = step
        yield state
        kill_once(step)
        time.sleep(0.001)
        if every and step % every == 0:
            run.checkpoint(step + 1)

def after_a_pause(n, every):
    yield from loop(n - 1, every)
    time.sleep(PAUSE)
    yield {"step": n - 1}
    kill_once(n - 1)

if __name__ == "__main__":
    name, n, every, isolation, resume = sys.argv[1:]
    Path("worker").write_text(str(os.getpid()))
    q = SyncQueue("gpu")
    if not q.invocations():
        q.submit(thunk(globals()[name], int(n), int(every)).with_options(resume=resume == "True"))
    run_worker(q, isolation=isolation, lease=1, backoff=0, stop=lambda: q.count("succeeded"))
"""
N = 300


@pytest.fixture
def work(home, tmp_path, monkeypatch):
    (tmp_path / "program.py").write_text(PROGRAM)
    monkeypatch.setenv("LAKESHORE_HOME", str(home))
    monkeypatch.setenv("LAKESHORE_SNAPSHOT_EVERY", "0.1")

    def work(name, *, every=0, isolation="inline", resume=False):
        command = [sys.executable, "program.py", *map(str, (name, N, every, isolation, resume))]
        return subprocess.run(command, cwd=tmp_path, timeout=300, check=False).returncode

    return work


@pytest.mark.parametrize("seed", range(5 if LONG else 1))
@pytest.mark.parametrize(
    ("options", "victims"),
    [
        pytest.param({"every": 37}, ["worker", "worker"], id="rare checkpoints in a thread"),
        pytest.param({"every": 1}, ["worker"], id="constant checkpoints in a thread"),
        pytest.param({"every": 37, "isolation": "process"}, ["job", "worker"], id="checkpoints in a process"),
        pytest.param({"resume": True}, ["job", "worker"], id="snapshots"),
        pytest.param({}, ["worker"], id="a retry from the start"),
    ],
)
def test_the_stream_has_each_value_once(work, q, tmp_path, options, victims, seed):
    steps = random.Random(f"{seed} {options}").sample(range(N // 2, N), len(victims))
    for step, victim in zip(steps, victims, strict=True):
        (tmp_path / f"kill-{step}").write_text(victim)
    codes = [work("loop", **options) for _ in range(victims.count("worker") + 1)]
    assert codes == [-9] * victims.count("worker") + [0]
    (row,) = q.invocations()
    assert list(q.stream(row["id"])) == [{"step": step} for step in range(N)]
    assert len(list(tmp_path.glob("killed-*"))) == len(victims)


def test_a_value_that_follows_a_pause_survives_a_kill_with_all_before_it(work, q, tmp_path):
    (tmp_path / f"kill-{N - 1}").write_text("worker")
    assert work("after_a_pause") == -9
    (row,) = q.invocations()
    stored = [value_in(frame) for _, frame in frames_so_far(q.plane, row["id"])]
    assert stored == [{"step": step} for step in range(N)]
