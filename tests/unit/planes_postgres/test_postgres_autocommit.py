"""Verbs that are one statement on PostgreSQL: what they leave to a transaction, and a lost answer."""

from __future__ import annotations

import dataclasses
import itertools
import threading
import uuid

import psycopg
import pytest
from support.waiting import wait_until

from lakeshore import ClaimLost, Submission
from lakeshore.planes.contract import ClaimSpec, Ending
from lakeshore.planes.postgres import PostgresDispatch
from lakeshore.planes.postgres.connection import Connection
from lakeshore.planes.store import inventories

LARGEST = 1.7976931348623157e308


@pytest.fixture
def dp(dsn, monkeypatch):
    monkeypatch.setattr(inventories, "PRESENCE_SECONDS", 600.0)  # writing the presence takes a transaction
    with PostgresDispatch(dsn, ns=uuid.uuid4().hex) as plane:
        yield plane


@pytest.fixture
def ran(monkeypatch):
    """The names of the statements that were run; those put into `lose` lose their answer once."""
    names, lose, rows = [], set(), Connection.rows

    def noted(self, name, params):
        names.append(name)
        answer = rows(self, name, params)
        if name in lose:
            lose.discard(name)
            self.raw.close()
            raise psycopg.OperationalError("the line broke after the commit")
        return answer

    monkeypatch.setattr(Connection, "rows", noted)
    return names, lose


def submit(dp, *ids):
    dp.submit_many("q", [Submission(envelope=id.encode(), id=id) for id in ids])


def ack(dp, held, **more):
    return dp.ack(held.id, "w", fence=held.fence, result=b"r", next=ClaimSpec("q"), **more)


def test_a_drain_is_one_statement_a_job(dp, ran):
    names, _ = ran
    submit(dp, *(f"j{n}" for n in range(5)))
    held = dp.claim("q", "w")
    del names[:]
    done = []
    while held is not None:
        done.append((held.id, held.envelope, held.attempt, held.fence, held.queue))
        held = ack(dp, held)
    assert done == [(f"j{n}", b"j%d" % n, 1, 1, "q") for n in range(5)]
    assert names == ["ack_and_claim_ready"] * 5
    assert dp.queues() == {"q": {"succeeded": 5}}


def test_the_acks_of_many_jobs_and_the_next_claims_are_one_statement(dp, ran):
    names, lose = ran
    submit(dp, *(f"j{n}" for n in range(9)))

    def end(claims, n):
        del names[:]
        acks = [(claimed, Ending("ack", result=claimed.envelope)) for claimed in claims]
        return dp.end_many("w", acks, next=ClaimSpec("q"), n=n)

    held = dp.claim_many("q", "w", 4)
    dp.release("j3", "w", fence=held.pop().fence)  # it had not begun, and is claimed again with others
    dp.cancel("j1")
    claims, refused = end(held, 3)
    assert names[0] == "ack_and_claim_ready"
    assert (list(refused), [claimed.id for claimed in claims]) == (["j1"], ["j3", "j4", "j5"])
    claims, refused = end(claims, 2)  # of different fences
    assert (refused, [claimed.id for claimed in claims]) == ({}, ["j6", "j7"])
    assert names == ["ack_and_claim_ready"]
    lose.add("ack_and_claim_ready")
    claims, refused = end(claims, 9)
    assert (refused, [claimed.id for claimed in claims], lose) == ({}, ["j8"], set())
    assert end(claims, 9) == ([], {})
    assert names == ["ack_and_claim_ready"]
    ended = (0, *range(2, 9))
    assert [dp.result(f"j{n}", timeout=0) for n in ended] == [b"j%d" % n for n in ended]
    assert dp.queues() == {"q": {"succeeded": 8, "cancelled": 1}}


def test_each_ack_of_a_batch_needs_the_fence_of_its_own_job(dp):
    submit(dp, "a", "b")
    outdated, _ = dp.claim_many("q", "w", 2)
    dp.release("a", "w", fence=outdated.fence)
    current = dp.claim("q", "w")
    acks = [(outdated, Ending("ack", result=b"old")), (dataclasses.replace(current, id="b"), Ending("ack"))]
    assert set(dp.end_many("w", acks, next=ClaimSpec("q"), n=2).refused) == {"a", "b"}
    acks = [(outdated, Ending("ack", result=b"old")), (current, Ending("ack", result=b"new"))]
    dp.end_many("w", acks, next=ClaimSpec("q"), n=2)
    assert dp.result("a", timeout=0) == b"new"
    assert dp.get("b")["state"] == "running"


@pytest.mark.parametrize("n", [1, 2])
def test_a_job_that_comes_while_those_end_that_it_waits_for_starts_at_once(dsn, dp, monkeypatch, n):
    submit(dp, "a", "b")
    with PostgresDispatch(dsn, ns=dp._ns) as other:
        acks = [(claimed, Ending("ack")) for claimed in other.claim_many("q", "w", n)]
        ending = threading.Thread(
            target=other.end_many, args=("w", acks), kwargs={"next": ClaimSpec("q"), "n": n}
        )
        insert = dp._insert_jobs

        def overtaken(tx, *args):
            ids = insert(tx, *args)
            ending.start()
            wait_until(lambda: tx.raw.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchall())
            return ids

        monkeypatch.setattr(dp, "_insert_jobs", overtaken)
        dp.submit("q", b"", id="waits", after=["a"], priority=1.0)
        ending.join()
    assert dp.claim("q", "w").id == "waits"


def test_an_ack_whose_answer_was_lost_returns_the_claim_it_made(dp, ran):
    _, lose = ran
    submit(dp, "a", "b", "c")
    held = dp.claim("q", "w")
    lose.add("ack_and_claim_ready")
    following = ack(dp, held)
    assert (following.id, following.envelope, following.fence) == ("b", b"b", 1)
    assert not lose
    assert dp.queues() == {"q": {"succeeded": 1, "running": 1, "queued": 1}}
    assert dp.result("a", timeout=0) == b"r"


def test_a_submit_whose_answer_was_lost_is_made_once(dp, ran):
    _, lose = ran
    lose.add("submit")
    assert dp.submit("q", b"e", id="once", key="k") == "once"
    assert not lose
    assert dp.count("q") == 1
    assert dp.submit("q", b"e", id="again", key="k") == "once"


def test_a_miss_ends_and_claims_nothing(dp):
    submit(dp, "a", "b")
    held = dp.claim("q", "w")
    dp.cancel("a")
    with pytest.raises(ClaimLost, match="'a'.*cancelled"):
        ack(dp, held)
    assert dp.queues() == {"q": {"cancelled": 1, "queued": 1}}


def test_a_large_envelope_comes_with_the_ack(dp):
    dp.submit("q", b"s", id="small")
    dp.submit("q", b"L" * 5000, id="large")
    assert ack(dp, dp.claim("q", "w")).envelope == b"L" * 5000


def test_what_is_more_than_a_ready_row_goes_by_the_transaction(dp):
    dp.submit("q", b"", id="first")
    dp.submit("q", b"", id="again")
    held = dp.claim("q", "w")
    tried = dp.claim("q", "w")
    dp.journal_append("again", None, b"old", worker_id="w", fence=tried.fence)
    dp.nack("again", "w", error="no", fence=tried.fence)
    following = ack(dp, held)
    assert (following.id, following.attempt, following.fence) == ("again", 2, 2)
    seq, _ = next(dp.journal_read("again", since=0, timeout=60))
    assert seq == 1  # the attempt's BEGIN stands after the old frame
    dp.submit("q", b"", id="lapsed", priority=5.0)
    lapsed = dp.claim("q", "gone", lease=0)
    dp.submit("q", b"", id="ready")
    assert ack(dp, following).id == lapsed.id
    assert dp.get("lapsed")["losses"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("temperature", [5e-324, 1e-300, 1e-12, 1.0, 1e290, 1e304, LARGEST])
def test_no_draw_overflows(dp, temperature):
    extremes = (-LARGEST, -4e307, -1e300, -1.0, -5e-324, 0.0, 5e-324, 1.0, 1e300, 4e307, LARGEST)
    for n, pair in enumerate(itertools.combinations(extremes, 2)):
        queue = f"q{n}"
        items = [Submission(envelope=b"", id=f"{queue}-{k}", priority=p) for k, p in enumerate(pair)]
        dp.submit_many(queue, items)
        first = dp.claim(queue, "w", kind="boltzmann", temperature=temperature)
        assert first is not None
        if pair[1] / 2 - pair[0] / 2 > 50 * min(temperature, 1e300) and temperature < 1e300:
            assert first.id == f"{queue}-1"
        assert dp.claim(queue, "w", kind="boltzmann", temperature=temperature) is not None
