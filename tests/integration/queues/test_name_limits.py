"""Limits of names on SQLite and PostgreSQL: against a model, and with workers that are killed."""

import contextlib
import os
import random
import subprocess
import sys
import uuid

import pytest
from support import postgres_server
from support.long_form import LONG
from support.waiting import wait_until

from lakeshore import ClaimLost, Dispatch, SyncQueue, thunk
from lakeshore.planes.workers import id_prefix

pytest.importorskip("psycopg", reason="needs the extra lakeshore[postgres]")
from lakeshore.planes.postgres import PostgresDispatch

WORKER = """
import sys
from lakeshore import Dispatch, SyncQueue, run_worker
from lakeshore.planes.postgres import PostgresDispatch

where, queue = sys.argv[1:]
plane = Dispatch(where) if where.endswith(".sqlite") else PostgresDispatch(where)
run_worker(SyncQueue(queue, dispatch=plane), lease=600, allow_pickled=True)
"""


@pytest.fixture(params=["sqlite", "postgres"])
def where(request, tmp_path):
    return str(tmp_path / "d.sqlite") if request.param == "sqlite" else postgres_server.shared_dsn()


@pytest.fixture
def q(where):
    with Dispatch(where) if where.endswith(".sqlite") else PostgresDispatch(where) as plane:
        yield SyncQueue(uuid.uuid4().hex, dispatch=plane)


@pytest.mark.variants("sqlite-0", "postgres-0")
@pytest.mark.parametrize("seed", range(20 if LONG else 2))
def test_each_claim_takes_the_first_job_that_may_start(q, seed):
    rng, jobs, limits = random.Random(seed), {}, {}
    verbs = {"submit": 5, "claim": 8, "ack": 3, "release": 1, "cancel": 1, "requeue": 1, "limit": 1}
    moves = {
        "ack": (["running"], "succeeded", lambda id: q.plane.ack(id, "w")),
        "release": (["running"], "queued", lambda id: q.plane.release(id, "w")),
        "cancel": (["queued", "running"], "cancelled", q.cancel),
        "requeue": (["cancelled"], "queued", q.requeue),
    }

    def having(*states):
        return [id for id, job in jobs.items() if job["state"] in states]

    def has_room(name):
        running = [id for id in having("running") if name in (None, jobs[id]["name"])]
        return limits.get(name) is None or len(running) < limits[name]

    for step, verb in enumerate(rng.choices(list(verbs), verbs.values(), k=600)):
        if verb == "submit":
            name, priority = rng.choice("abc"), rng.choice([0, 0, 1])
            call = thunk(len, bytes(rng.choice([1, 2_000, 100_000]))).with_options(name=name)
            jobs[q.submit(call, priority=priority)] = {
                "name": name,
                "state": "queued",
                "rank": priority,
                "at": step,
            }
        elif verb == "limit":
            name = rng.choice([*"abc", None])
            limits[name] = rng.choice([None, 1, 2] if name else [None, 5])
            q.limit(running=limits[name], name=name)
        elif verb == "claim":
            kind, sign = rng.choice([("fifo", -1), ("filo", 1)])
            may = [id for id in having("queued") if has_room(None) and has_room(jobs[id]["name"])]
            first = max(may, key=lambda id: (jobs[id]["rank"], sign * jobs[id]["at"]), default=None)
            claimed = q.plane.claim(q.name, "w", kind=kind, lease=600)
            assert (claimed and claimed.id) == first, step
            if first:
                jobs[first]["state"] = "running"
        elif ids := having(*moves[verb][0]):
            id = rng.choice(ids)
            _, jobs[id]["state"], move = moves[verb]
            move(id)
    assert q.count() == len(having("queued"))


@pytest.mark.quick
def test_one_claim_passes_a_whole_sweep(q, monkeypatch):
    q.limit(running=1, name="abs")
    sweep = q.submit_many(thunk(abs, n) for n in range(1500))
    other = q.submit(thunk(pow, 2, 3))
    assert [q.claim().id, q.claim().id, q.claim()] == [sweep[0], other, None]
    checks, due_in = [], q.plane._due_in
    monkeypatch.setattr(q.plane, "_due_in", lambda queue: checks.append(queue) or due_in(queue))
    monkeypatch.setattr("lakeshore.planes.store.limits.name_in", lambda _: pytest.fail("read a job again"))
    assert q.plane.claim(q.name, "w", wait=0.2) is None
    assert len(checks) < 20, "the worker polls in a busy loop"


@pytest.mark.variants("sqlite")
def test_killed_workers_neither_exceed_nor_hold_a_limit(q, where, tmp_path):
    def alone(folder, n):
        import fcntl
        import time

        with (folder / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)  # fails while another one runs
            time.sleep(0.01)
            if n in (10, 25) and not (folder / str(n)).exists():
                (folder / str(n)).touch()
                os.kill(os.getpid(), 9)
        return n

    q.limit(running=1, name="alone")
    jobs = q.submit_many(thunk(alone, tmp_path, n).with_options(name="alone", retries=0) for n in range(40))
    workers = [subprocess.Popen([sys.executable, "-c", WORKER, where, q.name]) for _ in range(4)]

    def expire_the_leases_of_killed_workers():
        """Return whether all jobs have finished. Idle workers may find a dead one's job first."""
        killed = tuple(id_prefix(worker.pid) for worker in workers if worker.poll() is not None)
        for row in q.invocations(state="running"):
            if row["worker_id"].startswith(killed):
                with contextlib.suppress(ClaimLost):
                    q.plane.heartbeat(row["id"], row["worker_id"], lease=0, fence=row["fence"])
        return q.count("succeeded") + q.count("failed") == len(jobs)

    try:
        wait_until(expire_the_leases_of_killed_workers)
        assert [q.result(job, timeout=60) for job in jobs] == list(range(40))
        wait_until(lambda: [worker.poll() for worker in workers].count(-9) == 2)
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()
