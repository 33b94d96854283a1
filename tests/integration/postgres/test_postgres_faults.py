"""The server restarts and its sessions are killed under load: nothing acknowledged is lost.

``LONG_TESTS=1`` repeats each fault many times.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from integration.served import Process
from support import postgres_server
from support.long_form import LONG
from support.postgres_load import Load
from support.waiting import wait_until

from lakeshore import ClaimLost, DispatchError, PlaneUnavailable

psycopg = pytest.importorskip("psycopg", reason="needs the extra lakeshore[postgres]")
from lakeshore.planes.postgres import PostgresDispatch, connection  # noqa: E402 - after the skip

ROUNDS = 25 if LONG else 1


@pytest.fixture
def server():
    with postgres_server.own() as made:
        yield made


@pytest.mark.variants("immediate")
@pytest.mark.parametrize("how", ["immediate", "fast"])
def test_a_restart_under_load_loses_nothing(server, how):
    with Load(server.dsn()) as load:
        load.wait_for_progress()
        for _ in range(ROUNDS):
            server.stop(how)
            server.start()
            load.wait_for_progress()
        load.check(crashed=how == "immediate")


def test_sessions_killed_at_random_lose_nothing(server):
    with Load(server.dsn()) as load, psycopg.connect(server.dsn(), autocommit=True) as raw:
        load.wait_for_progress()
        for _ in range(40 * ROUNDS):
            pids = raw.execute(
                "SELECT pid FROM pg_stat_activity "
                "WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
            ).fetchall()
            if pids:
                raw.execute("SELECT pg_terminate_backend(%s)", random.choice(pids))
            time.sleep(0.03)  # paces the kills
        load.check()


@pytest.mark.long
def test_a_backend_that_is_killed_by_force_loses_nothing(server):
    """The server then drops all sessions, and recovers as it does after a crash."""
    with Load(server.dsn()) as load:
        load.wait_for_progress()
        for _ in range(ROUNDS):
            pids = server.pids()
            for pid in random.sample(pids, len(pids)):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
                    break
            wait_until(lambda pids=pids: has_recovered(server, pids))
            load.wait_for_progress()
        load.check(crashed=True)


def has_recovered(server, old_pids):
    try:
        return set(server.pids()).isdisjoint(old_pids)
    except psycopg.OperationalError:
        return False


@pytest.mark.long
def test_a_server_that_is_down_for_a_while_is_waited_for(server):
    """The outage outlasts the pool's own reconnection attempts, and interrupts all eight connections."""
    with Load(server.dsn(), producers=6, workers=8) as load:
        if not LONG:
            load.dp._database._get_pool().reconnect_timeout = 0.5
        load.wait_for_progress()
        server.stop("immediate")
        time.sleep(20 if LONG else 1.5)  # the outage
        server.start()
        load.wait_for_progress()
        load.check(crashed=True)


def test_a_server_that_is_away_is_told_with_its_place(server, monkeypatch):
    with PostgresDispatch(server.dsn()) as dp:
        dp.submit("q", b"", id="j")
        monkeypatch.setattr(connection, "RIDE_OUT", 0.5)
        server.stop("fast")
        with pytest.raises(PlaneUnavailable, match=f"'postgres' at {server.folder}"):
            dp.submit("q", b"", id="k")
        with pytest.raises(PlaneUnavailable, match="'other' at"):
            PostgresDispatch(server.dsn("other") + "&application_name=x")
        server.start()
        monkeypatch.undo()
        assert dp.get("j")["state"] == "queued"


def test_a_close_ends_a_call_that_waits_for_the_database(server, monkeypatch):
    monkeypatch.setattr(connection, "RIDE_OUT", 600.0)
    dp = PostgresDispatch(server.dsn())
    server.stop("immediate")
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(dp.submit, "q", b"", id="j")
        time.sleep(0.5)  # the call keeps retrying
        assert not call.done()
        dp.close()
        with pytest.raises(DispatchError, match="closed"):
            call.result(60)


RETRIES_FOR_LONG = """
import runpy
from lakeshore.planes.postgres import connection
connection.RIDE_OUT = 600.0
runpy.run_module("lakeshore.cli", run_name="__main__")
"""


def test_a_control_plane_ends_in_time_without_its_database(server, tmp_path):
    with Process(tmp_path, "--no-auth", "--store", server.dsn(), code=RETRIES_FOR_LONG) as control:
        server.stop("immediate")
        time.sleep(1.5)  # lets its periodic work start waiting for the store
        assert control.stop() == 0


def test_a_lock_of_another_session_is_waited_for():
    dsn = postgres_server.shared_dsn()
    with PostgresDispatch(dsn, ns=uuid.uuid4().hex) as dp, psycopg.connect(dsn) as raw:
        dp.submit("q", b"", id="locked")
        dp.submit("q", b"", id="free")
        raw.execute("SELECT 1 FROM lakeshore.invocation WHERE id = 'locked' FOR UPDATE")
        assert dp.claim("q", "w").id == "free"
        assert dp.claim("q", "w") is None
        raw.rollback()
        assert dp.claim("q", "w").id == "locked"
        with pytest.raises(ClaimLost):
            dp.ack("locked", "other")
