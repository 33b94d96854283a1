"""Calls that share a job have their own checkpoints."""

from __future__ import annotations

import functools
import os
import signal
from pathlib import Path
from typing import Any

import joblib
import pytest
from joblib.parallel import BatchedCalls

import lakeshore.joblib
from lakeshore import Executor, InvocationFailed, SyncQueue, run, thunk
from lakeshore.executor import _call_each
from lakeshore.functions.pickler import dumps


def triple(n: int, log: Path | None = None, fault: str = "") -> int:
    total, first = run.resume((0, 0))
    for turn in range(first, 3):
        if (n, turn, run.attempt) == (2, 2, 1) and fault:
            if fault == "crash":
                os.kill(os.getpid(), signal.SIGKILL)
            raise OSError("once")
        if log is not None:
            with log.open("a") as file:
                file.write(f"{n}.{turn} ")
        total += n
        run.checkpoint((total, turn + 1))
    return int(total)


def test_each_call_has_its_own_checkpoint(q: SyncQueue, spread: Any) -> None:
    assert spread(q, triple, *[(n,) for n in range(12)]) == [3 * n for n in range(12)]


def test_a_call_reads_its_newest_checkpoint(q: SyncQueue, spread: Any) -> None:
    def twice(n: int) -> tuple[Any, Any]:
        before = run.resume("none")
        if n % 2:
            run.checkpoint(n)
        return before, run.resume("none")

    assert spread(q, twice, (1,), (2,), (3,)) == [("none", 1), ("none", "none"), ("none", 3)]


def test_a_retry_continues_with_the_call_that_failed(q: SyncQueue, tmp_path: Path) -> None:
    call = functools.partial(triple, log=tmp_path / "log", fault="error")
    assert list(Executor(q, retries=1).map(call, [1, 2, 3], chunksize=3, timeout=60)) == [3, 6, 9]
    assert (tmp_path / "log").read_text().split() == [f"{n}.{turn}" for n in (1, 2, 3) for turn in range(3)]


@pytest.mark.slow
def test_a_crash_within_a_batch_changes_no_result(elsewhere: SyncQueue) -> None:
    call = functools.partial(triple, fault="crash")
    assert list(Executor(elsewhere, retries=1).map(call, [1, 2, 3], chunksize=3, timeout=60)) == [3, 6, 9]


def test_a_resumed_generator_keeps_its_earlier_items(q: SyncQueue) -> None:
    def count(n: int) -> Any:
        for item in range(run.resume(0), n):
            if (item, run.attempt) == (2, 1):
                raise OSError("once")
            yield item
            run.checkpoint(item + 1)

    executor = Executor(q, retries=1)
    assert list(executor.map(count, [1, 4, 2], chunksize=3, timeout=60)) == [[0], [0, 1, 2, 3], [0, 1]]
    assert executor.submit(count, 4).result(60) == [0, 1, 2, 3]


def test_the_checkpoint_of_an_earlier_release_reaches_no_call(q: SyncQueue, tmp_path: Path) -> None:
    def job() -> Any:
        if not (tmp_path / "upgraded").exists():
            run.checkpoint((1000, 3))
            raise OSError("stopped")
        return (yield from _call_each(triple, [(1,), (2,)]))

    id = q.submit(thunk(job).with_options(retries=0))
    with pytest.raises(InvocationFailed):
        q.result(id, 60)
    (tmp_path / "upgraded").touch()
    q.requeue(id, resume=True)
    assert q.result(id, 60) == [3, 6]


def test_a_joblib_job_of_an_earlier_release_runs(q: SyncQueue) -> None:
    class Shared:
        def __reduce__(self) -> tuple[Any, ...]:
            return lakeshore.joblib._shared_value, (stored,)

    class Fetch:
        def __reduce__(self) -> tuple[Any, ...]:
            return lakeshore.joblib._fetch_result, ()

    stored = q.submit(thunk(abs, -2))
    batch = BatchedCalls(
        [(triple, (1,), {}), (triple, (Shared(),), {})], joblib.parallel.SequentialBackend(1)
    )
    job = thunk(functools.partial(lakeshore.joblib._run, Fetch()), "s", dumps(batch))
    assert q.result(q.submit(job, after=stored), 60)[0] == [3, 6]
