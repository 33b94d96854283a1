"""Owners in a store: the fair order beside a model of it, and the schema that a SQLite file gets for them."""

import contextlib
import random
import time
import uuid

import pytest
from support import postgres_server

from lakeshore import Dispatch, HttpDispatch, Submission, SyncQueue, thunk
from lakeshore.conformance import check, owners, rules
from lakeshore.errors import UnknownInvocation
from lakeshore.planes.owners import WAITS, reason_to_wait
from lakeshore.planes.schedules import Schedule
from lakeshore.server import Options, create_app
from lakeshore.server.namespaces import PruningStore
from lakeshore.server.run import background
from lakeshore.server.tokens import Tokens


@pytest.fixture(params=["sqlite", "postgres"])
def store(request):
    if request.param == "sqlite":
        opened = Dispatch()
    else:
        dsn = postgres_server.shared_dsn()
        from lakeshore.planes.postgres import PostgresDispatch

        opened = PostgresDispatch(dsn, ns=uuid.uuid4().hex)
    with opened:
        yield opened


def submit(store, id, owner, **options):
    job = Submission(envelope=b"e", id=id, owner=owner, **options)
    store.submit_many("q", [job])
    return job


@pytest.mark.parametrize("seed", range(2))
def test_fair_claims_agree_with_a_model(store, seed):
    rng = random.Random(seed)
    queued, running, served = [], [], {}

    def rank(job):
        return -job.priority, sum(job.owner == other.owner for other in running), served.get(job.owner, -1)

    for step in range(300):
        action = rng.choices(["submit", "claim", "ack", "cancel"], [9, 7, 6, 1])[0]
        if action == "submit":
            owner = rng.choice(["a", "a", "a", "B", "é", None])
            queued.append(submit(store, f"j{step}", owner, priority=rng.choice([0, 0, 0, 1])))
        elif action == "claim" and queued:
            expected = min(queued, key=rank)
            claimed = store.claim("q", "w", kind="fair", lease=600)
            assert (claimed.id, claimed.owner) == (expected.id, expected.owner)
            queued.remove(expected)
            running.append(expected)
            served[expected.owner] = step
        elif action == "ack" and running:
            store.ack(running.pop(rng.randrange(len(running))).id, "w")
        elif action == "cancel" and queued:
            store.cancel(queued.pop(rng.randrange(len(queued))).id)


def test_the_rules_hold_over_http_with_personal_tokens():
    names = [name for name, rule in rules().items() if rule.__module__ == owners.__name__]
    with Dispatch() as store, background(create_app(store, Options())) as url:

        def client(user=None):
            token, _ = Tokens(store).create(ns="default", role="producer" if user else "admin", user=user)
            return HttpDispatch(url, token=token)

        assert check(client, only=names, as_user=client) == [(name, True, "") for name in names]
        (without_tokens,) = check(client, only=names[:1])
        assert without_tokens.detail.startswith("skipped")


def test_a_requeue_forgets_who_cancelled(store):
    submit(store, "j", "a")
    assert store.cancel_as("j", "b")
    assert store.get("j")["cancelled_by"] == "b"
    assert store.requeue("j") and store.cancel("j")
    assert "cancelled_by" not in store.get("j")


def test_pruning_for_an_owner_leaves_the_rest(store):
    for id, owner in (("a", "a"), ("b", "b"), ("x", None)):
        submit(store, id, owner)
        store.cancel(id)
    store.journal_append("a topic", None, b"news", final=True)
    time.sleep(0.05)
    pruning = PruningStore(store, store._ns, "a")
    assert (pruning.prunable(0).n_jobs, pruning.prune(older_than=0)) == (1, 1)
    assert store.owners_of("abx") == {"b": "b", "x": None}
    assert list(store.journal_read("a topic")) == [(0, b"news")]


def test_jobs_without_an_owner_are_beside_those_with_one(tmp_path):
    path = tmp_path / "store.sqlite"
    with Dispatch(path) as store, Dispatch(path) as other:
        for id in ("x1", "x2", "x3"):
            submit(store, id, None)
        other.claim("q", "w")
        with pytest.raises(UnknownInvocation):
            submit(store, "rejected", "a", after=("missing",))
        assert store.invocations("q", owner="a") == []
        assert (other.owners_of(["x1"]), other.jobs_ahead("x3")) == ({"x1": None}, 1)
        assert other.owner_counts() == [("q", None, 2, 1)]
        assert store.cancel_as("x3", "admin")
        submit(store, "a1", "a", priority=1)
        assert other.get("a1")["owner"] == other.claim("q", "w").owner == "a"
    with Dispatch(path) as store:
        assert store.owners_of(["x1", "a1"]) == {"x1": None, "a1": "a"}


def test_the_jobs_of_a_schedule_have_its_owner(monkeypatch):
    with contextlib.closing(Dispatch()) as store:
        due_at = store.set_schedule(Schedule(name="n", queue="q", cron="@daily", envelope=b"e", owner="a"))
        monkeypatch.setattr(store, "_now", lambda: due_at + 1)
        store.submit_due()
        assert store.claim("q", "w").owner == store.schedules()[0].owner == "a"


def test_a_worker_stays_listed_during_a_job_of_several_days(monkeypatch):
    with Dispatch() as store:
        submit(store, "j", None)
        store.claim("q", "busy", lease=600)
        store.claim("q", "gone")
        monkeypatch.setattr(store, "_now", lambda: time.time() + 3 * 86400)
        store.claim("q", "new")
        assert [worker["worker_id"] for worker in store.workers()] == ["new", "busy"]


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
def test_a_fair_claim_does_not_wait_for_an_expired_job_that_is_being_completed(store):
    import psycopg

    for id in ("late", "next"):
        submit(store, id, "a")
    store.claim("q", "w", kind="fair", lease=0.01)
    time.sleep(0.05)
    with psycopg.connect(postgres_server.shared_dsn()) as completion:
        locking = "SELECT 1 FROM lakeshore.invocation WHERE ns = %s AND id = 'late' FOR UPDATE"
        completion.execute(locking, [store._ns])
        assert store.claim("q", "other", kind="fair", lease=600).id == "next"
    assert store.claim("q", "other", kind="fair").id == "late"


def test_turns_read_few_rows_if_the_statistics_are_from_an_empty_queue():
    dsn = postgres_server.shared().fresh()
    import psycopg

    from lakeshore.planes.postgres import PostgresDispatch

    def count_reads(tx):
        fetched = "SELECT idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'invocation'"
        (before,) = tx.raw.execute(fetched).fetchone()
        tx.rows("owners_in_turn", {"ns": "default", "queue": "q", "mono": 0.0, "n": 1})
        tx.rows("owners_of", {"ns": "default", "ids": '["j1"]'})
        return tx.raw.execute(fetched).fetchone()[0] - before

    with PostgresDispatch(dsn) as store, psycopg.connect(dsn, autocommit=True) as admin:
        admin.execute("ALTER TABLE lakeshore.invocation SET (autovacuum_enabled = false)")
        admin.execute("VACUUM ANALYZE lakeshore.invocation")
        jobs = [Submission(envelope=b"e", id=f"j{n}", owner=str(n % 5) * 60) for n in range(8000)]
        store.submit_many("q", jobs)
        assert store._write(count_reads) < 100


def test_owners_take_turns_under_a_limit_on_the_name_of_their_jobs(store):
    envelope = store.envelope(SyncQueue("other", dispatch=store).submit(thunk(pow, 2, 3)))
    SyncQueue("q", dispatch=store).limit(running=1, name="pow")
    order = ["a0", "b0", "a1", "b1", "a2", "a3"]
    store.submit_many("q", [Submission(envelope=envelope, id=id, owner=id[0]) for id in sorted(order)])
    for id in order:
        assert store.claim("q", "w", kind="fair", lease=600).id == id
        assert store.claim("q", "idle", kind="fair") is None
        store.ack(id, "w")


def test_a_job_that_must_wait_uses_no_attempt(store):
    submit(store, "j", "a")
    store.claim("q", "w", kind="fair")
    store.nack("j", "w", error={"type": WAITS, "message": "a file is in use"}, delay=0.01)
    assert reason_to_wait(store.get("j")["error"]) == "a file is in use"
    assert store.claim("q", "w", kind="fair", wait=60).attempt == 1
    assert store.get("j")["error"] is None


def test_an_inner_block_of_pruning_leaves_the_owner_of_the_outer_one():
    with Dispatch() as store, store.pruning_only("a") as limited:
        for owner in "ab":
            submit(store, owner, owner)
            store.cancel(owner)
        with store.pruning_only("b"):
            pass
        limited.prune(older_than=0)
        assert store.owners_of("ab") == {"b": "b"}
