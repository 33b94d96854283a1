"""`stack` shows where a running job is, on each plane and in each kind of process."""

import asyncio
import contextlib
import ctypes
import os
import socket
import sys
import sysconfig
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support import postgres_server
from support.waiting import wait_until

from lakeshore import Dispatch, HttpDispatch, SyncQueue, UnknownInvocation, WorkerThread, thunk
from lakeshore.operations import stack
from lakeshore.operations.frames import frames_so_far, value_in
from lakeshore.operations.stack import stack_text
from lakeshore.server import Options, create_app
from lakeshore.server.run import background

pytestmark = pytest.mark.slow
WITH_THIS_MODULE = os.pathsep.join(map(str, Path(__file__).parents[2:4]))


@pytest.fixture(autouse=True)
def _without_waiting(monkeypatch):
    monkeypatch.setattr(stack, "SETTLE_SECONDS", 0.0)
    monkeypatch.setattr(stack, "FIRST_SECONDS", 0.0)


@pytest.fixture(params=["sqlite", "postgres", "http"])
def any_q(request, tmp_path):
    with contextlib.ExitStack() as undo:
        if request.param == "postgres":
            dsn = postgres_server.shared_dsn()
            from lakeshore.planes.postgres import PostgresDispatch

            plane = undo.enter_context(PostgresDispatch(dsn, ns=uuid.uuid4().hex))
        else:
            plane = undo.enter_context(Dispatch(tmp_path / "plane.sqlite"))
        if request.param == "http":
            app = create_app(plane, Options(storage=str(tmp_path / "files")))
            url = undo.enter_context(background(app))
            plane = HttpDispatch(url, token=app.context.tokens.lend(ns="default", role="admin"))
            undo.callback(plane.close)
        yield SyncQueue("gpu", dispatch=plane)


@pytest.fixture
def gate(tmp_path):
    """A named pipe. Opening it blocks in a system call until `release` is called."""
    os.mkfifo(tmp_path / "gate")
    return str(tmp_path / "gate")


def release(gate):
    os.close(os.open(gate, os.O_WRONLY))


def seen(q, job, part):
    wait_until(lambda: part in stack_text(q.plane, job) or q.status(job)["error"], 60)
    text = stack_text(q.plane, job)
    assert part in text, q.status(job)["error"]
    return text


def functions_in(text):
    return [line.rpartition(", in ")[2] for line in text.splitlines() if ", line " in line]


def block(gate):
    os.close(os.open(gate, os.O_RDONLY))


def two_phases(gate):
    value = 4321 * 2
    block(gate)
    yield value
    second_phase(gate + "2")


def second_phase(gate):
    block(gate)


@pytest.mark.parametrize("isolation", ["inline", "process"])
def test_the_stack_follows_a_blocked_job(any_q, gate, isolation):
    q = any_q
    os.mkfifo(gate + "2")
    job = q.submit(thunk(two_phases, gate))
    assert stack_text(q.plane, job).endswith("is not running. It is queued")
    with WorkerThread(q, isolation=isolation, allow_modules=[__name__]):
        text = seen(q, job, "in block")
        release(gate)
        later = seen(q, job, "in second_phase")
        release(gate + "2")
        q.result(job, timeout=60)
    assert functions_in(text) == ["two_phases", "block"]
    assert "\n    block(gate)\n" in text
    assert "8642" not in text
    assert functions_in(later) == ["two_phases", "second_phase", "block"]
    assert stack_text(q.plane, job).endswith("is not running. It has succeeded")


def on_a_lock():
    password = "correct horse battery"; threading.Event().wait(len(password) * 9)  # noqa: E702 # fmt: skip


def on_a_socket():
    ours, theirs = socket.socketpair()
    with ours, theirs, ours.makefile() as lines:
        lines.readline()


def in_a_pool():
    with ThreadPoolExecutor(1) as pool:
        pool.submit(sleep_long).result()


def sleep_long():
    time.sleep(600)


async def in_a_coroutine():
    yield 1
    await nap()


async def nap():
    await asyncio.sleep(600)


def deep(n):
    return deep(n - 1) if n else sleep_long()


def test_each_kind_of_waiting_is_shown(q, daemon):
    calls = [thunk(on_a_lock), thunk(on_a_socket), thunk(in_a_pool), thunk(in_a_coroutine), thunk(deep, 200)]
    lock, reading, pool, coroutine, recursion, builtin = q.submit_many([*calls, thunk(time.sleep, 600)])
    daemon("--concurrency", "6", PYTHONPATH=WITH_THIS_MODULE)
    text = seen(q, lock, "waiter.acquire")
    assert functions_in(text) == ["on_a_lock", "wait", "wait"]
    assert 'password = "***"; threading' in text
    assert functions_in(seen(q, reading, "recv_into")) == ["on_a_socket", "readinto"]
    own, other = seen(q, pool, "in sleep_long").split("In another thread:")
    assert (functions_in(own)[:2], functions_in(other)) == (["in_a_pool", "result"], ["sleep_long"])
    assert functions_in(seen(q, coroutine, "in nap")) == ["in_a_coroutine", "nap", "sleep"]
    text = seen(q, recursion, "in sleep_long")
    assert functions_in(text) == ["deep"] * 18 + ["sleep_long"]
    assert "\n  ...\n" in text
    assert functions_in(seen(q, builtin, "No Python code")) == []
    q.cancel(reading)
    assert "It was cancelled, and was last seen here:" in seen(q, reading, "on_a_socket")


def hold_the_gil(gate):
    libc = ctypes.PyDLL(None)  # its functions do not release the GIL
    descriptor = os.open(gate, os.O_RDWR)
    entry = (ctypes.c_int * 2)(descriptor, 1)
    return libc.poll(entry, 1, 600_000)  # any signal would make it return -1


@pytest.mark.skipif(
    sys.platform != "linux" or sysconfig.get_config_var("Py_GIL_DISABLED"), reason="needs Linux and the GIL"
)
def test_a_call_that_holds_the_gil_is_shown_and_not_interrupted(q, gate):
    job = q.submit(thunk(hold_the_gil, gate))
    with WorkerThread(q, isolation="process"):
        try:
            text = seen(q, job, "The job is in a call into compiled code")
        finally:
            Path(gate).write_text("go")
        assert q.result(job, timeout=60) == 1
    assert functions_in(text) == ["hold_the_gil"]
    assert "libc.poll(" in text


def by_rank():
    if os.environ["RANK"] == "0":
        time.sleep(600)
    sleep_long()


def test_each_rank_has_its_stack(q, daemon):
    job = q.submit(thunk(by_rank).with_options(ranks=3))
    daemon(PYTHONPATH=WITH_THIS_MODULE)
    # Until then, some ranks may still be importing this module.
    wait_until(lambda: functions_in(stack_text(q.plane, job)) == ["by_rank", "by_rank", "sleep_long"], 60)
    first, others = seen(q, job, "In ranks 1, 2:").split("In ranks 1, 2:")
    assert "In rank 0:" in first
    assert functions_in(others) == ["by_rank", "sleep_long"]


def test_a_job_that_stays_in_place_stores_its_stack_once(q, gate):
    def reports():
        return [value_in(frame) for _, frame in frames_so_far(q.plane, job + ".progress")]

    job = q.submit(thunk(block, gate))
    with WorkerThread(q):
        seen(q, job, "in block")
        n_before = len(reports())
        wait_until(lambda: len(reports()) >= n_before + 2, 60)
        later = reports()[n_before:]
        release(gate)
        q.result(job, timeout=60)
    assert ["stack" in report for report in later] == [False] * len(later)
    assert all({"done", "total", "note"} <= report.keys() for report in reports())  # for earlier releases


def test_a_job_without_reports_gets_an_explanation(q):
    job = q.submit(thunk(pow, 2, 3))
    q.plane.claim("gpu", "a-silent-worker")
    assert "has reported no stack" in stack_text(q.plane, job)
    with pytest.raises(UnknownInvocation):
        stack_text(q.plane, "0" * 26)
