"""A SIGTERM to all processes, as SLURM and systemd send it, is never the outcome of a job."""

import contextlib
import os
import signal
import subprocess
import sys
import time

import psutil
import pytest
from support.waiting import wait_until

from lakeshore import run, thunk
from lakeshore.worker import time_limit
from lakeshore.worker.reporting import checkpoints

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="needs signals")


def signal_all(worker, pause):
    """Signal the deepest processes first, and pause before the job's own process gets its turn."""
    (child,) = psutil.Process(worker.pid).children() or [None]
    is_inline = "inline" in worker.args
    below = psutil.Process(worker.pid if is_inline else child.pid).children(recursive=True)
    for process in reversed(below):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.terminate()
    time.sleep(pause)
    if not is_inline:
        child.terminate()
    worker.terminate()


def job_for(case, ready):
    def touch():
        open(ready, "w").close()

    def until_stopping():
        touch()
        while not run.stopping:
            time.sleep(0.01)

    script = f"touch {ready}; exec sleep 600"

    def script_is_cut_short():
        return subprocess.run(script, shell=True).returncode

    def script_ends_politely():
        time.sleep(8)  # after a normal exit, a job waits for the signal for 5 % of its run time
        return os.system(f"trap 'exit 0' TERM; touch {ready}; while :; do sleep 0.1; done")

    def pool_breaks():
        from concurrent.futures import ProcessPoolExecutor

        with ProcessPoolExecutor(1) as pool:
            return pool.submit(exec, f"open({ready!r}, 'w').close(); __import__('time').sleep(600)").result()

    def checkpoint_follows():
        os.system(script)
        run.checkpoint("done")

    def value_follows():
        yield os.system(script)

    def handler_ends_the_loop():
        seen = []
        handler = lambda *_: seen.append(1)  # noqa: E731
        signal.signal(signal.SIGTERM, handler)
        assert signal.getsignal(signal.SIGTERM) is handler
        touch()
        while not seen:
            time.sleep(0.01)

    def process_dies():
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        touch()
        time.sleep(600)

    def handler_saves():
        signal.signal(signal.SIGTERM, lambda *_: None)
        until_stopping()
        run.checkpoint("saved")

    def subprocesses_have_ended():
        import multiprocessing.resource_tracker

        multiprocessing.resource_tracker.ensure_running()
        subprocess.run("true")
        time.sleep(1.1)
        until_stopping()

    def script_runs_on():
        with subprocess.Popen("cat", stdin=subprocess.PIPE):
            until_stopping()

    return thunk(locals()[case])


@pytest.mark.variants(
    "script_is_cut_short-0.2-process", "pool_breaks-0.2-process", "checkpoint_follows-0.2-process"
)
@pytest.mark.parametrize(
    ("case", "pause", "isolation"),
    [
        ("script_is_cut_short", 0.2, "process"),
        ("script_is_cut_short", 0.2, "inline"),
        ("script_ends_politely", 0, "process"),
        ("pool_breaks", 0.2, "process"),
        ("checkpoint_follows", 0.2, "process"),
        ("value_follows", 0, "process"),
        ("handler_ends_the_loop", 0, "process"),
        ("process_dies", 0, "process"),
        ("handler_saves", 0, "process"),
    ],
)
def test_a_disturbed_job_is_released(daemon, plane, q, tmp_path, case, pause, isolation):
    ready = tmp_path / "ready"
    id = q.submit(job_for(case, str(ready)))
    worker = daemon("--grace", "600", "--isolation", isolation, CUDA_VISIBLE_DEVICES="1")  # more patches
    wait_until(ready.exists)
    signal_all(worker, pause)
    worker.communicate(timeout=60)
    row = plane.get(id)
    assert (row["state"], row["attempt"], row["losses"], row["error"]) == ("queued", 0, 0, None)
    assert bool(checkpoints.last_attempt(plane, id)) == (case == "handler_saves")
    with pytest.raises(TimeoutError):
        next(q.stream(id, timeout=0))


@pytest.mark.variants("subprocesses_have_ended")
@pytest.mark.parametrize("case", ["subprocesses_have_ended", "script_runs_on"])
def test_a_job_that_the_signal_cannot_have_disturbed_keeps_its_result(daemon, plane, q, tmp_path, case):
    ready = tmp_path / "ready"
    id = q.submit(job_for(case, str(ready)))
    worker = daemon("--grace", "600")
    wait_until(ready.exists)
    if case == "script_runs_on":
        worker.terminate()
    else:
        signal_all(worker, 0)
    worker.communicate(timeout=60)
    assert plane.get(id)["state"] == "succeeded"


def test_a_script_that_signals_its_own_process_group_does_not_run_forever(daemon, plane, q):
    id = q.submit(thunk(os.system, "kill 0"))
    daemon.once()
    assert q.result(id, timeout=0) == signal.SIGTERM


@pytest.mark.variants("nothing", "progress")
@pytest.mark.parametrize(
    ("values", "states"),
    [([], ["failed"]), (["same"], ["queued", "failed"]), (["same", "later"], ["queued", "queued"])],
    ids=["nothing", "repeated", "progress"],
)
def test_only_progress_earns_another_allocation(daemon, plane, q, home, tmp_path, values, states):
    ready = tmp_path / "ready"

    def job():
        for value in values:
            run.checkpoint(value)
        ready.touch()
        time.sleep(600)

    id = q.submit(thunk(job))
    time_limit.write(home, 7200)
    for state in states:
        ready.unlink(missing_ok=True)
        worker = daemon("--grace", "600", "--retries", "5", LAKESHORE_ALLOCATION="7")
        wait_until(ready.exists)
        worker.send_signal(signal.SIGALRM)
        worker.communicate(timeout=60)
        row = plane.get(id)
        assert (row["state"], row["losses"]) == (state, 0)
    if state == "failed":
        assert row["error"].startswith("TimeoutError") and "2 h" in row["error"] and "--time" in row["error"]
