"""Two control planes on one PostgreSQL store: a commit through one wakes requests at the other."""

from __future__ import annotations

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import msgpack
import pytest
from support import postgres_server
from support.waiting import wait_until

from lakeshore import HttpDispatch, SyncQueue, run_worker, thunk
from lakeshore.conformance import check
from lakeshore.planes.sqlite.transfer import SqliteEndpoint
from lakeshore.planes.store import transfer
from lakeshore.planes.store.engine import RESERVED
from lakeshore.server import Options, context, create_app, waiters
from lakeshore.server.namespaces import LeaseGrace, RequestMetadata
from lakeshore.server.run import background
from lakeshore.server.tokens import EVERYWHERE, Tokens

postgres = pytest.importorskip("lakeshore.planes.postgres", reason="no psycopg: the extra postgres brings it")
PostgresEndpoint = pytest.importorskip("lakeshore.planes.postgres.transfer").PostgresEndpoint


@pytest.fixture
def apps():
    return []


@pytest.fixture
def two(apps, monkeypatch):
    """The clients of two servers on one database. Only notifications wake their requests."""
    monkeypatch.setattr(waiters, "_CHECK_SECONDS", 600.0)
    dsn = postgres_server.shared().fresh()
    with contextlib.ExitStack() as opened:
        clients = []
        for n in range(2):
            plane = postgres.PostgresDispatch(dsn)
            opened.callback(plane.close)
            if n == 0:
                token = Tokens(plane).create(ns=EVERYWHERE, role="admin")[0]
            apps.append(create_app(plane, Options(auth=True, hold=600, keepalive=600)))
            clients.append(HttpDispatch(opened.enter_context(background(apps[-1])), token=token))
            opened.callback(clients[-1].close)
        yield clients


def test_one_wakes_the_other(two, apps, monkeypatch):
    here, there = two
    timeouts, wait = [], waiters.Waiter.wait

    async def record_timeouts(waiter, seconds):
        is_woken = await wait(waiter, 60)
        timeouts.append(not is_woken)
        return is_woken

    def woken(request, change):
        wait_until(lambda: not apps[1].context.waiters.count)
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(request)
            wait_until(lambda: apps[1].context.waiters._subscriptions)
            change()
            return waiting.result()

    monkeypatch.setattr(waiters.Waiter, "wait", record_timeouts)
    claimed = woken(lambda: there.claim("gpu", "w", wait=120), lambda: here.submit("gpu", b"e", id="a"))
    assert claimed.id == "a"
    assert woken(lambda: there.result("a"), lambda: here.ack("a", "w", result=b"r", fence=1)) == b"r"
    frames = woken(
        lambda: list(there.journal_read("t", timeout=120)),
        lambda: here.journal_append("t", None, b"x", final=True),
    )
    assert frames == [(0, b"x")]
    assert not any(timeouts)


def test_a_legacy_claim_survives_a_restart_and_a_cleanup():
    dsn = postgres_server.shared().fresh()
    job = {"queue": "gpu", "args_blob": b"e", "function": "f", "code_context": {"v": 1}}
    with contextlib.ExitStack() as opened:
        planes = [opened.enter_context(contextlib.closing(postgres.PostgresDispatch(dsn))) for _ in range(2)]
        mine, others = (Tokens(planes[0]).create(ns="default", role="worker")[0] for _ in range(2))
        producer = Tokens(planes[0]).create(ns="default", role="producer")[0]
        submit = "/v1/namespaces/default/producer/submit"
        with _served(planes[0]) as ask:
            for n in range(3):
                assert ask(submit, producer, {**job, "invocation_id": f"j{n}"})[0] == 200
            poll = {"queue": "gpu", "worker_id": "w", "capacity": 2}
            assert len(ask("/v1/daemon/poll", mine, poll)[1]["commands"]) == 2
        RequestMetadata(planes[0]).forget(older_than=0)
        for n, plane in enumerate(planes):  # first a restarted server, then a different one
            ended = {"invocation_id": f"j{n}", "state": "succeeded", "result_blob": b"r%d" % n}
            with _served(plane) as ask:
                assert ask("/v1/daemon/ack", others, ended)[0] == 409
                assert ask("/v1/daemon/ack", mine, ended)[0] == 200
                assert plane.result(f"j{n}") == b"r%d" % n
        with _served(planes[1]) as ask:
            (command,) = ask("/v1/daemon/poll", mine, poll)[1]["commands"]
            assert (command["body"]["function"], command["body"]["code_context"]) == ("f", {"v": 1})
        assert planes[1].prune(older_than=0) == 2
        RequestMetadata(planes[1]).forget(older_than=0)
        silent = {"ns": RESERVED, "cut": time.time() + 60, "asked": time.time()}
        left = planes[1]._read(lambda tx: tx.rows("silent_topics", silent))
        assert len(left) == 2  # the running job's submit metadata, and its claim's token


@contextlib.contextmanager
def _served(plane):
    """Serve a store, and yield a function that posts to it as a legacy client does."""
    with (
        background(create_app(plane, Options(auth=True))) as url,
        httpx.Client(base_url=url, trust_env=False, timeout=60) as http,
    ):

        def ask(path: str, token: str, body: object) -> tuple[int, dict]:
            headers = {"authorization": f"Bearer {token}", "accept": "application/x-msgpack"}
            answer = http.post(path, content=msgpack.packb(body), headers=headers)
            return answer.status_code, msgpack.unpackb(answer.content)

        yield ask


def test_many_journals_and_rows_can_be_watched(two):
    here, there = two
    names = [*(f"j{n}" for n in range(60)), "é \"'[$", "none"]
    for name in names[:-2]:
        here.submit("gpu", b"e", id=name)
    here.journal_append(names[-2], None, b"x")
    marks = there.look({}, dict.fromkeys(names[:-2]), hold=0).rows
    assert [row["id"] for _, row in marks.values()] == names[:-2]
    claimed = there.claim("gpu", "w")
    assert claimed is not None
    here.journal_extend(claimed.id, [b"0", b"1"], worker_id="w", fence=claimed.fence)
    told = there.look(
        dict.fromkeys(names, (-1, False)), {id: mark for id, (mark, _) in marks.items()}, hold=0
    )
    assert told.journals == {
        claimed.id: ([(0, b"0"), (1, b"1")], False),
        names[-2]: ([(0, b"x")], False),
    }
    assert {id: row["state"] for id, (_, row) in told.rows.items()} == {claimed.id: "running"}
    timer = threading.Timer(0.2, lambda: here.ack(claimed.id, "w", fence=claimed.fence))
    timer.start()
    told = there.look({claimed.id: (1, False)}, {claimed.id: told.rows[claimed.id][0]}, hold=60)
    assert told.journals == {claimed.id: ([], True)}
    timer.join()


def test_a_server_reports_that_its_database_was_moved(tmp_path, monkeypatch):
    monkeypatch.setattr(context, "_MOVED_SECONDS", 0.1)
    dsn = postgres_server.shared().fresh()
    with contextlib.closing(postgres.PostgresDispatch(dsn)) as plane:
        plane.submit("gpu", b"e", id="a")
        app = create_app(plane, Options(auth=False))
        with background(app) as url:
            assert httpx.get(f"{url}/v1/namespaces/default/queues", trust_env=False, timeout=60).is_success
            with (
                contextlib.closing(PostgresEndpoint(dsn)) as here,
                contextlib.closing(SqliteEndpoint(tmp_path / "b.sqlite", is_target=True)) as there,
            ):
                transfer.transfer(here, there)
            wait_until(lambda: app.context.moved)
            answer = httpx.get(f"{url}/v1/namespaces/default/queues", trust_env=False, timeout=60)
            assert (answer.status_code, answer.json()["error"]["code"]) == (503, "plane_moved")
            assert str(tmp_path / "b.sqlite") in answer.json()["error"]["message"]


def test_expired_leases_get_a_grace_period_after_a_server_starts(monkeypatch):
    monkeypatch.setattr(context, "REJOIN_SECONDS", 600.0)
    with contextlib.closing(postgres.PostgresDispatch(postgres_server.shared().fresh())) as store:
        store.submit("gpu", b"e", id="a")
        store.claim("gpu", "holder", lease=0.05)
        time.sleep(0.1)
        with background(create_app(store, Options(auth=False))) as url:
            with contextlib.closing(HttpDispatch(url)) as plane:
                assert plane.claim("gpu", "robber") is None
                plane.ack("a", "holder", fence=1)


def test_repeated_restarts_grant_one_grace_period():
    with contextlib.closing(postgres.PostgresDispatch(postgres_server.shared().fresh())) as store:

        def left() -> dict[str, float]:
            return {row["id"]: row["lease_expires_at"] - time.time() for row in store.invocations()}

        store.submit("gpu", b"e", id="dead")
        store.claim("gpu", "holder", lease=0.05)
        time.sleep(0.1)
        sparing = LeaseGrace(store)
        sparing.begin(3000.0)
        assert store.claim("gpu", "robber") is None
        assert left() == pytest.approx({"dead": 3000.0}, abs=60)
        assert sparing.served(2500.0)
        store.submit("gpu", b"e", id="alive")
        store.claim("gpu", "holder", lease=0.05)
        time.sleep(0.1)
        LeaseGrace(store).begin(3000.0)
        assert left() == pytest.approx({"dead": 500.0, "alive": 3000.0}, abs=60)
        assert sparing.served(3000.0)
        assert not sparing.served(1.0)
        sparing.begin(6000.0)
        assert max(left().values()) < 3100
        store.heartbeat("alive", "holder", lease=0.05)
        sparing.begin(6000.0)
        assert left()["alive"] == pytest.approx(6000.0, abs=60)


def test_a_few_rules_hold(two):
    here, _ = two
    outcomes = check(
        lambda: _Open(here),
        only=["attempts_never_mix", "a_key_is_submitted_once", "frames_come_back_in_order"],
    )
    assert all(outcome.ok for outcome in outcomes), outcomes


class _Open:
    """A client that a rule does not close."""

    def __init__(self, plane: HttpDispatch) -> None:
        self._plane = plane

    def __getattr__(self, name: str):
        return getattr(self._plane, name)

    def close(self) -> None:
        pass


def test_an_interrupted_job_keeps_its_frames_until_it_is_pruned(two):
    here, there = two

    def count(parts):
        note = "-".join(parts)
        while True:
            yield len(note)
            time.sleep(0.05)

    q = SyncQueue("gpu", dispatch=here)
    job = q.submit(thunk(count, ["local", "value"]))
    with ThreadPoolExecutor(1) as pool:
        pool.submit(run_worker, SyncQueue("gpu", dispatch=there), once=True, allow_pickled=True)
        next(q.stream(job))
        assert q.interrupt(job)
    assert q.status(job)["state"] == "cancelled"
    assert b"local-value" in here.post_mortem(job)[0]
    assert here.prune(older_than=0) == 1
    here.submit("gpu", b"e", id=job)
    assert here.post_mortem(job) is None
