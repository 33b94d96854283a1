"""The connection between a plane and its database is reset, stalls, or silently drops what is sent."""

from __future__ import annotations

import contextlib
import os
import subprocess
import threading
import time
import uuid

import pytest
from support import postgres_server, proxied
from support.long_form import LONG
from support.postgres_load import Load

psycopg = pytest.importorskip("psycopg", reason="needs the extra lakeshore[postgres]")
from lakeshore.planes.postgres import PostgresDispatch, connection  # noqa: E402 - after the skip


@pytest.fixture(scope="module")
def server():
    with postgres_server.own(host="127.0.0.1") as made:
        yield made


@pytest.fixture
def line(server):
    made = proxied.Line((server.host, postgres_server.free_port(server.host)), (server.host, server.port))
    yield made
    made.close()


def dsn(server, line):
    name = server.fresh().split("/")[3].split("?")[0]
    return f"postgresql://postgres@{line.host}:{line.port}/{name}"


def test_a_line_that_is_reset_again_and_again_loses_nothing(server, line):
    with Load(dsn(server, line)) as load:
        load.wait_for_progress()
        for _ in range(200 if LONG else 4):
            line.tell("reset")
            time.sleep(0.3)  # paces the resets
        load.wait_for_progress()
        load.check()


@pytest.mark.parametrize("seconds", [0.5, 10.0] if LONG else [0.5])
def test_a_line_that_stalls_and_resumes_loses_nothing(server, line, seconds):
    with Load(dsn(server, line)) as load:
        for _ in range(3 if LONG else 1):
            load.wait_for_progress()
            line.stop()
            time.sleep(seconds)
            line.go_on()
        load.wait_for_progress()
        load.check()


@pytest.mark.parametrize("how", ["stop", "deaf"])
def test_a_line_that_forwards_nothing_is_given_up(server, line, monkeypatch, how):
    """Every packet is acknowledged, so only the timeout reveals the fault. A new connection is then tried."""
    with Load(dsn(server, line)) as load:
        load.wait_for_progress()
        with monkeypatch.context() as patch:
            patch.setattr(connection, "SILENCE", connection.SILENCE if LONG else 0.5)
            line.stop() if how == "stop" else line.tell("deaf")
            time.sleep(connection.SILENCE + 1)
        if how == "stop":
            line.go_on()
        else:
            line.tell("hear")
            line.tell("reset")
        load.wait_for_progress()
        load.check()


def test_the_locks_of_a_lost_client_are_released(server, line, monkeypatch):
    """The server is still waiting for the client of the abandoned connection, and has the row locked."""
    with PostgresDispatch(dsn(server, line)) as dp, contextlib.ExitStack() as stack:
        dp.submit("q", b"", id="j")
        held = dp.claim("q", "w")
        update, roll_back = connection.Connection.update, connection.Connection.roll_back
        silence = connection.SILENCE
        cut = []

        def update_and_cut(tx, name, params):
            changed = update(tx, name, params)
            if name == "ack" and not cut:
                # Otherwise the server would end the session by itself.
                tx.raw.execute("SET LOCAL idle_in_transaction_session_timeout = 0")
                stack.callback(os.close, os.dup(tx.raw.fileno()))  # so that the server sees no disconnect
                cut.append(tx)
                monkeypatch.setattr(connection, "SILENCE", 0.5)
                line.tell("deaf")
            return changed

        def restore_and_roll_back(tx):
            monkeypatch.setattr(connection, "SILENCE", silence)
            line.tell("hear")
            roll_back(tx)

        monkeypatch.setattr(connection.Connection, "update", update_and_cut)
        monkeypatch.setattr(connection.Connection, "roll_back", restore_and_roll_back)
        # This runs into the lock timeout unless the lost session is terminated.
        dp.ack("j", "w", fence=held.fence, result=b"r")
        assert cut[0].raw.closed
        assert dp.result("j", timeout=0) == b"r"


@contextlib.contextmanager
def apart():
    """A network of its own, joined to this one by a cable that can be pulled; needs the right to make one."""
    name = f"ls{uuid.uuid4().hex[:6]}"

    def ip(*words):
        subprocess.run(["ip", *words], check=True, stderr=subprocess.PIPE)

    try:
        ip("netns", "add", name)
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"needs the right to make a network: {error}")
    try:
        ip("link", "add", f"{name}a", "type", "veth", "peer", "name", f"{name}b", "netns", name)
        ip("addr", "add", "198.18.77.1/30", "dev", f"{name}a")
        ip("link", "set", f"{name}a", "up")
        ip("-n", name, "addr", "add", "198.18.77.2/30", "dev", f"{name}b")
        ip("-n", name, "link", "set", f"{name}b", "up")
        yield (
            name,
            "198.18.77.1",
            "198.18.77.2",
            lambda up: ip("-n", name, "link", "set", f"{name}b", "up" if up else "down"),
        )
    finally:
        ip("netns", "del", name)


@pytest.mark.long
def test_a_cable_that_is_pulled_is_noticed(server):
    """Nothing is acknowledged any more: noticed within 20 s; at work again within 30 s of its being back."""
    with apart() as (name, here, there, cable), contextlib.ExitStack() as stack:
        near = proxied.Line((here, postgres_server.free_port(here)), (server.host, server.port))
        stack.callback(near.close)
        far = proxied.Line((there, 5432), (near.host, near.port), "ip", "netns", "exec", name)
        stack.callback(far.close)
        load = stack.enter_context(Load(dsn(server, far)))
        load.wait_for_progress()
        cable(False)
        time.sleep(25)
        cable(True)
        began = time.monotonic()
        load.wait_for_progress()
        print(f"at work again {time.monotonic() - began:.1f} s after the cable was back")
        load.check()
        with PostgresDispatch(dsn(server, far)) as dp:
            dp.submit("q", b"", id="j")
            cable(False)
            began = time.monotonic()
            timer = threading.Timer(17.0, lambda: cable(True))
            timer.start()
            assert dp.get("j")["state"] == "queued"
            print(f"a call took {time.monotonic() - began:.1f} s, the cable being out for 17 s")
            assert time.monotonic() - began < 17 + 20
            timer.join()
