"""Ctrl-C interrupts a script's wait promptly, and names the jobs that continue."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator

import pytest
from support.waiting import wait_until

from lakeshore import Detached, Dispatch, Queue, SyncQueue, thunk, udf


@pytest.fixture
def q() -> Iterator[SyncQueue]:
    with Dispatch(":memory:") as plane:
        yield SyncQueue("gpu", dispatch=plane)


def double(n: int) -> int:
    return 2 * n


@pytest.fixture
def in_a_moment() -> Iterator[Callable[[], None]]:
    """Return a function that arranges for Ctrl-C as soon as the test blocks in a plane."""
    test_thread = threading.get_ident()

    def is_blocked() -> bool:
        stack = traceback.walk_stack(sys._current_frames()[test_thread])
        return any(frame.f_code.co_qualname.endswith("Subscription.wait") for frame, _ in stack)

    def press() -> None:
        wait_until(is_blocked, 60)
        os.kill(os.getpid(), signal.SIGINT)

    thread = threading.Thread(target=press)
    yield thread.start
    thread.join()


@pytest.mark.parametrize(
    "wait",
    [
        lambda q, job: q.result(job, timeout=600),
        lambda q, job: next(q.stream(job, timeout=600)),
        lambda q, job: next(q.stream(job, timeout=600).frames()),
        lambda q, job: next(q.logs(job, timeout=None)),
    ],
    ids=["result", "stream", "frames", "logs"],
)
@pytest.mark.timeout(60)
def test_a_wait_names_the_job_that_continues(
    q: SyncQueue, in_a_moment: Callable[[], None], wait: Callable[[SyncQueue, str], object]
) -> None:
    job = q.submit(1)
    in_a_moment()
    with pytest.raises(Detached, match=f"lakeshore cancel {job}") as caught:
        wait(q, job)
    assert isinstance(caught.value, KeyboardInterrupt)
    assert q.status(job)["state"] == "queued"  # type: ignore[index]


def test_a_call_names_the_job_that_nobody_has_the_id_of(
    q: SyncQueue, in_a_moment: Callable[[], None]
) -> None:
    in_a_moment()
    with pytest.raises(Detached) as caught:
        q.call(thunk(double, 1))
    assert q.invocations()[0]["id"] in str(caught.value)


def test_a_map_names_all_whose_results_were_not_taken(q: SyncQueue, in_a_moment: Callable[[], None]) -> None:
    results = udf(double).map(range(3), _queue=q)
    in_a_moment()
    with pytest.raises(Detached, match="lakeshore cancel") as caught:
        next(results)
    assert all(id in str(caught.value) for id in results.ids)


def test_a_stream_goes_on_where_it_was_interrupted(q: SyncQueue, in_a_moment: Callable[[], None]) -> None:
    topic = q.topic("metrics")
    topic.post(1)
    stream = topic.stream(timeout=None)
    assert next(stream) == 1
    in_a_moment()
    with pytest.raises(Detached, match=r"topic 'metrics'.* since=0"):
        next(stream)
    topic.post(2)
    assert next(stream) == 2


def test_an_interrupted_event_loop_adds_a_note(q: SyncQueue, monkeypatch: pytest.MonkeyPatch) -> None:
    job, result, presses = q.submit(1), q.plane.result, [signal.SIGINT]

    def press_and_wait(id: str, *, timeout: float) -> bytes:
        if presses:
            os.kill(os.getpid(), presses.pop())
        return result(id, timeout=timeout)

    monkeypatch.setattr(q.plane, "result", press_and_wait)

    async def main() -> None:
        await Queue("gpu", dispatch=q.plane).result(job)

    with pytest.raises(KeyboardInterrupt) as caught:
        asyncio.run(main())
    text = "".join(traceback.format_exception(caught.value))
    assert f"lakeshore cancel {job}" in text


def test_a_time_limit_stays_one(q: SyncQueue) -> None:
    job = q.submit(1)

    async def main() -> None:
        async with asyncio.timeout(0.05):
            await anext(Queue("gpu", dispatch=q.plane).stream(job))

    with pytest.raises(TimeoutError):
        asyncio.run(main())
