"""A short timeout limits a wait, but not the time that a request and its response spend on the network."""

import asyncio
import threading
import time
from contextlib import aclosing

import pytest
from support.slow_link import distant
from support.waiting import wait_until
from unit.planes_http.real_server import PROTOCOL_HEADERS

from lakeshore import PlaneUnavailable, WaitTimeout
from lakeshore.planes.http import connection, stream
from lakeshore.planes.protocol import ROWS, row_item
from lakeshore.worker.heartbeat import Heartbeat, RunningJob

pytestmark = pytest.mark.slow
SHORT = 0.05


def read_blocking(plane):
    return next(plane.journal_read("t", timeout=SHORT))


def read_async(plane):
    async def first():
        async with aclosing(plane.native_async.journal_read("t", timeout=SHORT)) as frames:
            return await anext(frames)

    return asyncio.run(first())


@pytest.fixture
def far(server, connect, monkeypatch):
    """A client that does not retry, with a round trip of one second."""
    monkeypatch.setattr(connection, "RESPONSE_SECONDS", 60.0)  # for a loaded machine
    with distant(server.behind, 1.0) as url:
        yield connect(url, timeout=0)


@pytest.mark.parametrize("read", [read_blocking, read_async])
def test_a_short_read_times_out_only_without_a_frame(server, far, read):
    with pytest.raises(WaitTimeout):
        read(far)
    server.plane.journal_append("t", None, b"one")
    assert read(far) == (0, b"one")


def test_a_client_without_patience_gets_its_responses(server, far):
    far.submit("gpu", b"e", id="a")
    server.plane.claim("gpu", "w")
    server.plane.ack("a", "w", result=b"done")
    assert far.result("a", timeout=SHORT) == b"done"


@pytest.mark.timing
@pytest.mark.parametrize("read", [read_blocking, read_async])
def test_a_frame_may_pause_for_longer_than_the_timeout(server, connect, read):
    def pause(request):
        row = row_item(0, b"one")
        time.sleep(0.5)
        request.start(ROWS, PROTOCOL_HEADERS)
        request.chunk(row[:3])
        time.sleep(1)
        request.chunk(row[3:])
        request.finish()

    server.script["stream"] = [pause]
    assert read(connect(server)) == (0, b"one")


def test_a_stalled_response_does_not_pass_for_an_empty_journal(server, connect, monkeypatch):
    monkeypatch.setattr(stream, "RESPONSE_SECONDS", SHORT)
    monkeypatch.setattr(stream, "_POLL_SECONDS", SHORT)

    def stall(request):
        request.start(ROWS, PROTOCOL_HEADERS)
        server.stopping.wait()

    server.script["stream"] = [stall]
    with pytest.raises(PlaneUnavailable):
        list(connect(server, timeout=0).journal_read("t", timeout=0))


def test_the_heartbeats_of_many_jobs_do_not_wait_for_each_other(server, far, monkeypatch):
    n_jobs = 8
    renewing = set()
    were_together = threading.Event()
    renew = far.heartbeat

    def counting(id, *arguments, **options):
        renewing.add(id)
        if len(renewing) > 1:
            were_together.set()
        renew(id, *arguments, **options)
        renewing.discard(id)

    monkeypatch.setattr(far, "heartbeat", counting)
    heartbeat = Heartbeat(far, 0.3, lambda: None)
    for n in range(n_jobs):
        server.plane.submit("gpu", b"e", id=f"job{n}")
    jobs = [RunningJob(claimed, "w", 0.3) for claimed in server.plane.claim_many("gpu", "w", n_jobs)]
    for job in jobs:
        heartbeat.watch(job)
    heartbeat.start()
    try:
        assert were_together.wait(60)
    finally:
        heartbeat.close()
        heartbeat.join()
        wait_until(lambda: not any(job.is_asking for job in jobs))
