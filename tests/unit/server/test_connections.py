"""Idle and slow connections do not lock other clients out."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import time
import urllib.request

import httpx
import msgpack
import pytest
from support.waiting import wait_until

from lakeshore.server.run import server_of

REFUSED = b"POST /v1/daemon/poll HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\n"
REQUEST = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"


def answer(connection: socket.socket) -> bytes:
    """Read one complete response."""
    reply = b""
    while b"\r\n\r\n" not in reply and (part := connection.recv(4096)):
        reply += part
    length = int(reply.lower().partition(b"content-length: ")[2].split(b"\r\n")[0])
    while len(reply.partition(b"\r\n\r\n")[2]) < length and (part := connection.recv(4096)):
        reply += part
    return reply


def test_idle_connections_make_room_for_others(serve):
    served = serve(connections=10)
    with contextlib.ExitStack() as stack:
        opened = []
        for _ in range(40):
            connection = stack.enter_context(served.connect())
            connection.sendall(REQUEST)
            assert b" 200 " in answer(connection)
            opened.append(connection)
        for n in range(3):
            assert served.get("/healthz", x=str(n)).status_code == 200
        assert opened[0].recv(100) == b""


def test_an_idle_connection_is_kept_for_the_time_of_the_option(serve):
    default = server_of(serve().app).config.timeout_keep_alive
    assert default > 4000, "longer than the idle timeouts of AWS and Envoy load balancers"
    with serve(idle_seconds=1).connect() as connection:
        began = time.monotonic()
        connection.sendall(REQUEST)
        assert b" 200 " in answer(connection)
        assert connection.recv(100) == b""
        assert time.monotonic() - began > 0.9


def test_a_short_answer_arrives_in_one_packet(serve):
    with serve().connect() as connection:
        for _ in range(20):
            connection.sendall(REQUEST)
            assert connection.recv(4096).endswith(b'{"ok": true}')


def test_a_busy_connection_is_not_evicted(serve):
    served = serve(connections=3)
    poll = msgpack.packb({"worker_id": "w", "queue": "gpu", "timeout_s": 600})
    with served.connect() as waiting, contextlib.ExitStack() as stack:
        waiting.sendall(served.raw("POST", "/v1/daemon/poll", poll))
        wait_until(lambda: served.app.context.waiters.count)
        for _ in range(10):
            connection = stack.enter_context(served.connect())
            connection.sendall(REQUEST)
            assert b" 200 " in answer(connection)
        served.plane.submit("gpu", b"e", id="a")
        assert b" 200 " in answer(waiting)


def test_a_connection_with_a_rejected_body_can_be_evicted(serve):
    served = serve(auth=True, connections=10)
    with contextlib.ExitStack() as stack:
        opened = []
        for _ in range(20):
            connection = stack.enter_context(served.connect())
            connection.sendall(REFUSED)
            assert b" 401 " in answer(connection)
            opened.append(connection)
        for n in range(3):
            assert served.get("/healthz", x=str(n)).status_code == 200
        assert opened[0].recv(100) == b""


def test_a_stalled_connection_can_be_evicted(serve):
    served = serve(auth=True, connections=10, stall_seconds=600)

    def is_served() -> bool:
        with contextlib.suppress(httpx.TransportError):  # until the server notices that the others are stuck
            return served.get("/healthz", connection="close").status_code == 200
        return False

    with contextlib.ExitStack() as stack:
        for _ in range(10):
            connection = stack.enter_context(socket.socket())
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            connection.settimeout(60)
            connection.connect(("127.0.0.1", int(served.url.rpartition(":")[2])))
            connection.sendall(b"GET /page/page.js HTTP/1.1\r\nHost: localhost\r\n\r\n" * 200)
        for _ in range(4):
            wait_until(is_served)


@pytest.mark.timing
def test_the_rest_of_a_rejected_body_has_a_timeout(serve, monkeypatch):
    monkeypatch.setattr("lakeshore.server.run._REST_SECONDS", 1.5)
    served = serve(auth=True)
    with served.connect() as silent, served.connect() as late:
        for connection in (late, silent):
            connection.sendall(REFUSED)
            assert b" 401 " in answer(connection)
        late.sendall(b"x" * 10)
        assert silent.recv(100) == b""
        late.sendall(REQUEST)
        assert b" 200 " in answer(late)


@pytest.mark.parametrize("trailer", [b"a:\r\n", b"a: " + b"y" * 65536], ids=["many", "long"])
def test_endless_trailers_close_the_connection(serve, trailer):
    served = serve(auth=True)
    with served.connect() as connection:
        head = b"POST /v1/daemon/poll HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n"
        connection.sendall(head)
        assert b" 401 " in answer(connection)
        sent = 0
        with pytest.raises(OSError, match=r"reset|pipe"):
            while sent < 50_000_000:
                connection.sendall(trailer * (65536 // len(trailer)) if len(trailer) < 100 else trailer)
                sent += 65536
    assert served.get("/healthz").status_code == 200


def test_trailers_are_not_treated_as_headers(served):
    body = b"5\r\n\x81\xa1a\xa1b\r\n0\r\nX-Trailing: 1\r\n\r\n"
    head = b"POST /v1/namespaces/default/producer/await HTTP/1.1\r\nHost: localhost\r\n"
    with served.connect() as connection:
        for _ in range(2):
            connection.sendall(head + b"Transfer-Encoding: chunked\r\n\r\n" + body)
            assert b" 400 " in answer(connection)  # no invocation_id: it was read
        connection.sendall(REQUEST)
        assert b" 200 " in answer(connection)


def test_headers_that_come_at_once_are_counted_too(serve):
    served = serve(header_bytes=4096)
    with served.connect() as connection:
        connection.sendall(REQUEST[:-2] + b"a:\r\n" * 1000 + b"\r\n")
        assert b"limit of 4096 bytes" in answer(connection)
    with served.connect() as connection:  # the framing of one-byte chunks does not count as headers
        connection.sendall(b"POST /healthz HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n")
        for _ in range(20):
            connection.sendall(b"1\r\nx\r\n" * 1000)
        connection.sendall(b"0\r\n\r\n" + REQUEST)
        assert b" 405 " in answer(connection)


LIMITED = """
import resource, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
from lakeshore.cli import main
sys.argv = ["lakeshore", "serve", "--port", "0", "--no-auth", "--log", "off"]
main()
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="has no such limit")
def test_more_connections_than_files_lock_nobody_out(tmp_path):
    env = {**os.environ, "LAKESHORE_HOME": str(tmp_path)}
    stderr = (tmp_path / "stderr").open("w+")
    server = subprocess.Popen([sys.executable, "-c", LIMITED], env=env, stdout=subprocess.PIPE, stderr=stderr)
    with stderr, server, contextlib.ExitStack() as stack:
        assert server.stdout is not None
        stack.callback(server.terminate)
        url = next(line for line in server.stdout if b"export" in line).split(b"=")[1].decode().strip()
        for _ in range(400):
            connection = stack.enter_context(
                socket.create_connection(("127.0.0.1", int(url.rpartition(":")[2])))
            )
            connection.sendall(REQUEST)
        with urllib.request.urlopen(f"{url}/healthz", timeout=60) as answer:
            assert answer.status == 200
        stderr.seek(0)
        assert stderr.read() == ""
