"""Workers, clients and servers of 6d95d64, which has no content store, beside those of today.

The released package comes from the history of the repository; without that the tests are skipped.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys

import numpy as np
import pytest
from integration.served import Process
from support import postgres_server

from lakeshore import Dispatch, HttpDispatch, SyncQueue, run, run_worker, thunk
from lakeshore.server import Options, create_app
from lakeshore.server.run import background
from lakeshore.wire.envelope import content_in

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("home")]

REASON = "large data in a format that this version of lakeshore does not read"
DATA = np.arange(625_000.0)
OPEN = """
import sys
import numpy as np
from lakeshore import Dispatch, HttpDispatch, SyncQueue, run_worker, thunk
address = sys.argv[1]
if address.startswith("postgres"):
    from lakeshore.planes.postgres import PostgresDispatch as Dispatch
q = SyncQueue("q", dispatch=HttpDispatch(address) if address.startswith("http") else Dispatch(address))
assert not hasattr(q.plane, "content_store")
"""
WORKER = """
print("open", flush=True)
for line in sys.stdin:
    refusals = []
    n_jobs = run_worker(
        q,
        allow_modules=["numpy"],
        allow_pickled=True,
        once=not line.strip(),
        stop=lambda: bool(refusals) or q.count("succeeded") == int(line.strip() or -1),
        on_event=lambda event: event.kind == "plane_away" and refusals.append(event.detail),
    )
    print(refusals or n_jobs, flush=True)
"""
SCHEDULER = """
print("waiting", flush=True)
input()
print(q.run_schedule("sum"), flush=True)
"""
CLIENT = """
job = q.submit(thunk(np.negative, np.arange(625_000.0)))
print("submitted", flush=True)
print((q.result(job, timeout=60) == -np.arange(625_000.0)).all(), flush=True)
"""


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def start(released, stack):
    """Start a released program; return a function that sends it a line, if any, and returns its next."""

    def start(program, address):
        process = subprocess.Popen(
            [sys.executable, "-c", OPEN + program, address],
            cwd=released,
            env=os.environ | {"PYTHONPATH": str(released)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        stack.enter_context(process)
        stack.callback(process.kill)

        def ask(line=None):
            if line is not None:
                print(line, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        return ask

    return start


def address_of(kind, folder, stack):
    if kind == "postgres":
        return postgres_server.shared().fresh()
    if kind == "sqlite":
        return str(folder / "store.sqlite")
    store = queue_at(address_of(kind.removeprefix("http-"), folder, stack), stack).plane
    return stack.enter_context(background(create_app(store, Options(auth=False))))


def queue_at(address, stack):
    kind = HttpDispatch if address.startswith("http") else Dispatch
    if address.startswith("postgres"):
        from lakeshore.planes.postgres import PostgresDispatch as kind
        from lakeshore.planes.postgres.migrate import migrate

        migrate(address, say=str)
    return SyncQueue("q", dispatch=stack.enter_context(contextlib.closing(kind(address))))


def is_untouched(q, job):
    row = q.status(job)
    return (row["state"], row["attempt"], row["error"]) == ("queued", 0, None)


@pytest.mark.variants("http-sqlite")
@pytest.mark.parametrize("kind", ["http-sqlite", "http-postgres"])
def test_a_released_worker_of_a_control_plane_passes_over_content(kind, start, stack, tmp_path):
    address = address_of(kind, tmp_path, stack)
    q, worker = queue_at(address, stack), start(WORKER, address)
    jobs = [q.submit(thunk(np.sum, data)) for data in (DATA, [1], DATA, [2], [3], DATA)]
    assert [worker(), worker(3), worker("")] == ["open", "3", "0"]
    assert [q.result(jobs[index], timeout=0) for index in (1, 3, 4)] == [1, 2, 3]
    assert all(is_untouched(q, jobs[index]) for index in (0, 2, 5))
    assert run_worker(q, once=True, allow_modules=["numpy"], allow_pickled=True) == 1
    assert q.result(jobs[0], timeout=0) == DATA.sum()


@pytest.mark.variants("postgres")
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_a_released_worker_of_a_store_is_refused_with_the_reason(kind, start, stack, tmp_path):
    address = address_of(kind, tmp_path, stack)
    worker = start(WORKER, address)
    assert worker() == "open"
    q = queue_at(address, stack)  # migrates the store
    small = [q.submit(thunk(np.sum, [number])) for number in range(5)]
    large = q.submit(thunk(np.sum, DATA))
    assert REASON in worker(6)
    assert [q.result(job, timeout=0) for job in small] == list(range(5))
    assert is_untouched(q, large)
    assert run_worker(q, once=True, allow_modules=["numpy"]) == 1
    assert q.result(large, timeout=0) == DATA.sum()


@pytest.mark.variants("sqlite")
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_a_released_worker_does_not_run_a_job_whose_checkpoint_has_content(kind, start, stack, tmp_path):
    address, runs = address_of(kind, tmp_path, stack), tmp_path / "runs"
    worker = start("sys.stderr = sys.stdout" + WORKER, address)  # on SQLite it logs that its ending waits
    assert worker() == "open"

    def train(runs):
        import numpy

        with open(runs, "a") as file:
            file.write("x")
        if run.resume() is None:
            run.checkpoint(numpy.ones(250_000))
            raise OSError("interrupted")

    q = queue_at(address, stack)
    large = q.submit(thunk(train, str(runs)))
    assert run_worker(q, once=True, allow_pickled=True) == 1
    small = q.submit(thunk(np.sum, [1]), priority=1)
    assert REASON in worker(2)
    assert runs.read_text() == "x"
    assert run_worker(q, once=True, allow_pickled=True) == 1
    assert (q.result(large, timeout=0), q.result(small)) == (None, 1)


@pytest.mark.variants("sqlite")
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_a_released_worker_does_not_fail_a_job_of_its_own_scheduler(kind, start, stack, tmp_path):
    address = address_of(kind, tmp_path, stack)
    worker = start(SCHEDULER + WORKER, address)
    assert worker() == "waiting"
    q = queue_at(address, stack)
    q.schedule(thunk(np.sum, DATA), "@yearly", name="sum")
    job = worker("")
    assert worker() == "open" and REASON in worker(1)
    assert is_untouched(q, job)
    assert run_worker(q, once=True, allow_modules=["numpy"]) == 1
    assert q.result(job, timeout=0) == DATA.sum()


@pytest.mark.variants("http-sqlite")
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "http-sqlite"])
def test_a_released_client_gets_its_large_result(kind, start, stack, tmp_path):
    address = address_of(kind, tmp_path, stack)
    client = start(CLIENT, address)
    assert client() == "submitted"
    assert run_worker(queue_at(address, stack), once=True, allow_modules=["numpy"], allow_pickled=True) == 1
    assert client() == "True"


def test_with_a_released_server_the_data_travels_in_the_job(released, stack, tmp_path):
    code = f"import runpy, sys; sys.path.insert(0, {str(released)!r})\n"
    code += "runpy.run_module('lakeshore.cli', None, '__main__')"
    server = stack.enter_context(Process(tmp_path, "--no-auth", code=code))
    q = queue_at(server.url, stack)
    for isolation in "inline", "process":
        job = q.submit(thunk(np.negative, DATA))
        assert content_in(q.plane.envelope(job)) == ()
        assert run_worker(q, once=True, allow_modules=["numpy"], allow_pickled=True, isolation=isolation) == 1
        assert (q.result(job, timeout=0) == -DATA).all()
