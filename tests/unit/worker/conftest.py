"""A queue on a plane in memory, and the worker run on it a job at a time."""

from __future__ import annotations

import io
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from support.job_logs import joined

from lakeshore import Dispatch, SyncQueue, Thunk, run_worker, thunk
from lakeshore.worker.loop import Worker
from lakeshore.worker.options import WorkerOptions


@pytest.fixture(autouse=True)
def _quick_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let workers in this process notice a stop or a cancellation sooner than after half a second."""
    monkeypatch.setitem(Worker.__init__.__kwdefaults__, "claim_wait", 0.05)
    monkeypatch.setattr("lakeshore.worker.heartbeat.CHECK_EVERY", 0.05)


@pytest.fixture
def plane() -> Iterator[Dispatch]:
    plane = Dispatch(":memory:")
    yield plane
    plane.close()


@pytest.fixture
def q(plane: Dispatch) -> SyncQueue:
    return SyncQueue("gpu", dispatch=plane)


@pytest.fixture(params=["inline", "process"])
def isolation(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def spin() -> Callable[[], None]:
    """A body that never ends."""

    def spin() -> None:
        while True:
            pass

    return spin


@pytest.fixture
def registered() -> Callable[..., tuple[Thunk, dict[str, Any]]]:
    """Make a call, and the registry that answers it with `function`, which may use what cannot travel."""

    def make(function: Callable[[], object]) -> tuple[Thunk, dict[str, Any]]:
        def stand_in() -> None:
            raise AssertionError("the registry comes first")

        call = thunk(stand_in)
        return call, {call.__envelope__(id="x").fn["qualname"]: function}

    return make


@pytest.fixture
def drain(q: SyncQueue) -> Callable[..., int]:
    """Run jobs until nothing is due, and return how many attempts were made."""

    def run(limit: int = 20, **options: Any) -> int:
        if options.get("isolation") == "process":  # `once` would start a child process for each attempt
            options["stop"] = lambda: worker.executed >= limit
            worker = Worker(q, WorkerOptions.checked(**options), on_idle=Worker.drain)
            return worker.run()
        executed = 0
        while executed < limit and (ran := run_worker(q, once=True, **options)):
            executed += ran
        return executed

    return run


@pytest.fixture
def streams(monkeypatch):
    """Set the process's own stdout and stderr; called in the test, since pytest sets its own before it."""

    def set_streams():
        out, err = io.StringIO(), io.StringIO()
        monkeypatch.setattr(sys, "stdout", out)
        monkeypatch.setattr(sys, "stderr", err)
        return out, err

    return set_streams


@pytest.fixture
def work(q, drain):
    """Run one job in a thread that is not the main one, as a kernel does; returns its log."""

    def log_of(job, **options):
        inv = q.submit(thunk(job).with_options(**options))
        worker = threading.Thread(target=lambda: drain(retries=0))
        worker.start()
        worker.join()
        q.result(inv)
        return joined(q.logs(inv, timeout=0.1))

    return log_of
