"""Many connections over one pair of pipes."""

import asyncio
import os
import random
import socket
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from lakeshore.planes.ssh.multiplex import WINDOW_BYTES, Multiplexer


@pytest.fixture
def link():
    """Both ends in threads. `pair()` returns a client's socket and the server's socket for it."""
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(dir="/tmp"))
        near, far = (stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(2))
        for listener, name in ((near, "near"), (far, "far")):
            listener.bind(f"{folder}/{name}")
            listener.listen()
        (up_read, up_write), (down_read, down_write) = os.pipe(), os.pipe()
        ends = [
            Multiplexer(open(down_read, "rb"), open(up_write, "wb")).accept(near),
            Multiplexer(open(up_read, "rb"), open(down_write, "wb")).forward(f"{folder}/far"),
        ]
        threads = [threading.Thread(target=asyncio.run, args=(end,), daemon=True) for end in ends]
        for thread in threads:
            thread.start()

        def dial():
            client = stack.enter_context(socket.socket(socket.AF_UNIX))
            client.settimeout(60)
            client.connect(f"{folder}/near")
            return client

        def pair():
            client, server = dial(), stack.enter_context(far.accept()[0])
            server.settimeout(60)
            return client, server

        def lose_server():
            if far.fileno() >= 0:
                far.close()
                assert dial().recv(1) == b""
            for thread in threads:
                thread.join(60)
                assert not thread.is_alive()

        yield SimpleNamespace(pair=pair, lose_server=lose_server)
        lose_server()


def read_all(sock):
    with sock.makefile("rb") as file:
        return file.read()


def send_all(sock, data):
    sock.sendall(data)
    sock.shutdown(socket.SHUT_WR)


@pytest.mark.slow
def test_concurrent_connections_carry_their_own_bytes_in_both_directions(link):
    seeded = random.Random(1)
    sizes = [0, 1, 70_000, 300_000, WINDOW_BYTES + 1]
    ways = [
        (a, b, seeded.randbytes(size))
        for size in sizes
        for ends in [link.pair()]
        for a, b in (ends, ends[::-1])
    ]
    with ThreadPoolExecutor(2 * len(ways)) as threads:
        sent = [threads.submit(send_all, source, data) for source, _, data in ways]
        received = [threads.submit(read_all, sink) for _, sink, _ in ways]
    assert [each.exception() for each in sent] == [None] * len(ways)
    assert [each.result() == data for each, (*_, data) in zip(received, ways, strict=True)] == [True] * len(
        ways
    )


def test_a_stalled_reader_neither_blocks_others_nor_fills_the_memory(link):
    (_, flooding), (client, server) = link.pair(), link.pair()
    flooding.settimeout(0.5)
    with pytest.raises(TimeoutError):
        flooding.sendall(bytes(3 * WINDOW_BYTES))
    send_all(server, b"still here")
    assert read_all(client) == b"still here"


def test_a_response_arrives_although_the_server_did_not_read_the_request(link):
    client, server = link.pair()
    server.sendall(b"too large")
    server.close()
    client.sendall(bytes(2 * WINDOW_BYTES))
    assert read_all(client) == b"too large"


def test_all_connections_end_when_the_server_is_gone(link):
    client, _ = link.pair()
    link.lose_server()
    assert read_all(client) == b""
