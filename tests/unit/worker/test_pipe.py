"""Messages between a worker and its child process arrive whole and in order."""

import contextlib
import socket
import threading

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from lakeshore import wire
from lakeshore.worker.children import pipe
from lakeshore.worker.children.spawned import Spawned

SIZES = st.lists(st.sampled_from([0, 1, 300, 70_000, 262_144, 1_048_575, 1_048_577, 3_000_000]), max_size=6)


def talk(sizes, cut):
    """Send messages of these sizes in pieces of `cut` bytes; return the sizes that arrive."""
    here, there = socket.socketpair()
    sent = [["m", index, b"x" * size] for index, size in enumerate(sizes)]

    def write():
        with there:
            if cut is None:
                for message in sent:
                    pipe.send(there, message)
                return
            data = b""
            for message in sent:
                body = wire.pack(message)
                data += len(body).to_bytes(8, "big") + body
            for start in range(0, len(data), cut):
                there.sendall(data[start : start + cut])

    writer = threading.Thread(target=write)
    writer.start()
    inbox, got = pipe.Inbox(here), []
    with here:
        while inbox.receive():
            got += inbox.take()
        writer.join()
    assert [message[:2] for message in got] == [["m", index] for index in range(len(sizes))]
    assert all(type(message[2]) is bytes for message in got)
    return [len(message[2]) for message in got]


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(SIZES, st.sampled_from([None, 4096, 65_537, 1_048_576]))
def test_every_message_arrives_whole(sizes, cut):
    assert talk(sizes, cut) == sizes


def test_a_message_may_arrive_byte_by_byte():
    assert talk([3, 0, 40], 1) == [3, 0, 40]


def test_the_rest_is_read_after_the_other_end_closed():
    here, there = socket.socketpair()
    copy = there.dup()  # as a process that the child forked holds it
    with here, copy:
        with there:
            pipe.send(there, ["last", b"x" * 100_000])
        inbox = pipe.Inbox(here)
        inbox.receive_rest()
        assert [message[0] for message in inbox.take()] == ["last"]


def test_a_child_ignores_the_default_timeout_of_sockets():
    socket.setdefaulttimeout(0.01)
    try:
        spawned = Spawned()
    finally:
        socket.setdefaulttimeout(None)
    with contextlib.closing(spawned):
        pipe.send(spawned.socket, ["start", []])
        inbox = pipe.Inbox(spawned.socket)
        assert inbox.receive()
        assert inbox.take() == [["may fork", False]]


def test_an_unused_child_is_ended():
    spawned = Spawned()
    spawned.close()
    assert spawned.process.returncode is not None


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(st.none() | st.booleans() | st.integers() | st.text() | st.binary() | st.tuples()))
def test_a_message_arrives_with_its_exact_values(message):
    here, there = socket.socketpair()
    with here, there:
        pipe.send(there, [*message, 2**70], message)
        inbox = pipe.Inbox(here)
        inbox.receive_rest()
    assert repr(inbox.take()) == repr([[*message, 2**70], message])
