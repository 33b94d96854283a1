"""Submit calls with ``--resume`` from a kernel, kill them, and compare them with direct calls."""

import contextlib
import os
import random
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from lakeshore import Dispatch, SyncQueue
from support.resuming import CRASH, forget_steps, n_crashes
from support.waiting import wait_until

DIRECTLY = """
def directly(call):
    '''Return the values that a call yields, and its result.'''
    import inspect
    values = []
    while inspect.isgenerator(call):
        try:
            values.append(next(call))
        except StopIteration as stop:
            call = stop.value
    return values, call
def of_job(job):
    return list(q.stream(job, timeout=120)), q.result(job, timeout=120)
"""


def same_as_direct(notebook, call, *, set_up="pass", flags=""):
    """Make a call that uses `reached` directly and as a job, each after `set_up`. Return the job's notes."""
    notebook.ok(CRASH, DIRECTLY, set_up)
    expected = notebook.ok(f"directly({call})")
    forget_steps(notebook)
    notebook.ok(set_up)
    notebook.submit(call, flags=f"-q --resume {flags}")
    found = notebook.ok("of_job(job)")
    assert found == expected, (found, expected, notes_of(notebook))
    assert n_crashes(notebook), "the job was not killed"
    return notes_of(notebook)


def notes_of(notebook, name="job"):
    """Return what ``show`` says about a job's snapshots."""
    lines = notebook.kernel.run(f"%lakeshore show {name}").text.splitlines()
    return " ".join(line.split(None, 1)[1] for line in lines if line.split()[:1] == ["notes"])


def queue_of(notebook):
    """Return a notebook's queue, for use in this process."""
    return SyncQueue(notebook.queue, dispatch=Dispatch(notebook.root / "home" / "dispatch.sqlite"))


def assert_same_despite_kills(notebook, ids, expected, seed):
    """Kill two workers at random moments, while a reader of each job's stream is open.

    `expected` has the values and the result of each job.
    """
    generator = random.Random(seed)
    q = queue_of(notebook)
    seen = [[] for _ in ids]
    n_values = sum(len(values) for values, _ in expected)

    def read(id, values):
        for value in q.stream(id, timeout=300):
            values.append(value)

    def n_claims():
        return sum(q.status(id)["fence"] for id in ids)

    with contextlib.closing(q.plane), ThreadPoolExecutor(len(ids)) as pool:
        readers = [pool.submit(read, id, values) for id, values in zip(ids, seen, strict=True)]
        try:
            for count in sorted(generator.sample(range(1, n_values // 2), 2)):
                n_earlier_claims = n_claims()
                with _worker(notebook, concurrency=min(2, len(ids))):
                    # The readers may still be receiving the values of the previous worker.
                    wait_until(lambda earlier=n_earlier_claims: n_claims() > earlier, 200)
                    least = max(count, sum(map(len, seen)) + 1)
                    wait_until(lambda least=least: sum(map(len, seen)) >= least, 200)
                    time.sleep(generator.uniform(0, 0.03))
            with _worker(notebook, concurrency=min(2, len(ids))):
                results = [q.result(id, timeout=200) for id in ids]
            for reader in readers:
                reader.result()
        finally:
            for id in ids:  # the readers of a failed test must end
                q.cancel(id)
        found = list(zip(seen, results, strict=True))
        assert found == expected, (found, expected)
        assert [list(q.stream(id)) for id in ids] == seen
        assert n_claims() >= len(ids) + 2, "the kills have missed the jobs"


@contextlib.contextmanager
def _worker(notebook, concurrency):
    """Run a worker during the block, and then kill it."""
    command = [sys.executable, "-m", "lakeshore.cli", "worker", "start", "--queue", notebook.queue]
    command += ["--concurrency", str(concurrency), "--lease", "3"]
    env = os.environ | {"LAKESHORE_HOME": str(notebook.root / "home")}
    with subprocess.Popen(command, cwd=notebook.folder, env=env, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.kill()
