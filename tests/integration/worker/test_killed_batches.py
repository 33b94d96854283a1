"""A worker with the widest window is killed within a batch, on each kind of plane."""

from __future__ import annotations

import collections
import os
import signal
import subprocess
import sys

import pytest
from integration.served import Process
from support import postgres_server
from support.waiting import wait_until

from lakeshore import Dispatch, HttpDispatch, InvocationFailed, SyncQueue, thunk
from lakeshore.worker.batching import MOST_TOGETHER

N_JOBS, FATAL = 200, 100

WORKER = """
from lakeshore import SyncQueue, run_worker
from lakeshore.worker import batching

batching.SHORTEST_WINDOW = batching.LONGEST_WINDOW
run_worker(SyncQueue("gpu"), lease=0.8, allow_pickled=True)
"""


@pytest.fixture(params=["sqlite", "postgres", "served"])
def reached(request, home, tmp_path):
    """A plane, and the variables with which a worker reaches it."""
    if request.param == "sqlite":
        with Dispatch(home / "dispatch.sqlite") as plane:
            yield plane, {}
    elif request.param == "postgres":
        dsn = postgres_server.shared().fresh()
        from lakeshore.planes.postgres import PostgresDispatch  # after the check for psycopg

        with PostgresDispatch(dsn) as plane:
            yield plane, plane.variables()
    else:
        with Process(tmp_path / "served", "--no-auth") as server:
            plane = HttpDispatch(server.url)
            yield plane, {"LAKESHORE_URL": server.url}
            plane.close()


def test_a_job_that_kills_its_workers_fails_alone(reached, tmp_path):
    plane, variables = reached
    q, starts = SyncQueue("gpu", dispatch=plane), tmp_path / "starts"

    def job(n):
        with starts.open("a") as file:
            file.write(f"{n}\n")
        if n == FATAL:
            os.kill(os.getpid(), signal.SIGKILL)
        return n

    def are_finished():
        return plane.count("gpu", "succeeded") + plane.count("gpu", "failed") == N_JOBS

    jobs = q.submit_many(thunk(job, n) for n in range(N_JOBS))
    n_kills = 0
    while not are_finished():
        assert n_kills < 10
        with subprocess.Popen([sys.executable, "-c", WORKER], env={**os.environ, **variables}) as worker:
            try:
                wait_until(lambda: worker.poll() is not None or are_finished())
                assert worker.returncode in (None, -signal.SIGKILL)
                n_kills += worker.returncode is not None
            finally:
                worker.kill()

    with pytest.raises(InvocationFailed, match="died"):
        q.result(jobs.pop(FATAL))
    assert [q.result(job) for job in jobs] == [n for n in range(N_JOBS) if n != FATAL]
    rows = [plane.get(job) for job in jobs]
    assert [row["attempt"] for row in rows] == [1 + row["losses"] for row in rows]
    assert sum(row["losses"] for row in rows) <= n_kills
    counts = collections.Counter(map(int, starts.read_text().split()))
    assert counts.pop(FATAL) == n_kills
    assert counts.total() - len(jobs) < MOST_TOGETHER * n_kills
