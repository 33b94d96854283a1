"""Ctrl-C ends every kind of wait in a real kernel, and the error names the jobs that keep running."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest
from support.cell_result import CellResult
from support.kernel import Kernel
from support.waiting import wait_until

from lakeshore import Dispatch

JOB = """
import asyncio, time
from lakeshore import Queue, SyncQueue, run, thunk, udf
q, aq = SyncQueue("gpu"), Queue("gpu")

def silent():
    while True: time.sleep(0.2)
def silent_too(n): silent()
"""


@pytest.fixture(scope="module")
def kernel(shared_kernel: Kernel) -> Iterator[Kernel]:
    """The shared kernel, whose worker runs a job that prints nothing and never finishes."""
    for cell in (
        JOB,
        "%lakeshore worker start gpu",
        "%lakeshore worker start other",
        "%%lakeshore submit gpu -q -o slow\nsilent()",
    ):
        assert shared_kernel.run(cell).status == "ok"
    yield shared_kernel
    shared_kernel.run("%lakeshore cancel --queue gpu --all")


@pytest.fixture(scope="module")
def plane(kernel: Kernel, shared_plane: Dispatch) -> Dispatch:
    slow = kernel.value("slow")
    wait_until(lambda: (shared_plane.get(slow) or {})["state"] == "running")
    return shared_plane


def interrupted(kernel: Kernel, cell: str) -> tuple[float, CellResult]:
    """Interrupt a cell once it waits. Return the seconds until it ended, and its result."""
    request = kernel.begin(cell)
    kernel.wait_until_blocked()
    began = time.monotonic()
    kernel.interrupt()
    seen = kernel.wait(request)
    return time.monotonic() - began, seen


@pytest.mark.timing
def test_an_interrupt_takes_effect_promptly(kernel: Kernel) -> None:
    for cell in ("%lakeshore wait slow", "%lakeshore stream slow --wait", "q.result(slow, timeout=None)"):
        assert min(interrupted(kernel, cell)[0] for _ in range(2)) < 2, cell


@pytest.mark.parametrize(
    "cell",
    [
        "%%lakeshore submit gpu --wait\nsilent()",
        "%%lakeshore submit gpu --wait --text\nsilent()",
        "%%lakeshore submit gpu -q --wait 600\nsilent()",
        "%%lakeshore submit gpu --wait\n[silent() for _ in range(3)]",
        "%lakeshore wait slow",
        "%lakeshore result slow --timeout 600",
        "%lakeshore stream slow --wait",
    ],
)
def test_an_interrupted_magic_names_the_running_jobs(kernel: Kernel, plane: Dispatch, cell: str) -> None:
    before = {row["id"] for row in plane.invocations(limit=100)}
    _, reply = interrupted(kernel, cell)
    assert (reply.status, reply.error) == ("error", "Detached")
    new = [row["id"] for row in plane.invocations(limit=100) if row["id"] not in before]
    for id in new or [kernel.value("slow")]:
        assert id[-8:] in reply.error_text
        assert (plane.get(id) or {})["state"] in ("queued", "running")
    assert "detached:" in reply.error_text
    assert "%lakeshore cancel" in reply.error_text
    for id in new:
        plane.cancel(id)
    the_next_is_clean(kernel)


@pytest.mark.parametrize(
    ("cell", "ename"),
    [
        ("for frame in q.stream(slow): pass", "Detached"),
        ("for frame in q.stream(slow, timeout=None).frames(): pass", "Detached"),
        ("for line in q.logs(slow): pass", "Detached"),
        ("async for frame in aq.stream(slow): pass", "CancelledError"),
        ("await aq.result(slow, timeout=None)", "CancelledError"),
        ("await aq.call(thunk(silent))", "CancelledError"),
        ("q.result(slow, timeout=None)", "Detached"),
        ("q.call(thunk(silent))", "Detached"),
        ("list(udf(silent_too).map([1, 2], _queue=q))", "Detached"),
        ("next(q.topic('none').listen(timeout=600))", "Detached"),
        ("with SyncQueue('none').working(wait=600) as job: pass", "KeyboardInterrupt"),
        ("async with Queue('none').working(wait=600) as job: pass", "CancelledError"),
    ],
)
def test_an_interrupted_library_call_names_the_running_jobs(
    kernel: Kernel, plane: Dispatch, cell: str, ename: str
) -> None:
    before = {row["id"] for row in plane.invocations(limit=100)}
    _, reply = interrupted(kernel, cell)
    assert (reply.status, reply.error) == ("error", ename)
    new = [row["id"] for row in plane.invocations(limit=100) if row["id"] not in before]
    if "none" not in cell:
        for id in new or [kernel.value("slow")]:
            assert id[-8:] in reply.error_text
        assert "detached:" in reply.error_text
        assert "%lakeshore cancel" in reply.error_text
        assert reply.error_text.count("\n") < 3
    elif "topic" in cell:
        assert "topic 'none'" in reply.error_text and "since=-1" in reply.error_text
    for id in new:
        plane.cancel(id)
    assert (plane.get(kernel.value("slow")) or {})["state"] == "running"
    the_next_is_clean(kernel)


def the_next_is_clean(kernel: Kernel) -> None:
    """Check that no lock is still held and no signal is pending, by running a job."""
    reply = kernel.run("%%lakeshore submit other -q -r value --wait 60\n21 * 2")
    assert reply.status == "ok", reply.text
    assert kernel.value("value") == 42


@pytest.mark.quick
def test_on_interrupt_cancel(kernel: Kernel, plane: Dispatch) -> None:
    _, reply = interrupted(kernel, "%%lakeshore submit gpu --wait --on-interrupt cancel\nsilent()")
    assert (reply.status, reply.error) == ("error", "Detached")
    id = kernel.value("_lakeshore")
    assert f"cancelled: to start again, run %lakeshore requeue {id[-8:]}" in reply.error_text
    assert (plane.get(id) or {})["state"] == "cancelled"


def test_a_run_all_stops_there(kernel: Kernel) -> None:
    kernel.begin("%lakeshore wait slow", stop_on_error=True)
    later = kernel.send("ran = True")
    kernel.wait_until_blocked()
    kernel.interrupt()
    assert kernel.wait(later).status in ("aborted", "error")
    wait_until(lambda: kernel.run("pass").status != "aborted")
    assert kernel.value("'ran' in globals()") is False
