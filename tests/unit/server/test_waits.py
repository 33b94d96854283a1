"""Long polls and streams: commits wake them, and a client's disconnect or a shutdown ends them."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import msgpack
import pytest
from support.waiting import wait_until

from lakeshore import Dispatch, HttpDispatch, PlaneUnavailable, wire
from lakeshore.planes.protocol import FINISHED, FRAMES, KEEPALIVE, MSGPACK, ROWS
from lakeshore.server import waiters

NS = "/v1/namespaces/default"


@pytest.fixture(autouse=True)
def no_periodic_check(monkeypatch):
    """Leave notifications as the only thing that can wake a request."""
    monkeypatch.setattr(waiters, "_CHECK_SECONDS", 600.0)


@pytest.fixture
def behind(served):
    """The same store, opened as another process would."""
    with Dispatch(served.plane.path) as plane:
        yield plane


def woken(served, request, change):
    """Start a request, call `change` once the request is waiting, and return the request's result."""
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(request)
        wait_until(lambda: served.app.context.waiters._subscriptions or waiting.done())
        assert not waiting.done(), waiting.result()
        change()
        return waiting.result()


def wait_for(served):
    return served.post(f"{NS}/producer/await", {"invocation_id": "a", "timeout_s": 600}).reply


def claimed_ids(served):
    return [job["invocation_id"] for job in served.poll(timeout_s=600, lease=600)]


@pytest.mark.parametrize("by", ["this server", "another process"])
def test_an_await_ends_with_the_job(served, behind, by):
    plane = served.plane if by == "this server" else behind
    plane.submit("gpu", b"e", id="a")
    plane.claim("gpu", "w")
    reply = woken(served, lambda: wait_for(served), lambda: plane.ack("a", "w", result=b"r"))
    assert reply == {"state": "succeeded", "result_blob": b"r"}


@pytest.mark.parametrize("by", ["this server", "another process"])
def test_a_poll_ends_with_a_job(served, behind, by):
    plane = served.plane if by == "this server" else behind
    assert woken(served, lambda: claimed_ids(served), lambda: plane.submit("gpu", b"e", id="a")) == ["a"]


def test_a_poll_gets_a_delayed_job_when_it_is_due(served):
    began = time.monotonic()
    served.plane.submit("gpu", b"e", id="delayed", delay=0.3)
    assert claimed_ids(served) == ["delayed"]
    assert time.monotonic() - began > 0.25


def test_the_periodic_check_finds_an_expired_lease_even_after_an_outage(serve, monkeypatch):
    monkeypatch.setattr(waiters, "_CHECK_SECONDS", 0.02)
    monkeypatch.setattr("lakeshore.server.context.REJOIN_SECONDS", 0.0)
    served, failed, ready = serve(), threading.Event(), waiters._ready

    def fails_once(waiting):
        if not failed.is_set():
            failed.set()
            raise PlaneUnavailable("the store is unavailable")
        return ready(waiting)

    def expire():
        assert failed.wait(60)
        served.plane.heartbeat("a", "dead", lease=0)

    monkeypatch.setattr(waiters, "_ready", fails_once)
    served.plane.submit("gpu", b"e", id="a")
    served.plane.claim("gpu", "dead", lease=3600)
    assert woken(served, lambda: claimed_ids(served), expire) == ["a"]
    running = asyncio.all_tasks(served.app.context.waiters._loop)
    assert "check_regularly" in [task.get_coro().__name__ for task in running]


@pytest.mark.slow
def test_many_pollers_get_a_job_each(served):
    with ThreadPoolExecutor(20) as pool:
        polls = [pool.submit(served.poll, f"w{n}", timeout_s=600) for n in range(20)]
        wait_until(lambda: served.app.context.waiters.count == 20)
        for n in range(20):
            served.submit(f"job-{n}")
        claimed = [job["invocation_id"] for poll in polls for job in poll.result()]
    assert sorted(claimed) == sorted(f"job-{n}" for n in range(20))


def test_a_poll_whose_client_has_gone_takes_no_job(served):
    for n in range(5):
        with served.connect() as connection:
            poll = {"worker_id": "gone", "timeout_s": 600, "queue": f"q{n}"}
            connection.sendall(served.raw("POST", "/v1/daemon/poll", msgpack.packb(poll)))
            wait_until(lambda: served.app.context.waiters.count == 1)
        wait_until(lambda: served.app.context.waiters.count == 0)
        served.plane.submit(f"q{n}", b"e", id=f"job-{n}")
        assert served.submit("after").status_code == 200
        assert served.plane.get(f"job-{n}")["attempt"] == 0


def test_the_server_limits_how_long_a_request_waits(serve):
    served = serve(hold=0.2)
    served.plane.submit("gpu", b"e", id="a")
    began = time.monotonic()
    assert wait_for(served) == {"state": "pending"}
    assert served.poll(queue="empty", timeout_s=600) == []
    assert time.monotonic() - began > 0.35


def read(served, since=-1, accept=ROWS, id="a", query="", **headers):
    return served.get(
        f"{NS}/producer/invocations/{id}/result/stream?since={since}{query}", accept=accept, **headers
    )


def test_rows_are_verbatim_and_end_with_the_journal(served):
    frames = [b"not a frame", wire.Frame(0, 7, "x").to_bytes(), b""]
    for data in frames:
        served.plane.journal_append("a", None, data)
    served.plane.journal_append("a", None, b"last", final=True)
    answer = read(served)
    assert answer.headers["content-type"] == ROWS
    assert answer.headers[FINISHED] == "1"
    unpacker = msgpack.Unpacker(raw=False)
    unpacker.feed(answer.content)
    assert list(unpacker) == [[n, data] for n, data in enumerate([*frames, b"last"])]
    unpacker.feed(read(served, since=1).content)
    assert [seq for seq, _ in unpacker] == [2, 3]


def test_plain_frames_carry_the_row_s_seq_and_no_boundaries(served):
    served.plane.submit("gpu", b"e", id="a")
    for attempt in (1, 2):
        served.plane.claim("gpu", "w")
        served.plane.journal_append("a", None, wire.Frame(0, 0, f"of {attempt}").to_bytes())
        if attempt == 1:
            served.plane.nack("a", "w", error="E")
    served.plane.journal_append("a", None, b"\x01raw", final=True)
    answer = read(served, since=0, accept="*/*")
    assert answer.headers["content-type"] == FRAMES
    unpacker = msgpack.Unpacker(raw=False)
    unpacker.feed(answer.content)
    assert list(unpacker) == [[0, 2, "of 2", None], [0, 3, b"\x01raw", None]]


def test_a_quiet_stream_of_rows_is_kept_alive_and_one_of_frames_is_not_touched(serve):
    served = serve(keepalive=0.05)
    path = f"{NS}/producer/invocations/a/result/stream"
    began = time.monotonic()
    with (
        served.http.stream("GET", path, headers={"accept": FRAMES}) as frames,
        served.http.stream("GET", path, headers={"accept": ROWS}) as rows,
    ):
        parts, quiet = rows.iter_raw(), b""
        while len(quiet) < 4:
            quiet += next(parts)
        assert time.monotonic() - began > 0.15, "one keepalive per interval"
        served.plane.journal_append("a", 0, wire.end_frame(0), final=True)
        assert (quiet + b"".join(parts)).lstrip(KEEPALIVE) == msgpack.packb([0, wire.end_frame(0)])
        assert frames.read() == wire.end_frame(0)


def test_a_stream_ends_with_its_row_even_without_a_frame(serve):
    served = serve(keepalive=600)
    with Dispatch(served.plane.path) as behind:
        behind.submit("gpu", b"e", id="a")
        behind.claim("gpu", "w")
        assert woken(served, lambda: read(served), lambda: behind.ack("a", "w")).content == b""


def test_more_streams_than_a_token_may_have_are_429(serve):
    served = serve(streams=3)
    with httpx.Client(base_url=served.url, timeout=60) as http:
        path = f"{NS}/producer/invocations/t/result/stream?since=-1"
        opened = [
            http.send(http.build_request("GET", path, headers={"accept": ROWS}), stream=True)
            for _ in range(3)
        ]
        answer = read(served)
        assert answer.status_code == 429
        assert int(answer.headers["retry-after"]) >= 1
        for each in opened:
            each.close()
        wait_until(lambda: served.app.context.streams == 0)
    assert read(served, query="&wait=0").status_code == 200


@pytest.mark.slow
def test_500_streams_and_500_polls_are_open_at_once(served):
    before = threading.active_count()
    with contextlib.ExitStack() as stack:
        streams = []
        for n in range(500):
            streams.append(stack.enter_context(served.connect()))
            path = f"{NS}/producer/invocations/t{n % 50}/result/stream?since=-1"
            streams[-1].sendall(served.raw("GET", path, accept=ROWS))
            poll = {"worker_id": f"w{n}", "timeout_s": 600, "queue": f"q{n % 50}"}
            stack.enter_context(served.connect()).sendall(
                served.raw("POST", "/v1/daemon/poll", msgpack.packb(poll))
            )
        wait_until(lambda: served.app.context.waiters.count == 1000)
        assert threading.active_count() < before + 15  # the server's pools, but no thread per request
        assert served.submit("a").status_code == 200
        with contextlib.closing(HttpDispatch(served.url)) as plane:
            for n in range(50):
                plane.journal_append(f"t{n}", 0, b"x", final=True)
        for connection in streams:
            data = b""
            while b"0\r\n\r\n" not in data:
                data += connection.recv(4096)


def test_a_shutdown_completes_polls_and_aborts_streams(tmp_path):
    from lakeshore.server import Options, create_app
    from lakeshore.server.run import background

    with Dispatch(tmp_path / "d.sqlite") as plane:
        plane.submit("gpu", b"e", id="a")
        plane.claim("gpu", "w")
        reply: dict[str, object] = {}

        def ask(name: str, method: str, path: str, body: object, accept: str) -> None:
            try:
                content = None if body is None else msgpack.packb(body)
                answer = httpx.request(
                    method, url + path, content=content, headers={"accept": accept}, timeout=60, verify=False
                )
                reply[name] = msgpack.unpackb(answer.content)
            except httpx.RemoteProtocolError:
                reply[name] = "cut"

        app = create_app(plane, Options(auth=False, hold=600))
        with background(app) as url:
            requests = [
                (
                    "poll",
                    "POST",
                    "/v1/daemon/poll",
                    {"worker_id": "w", "queue": "x", "timeout_s": 600},
                    MSGPACK,
                ),
                ("await", "POST", f"{NS}/producer/await", {"invocation_id": "a", "timeout_s": 600}, MSGPACK),
                ("rows", "GET", f"{NS}/producer/invocations/a/result/stream?since=-1", None, ROWS),
                ("frames", "GET", f"{NS}/producer/invocations/a/result/stream?since=-1", None, FRAMES),
            ]
            threads = [threading.Thread(target=ask, args=each) for each in requests]
            for thread in threads:
                thread.start()
            wait_until(lambda: app.context.waiters.count == 4)
        for thread in threads:
            thread.join()
    assert reply == {"poll": {"commands": []}, "await": {"state": "running"}, "rows": "cut", "frames": "cut"}


AT_EXIT = """
import threading
from lakeshore import Dispatch
from lakeshore.server.run import local_page

local_page(Dispatch(":memory:")).submit("gpu", bytes(500_000), id="decoded-in-a-thread")

def refuse(thread):  # as Python 3.12 does
    raise RuntimeError("can't create new thread at interpreter shutdown")

threading.Thread.start = refuse
"""


@pytest.mark.slow
def test_a_server_stops_quietly_while_python_exits():
    done = subprocess.run([sys.executable, "-c", AT_EXIT], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")


def test_two_servers_of_one_file_wake_each_other(serve):
    one, two = serve(), serve()
    one.submit("a")
    (job,) = two.poll()
    ack = {"invocation_id": "a", "state": "succeeded", "result_blob": b"r", "fence": job["fence"]}
    reply = woken(one, lambda: wait_for(one), lambda: two.post("/v1/daemon/ack", ack).raise_for_status())
    assert reply["result_blob"] == b"r"


def test_the_head_of_a_stream_ends_at_once(served):
    assert served.submit("a").status_code == 200
    path = "/v1/namespaces/default/producer/invocations/a/result/stream"
    answer = served.http.head(path)
    assert (answer.status_code, answer.content) == (200, b"")
