"""The asynchronous calls: many waits without threads, errors, cancellation."""

import asyncio
import random
import threading

import pytest
from support.waiting import wait_until, within
from unit.planes_http.scripted_server import status

from lakeshore import (
    Dispatch,
    DispatchError,
    InvocationFailed,
    Queue,
    UnknownInvocation,
    WaitTimeout,
    wire,
)
from lakeshore.queues.aio import offload


def test_an_async_read_outlasts_errors_and_cuts(server, connect):
    chance = random.Random(3)
    waits = connect(server).native_async
    frames = [
        wire.Frame(wire.FrameKind.VALUE, 0, b"x" * chance.choice((0, 10, 300))).to_bytes() for _ in range(100)
    ]
    server.plane.submit("gpu", b"e", id="a")
    server.plane.claim("gpu", "w")
    server.plane.journal_extend("a", frames)
    server.plane.ack("a", "w", result=b"r", frame=wire.end_frame(0))
    server.script = {
        "await": [status(503), status(502, b"<html>"), status(429, retry_after="0")],
        "stream": [status(503)],
    }
    server.cuts = [chance.randrange(1, 4000) for _ in range(12)]

    async def main():
        assert await waits.result("a") == b"r"
        return [row async for row in waits.journal_read("a")]

    assert asyncio.run(main()) == list(server.plane.journal_read("a"))
    assert server.script["await"] == []


def test_an_async_reader_that_stops_early_frees_its_stream(server, connect):
    waits = connect(server.behind).native_async
    server.plane.journal_append("t", None, b"1")

    async def main():
        rows = waits.journal_read("t")
        assert await anext(rows) == (0, b"1")
        await rows.aclose()

    asyncio.run(main())
    wait_until(lambda: server.app.context.streams == 0, 60)


@pytest.fixture
def q(server, connect):
    return Queue("gpu", dispatch=connect(server.behind))


def value(item):
    return wire.value_frames(item, limit=1000)[0]


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.005)


@pytest.mark.slow
def test_waits_and_streams_hold_no_threads(server, q):
    async def main():
        ids = await q.submit_many(range(15))
        waits = [asyncio.create_task(q.result(id)) for id in ids]
        streams = [asyncio.create_task(_all(q.stream(id))) for id in ids]
        await until(lambda: server.app.context.streams >= len(ids))
        threads = threading.active_count()
        for _ in ids:
            async with q.working(wait=60) as job:
                assert job is not None
                server.plane.journal_extend(
                    job.id, [value(job.payload)], worker_id=q.sync.worker_id, fence=job.fence
                )
                job.result = job.payload * 2
        assert await asyncio.gather(*waits) == [2 * n for n in range(15)]
        assert await asyncio.gather(*streams) == [[n] for n in range(15)]
        return threads

    # Each stream uses a thread pool once to check that its job exists. Start the pool's threads beforehand.
    met = threading.Barrier(31)
    for _ in range(30):
        offload(met.wait)
    met.wait(timeout=60)
    before = threading.active_count()
    assert asyncio.run(main()) - before < 15


async def _all(stream):
    return [item async for item in stream]


def test_a_wait_ends_with_the_error_that_fits(server, q):
    async def main():
        with pytest.raises(UnknownInvocation):
            await q.result("none")
        with pytest.raises(UnknownInvocation):
            await anext(q.stream("none"))
        job = await q.submit(1)
        with pytest.raises(WaitTimeout, match=f"result: .*{job}"):
            await q.result(job, timeout=0.1)
        with pytest.raises(WaitTimeout, match="frame"):
            await anext(q.stream(job, timeout=0.1))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.1):
                await q.result(job, timeout=None)
        (held,) = await q.plane.native_async.claim_many("gpu", "w", 5)
        server.plane.nack(held.id, "w", error="ValueError: no", retry=False)
        stream = q.stream(job)
        with pytest.raises(InvocationFailed, match="no"):
            await _all(stream)
        assert await _all(stream) == []
        assert await q.claim(wait=0.1) is None
        bad = server.plane.submit("gpu", b"\xc1 not ours", id="bad")
        assert await q.claim() is None
        assert server.plane.get(bad)["state"] == "failed"

    asyncio.run(main())
    q.plane.close()
    with pytest.raises(DispatchError, match="closed"):
        asyncio.run(q.result("any"))


def test_a_cancelled_read_and_another_loop_lose_no_value(server, q):
    job = server.plane.submit("gpu", wire.pack(1), id="job")
    claimed = server.plane.claim("gpu", "w")
    assert claimed is not None
    stream = q.stream(job)

    def write(n):
        server.plane.journal_extend(job, [value(n)], worker_id="w", fence=claimed.fence)

    async def impatient():
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(anext(stream), 0.2)
        write(0)
        assert await anext(stream) == 0
        write(1)

    async def later():
        return [await anext(stream), await anext(stream)]

    asyncio.run(impatient())
    write(2)
    assert asyncio.run(later()) == [1, 2]


def test_a_cancelled_claim_leaves_its_job_queued(server, q):
    async def main():
        taking = asyncio.create_task(q.claim(wait=600))
        await until(server.plane.workers)
        taking.cancel()
        with pytest.raises(asyncio.CancelledError):
            await taking
        job = await q.submit(1)
        await asyncio.sleep(0.2)  # gives the server time to claim the job for the cancelled request
        await until(lambda: server.plane.get(job)["state"] == "queued")

    with within(20):  # shorter than the lease, whose expiry must not be what frees the job
        asyncio.run(main())


@pytest.mark.parametrize("plane", ["control plane", "memory"])
def test_a_topic_can_be_awaited(q, plane):
    if plane == "memory":
        q = Queue("gpu", dispatch=Dispatch(":memory:"))

    async def main():
        topic = q.topic("metrics")
        listened = asyncio.create_task(_all(topic.listen(timeout=60, with_seq=True)))
        followed = asyncio.create_task(_all(topic.stream(timeout=60)))
        assert await topic.post({"loss": 0.5}) == 0
        assert await q.post("metrics", None) == 1
        assert await topic.post("last", final=True) == 3
        assert await listened == [(0, {"loss": 0.5}), (1, None), (2, "last")]
        assert await followed == [{"loss": 0.5}, None, "last"]
        assert await _all(topic.stream(since=0)) == [None, "last"]
        assert await _all(q.topic("silent").listen(timeout=0.1)) == []
        with pytest.raises(WaitTimeout):
            await anext(q.topic("silent").stream(timeout=0.1))
        with pytest.raises(ValueError, match="topic"):
            q.topic("")

    asyncio.run(main())
    if plane == "memory":
        q.plane.close()
