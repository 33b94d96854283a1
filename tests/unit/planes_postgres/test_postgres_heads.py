"""Scans that begin at a position keep every rule: here all do, as if dead rows made full scans slow."""

from __future__ import annotations

import time
import uuid

import pytest
from support.long_form import LONG
from support.waiting import wait_until

from lakeshore import Submission
from lakeshore.conformance import check, rules
from lakeshore.planes.contract import ClaimSpec
from lakeshore.planes.postgres import PostgresDispatch, queue_heads
from lakeshore.planes.postgres.queue_heads import QueueHeads

RULES = [
    rule
    for n, rule in enumerate(rules())
    if LONG
    or (n % 4 == 0 and not rule.startswith("boltzmann"))  # a draw does not scan from a position
    or any(word in rule for word in ("order", "oldest", "priority", "newest", "lapsed", "delayed", "place"))
]


@pytest.fixture
def slow(monkeypatch):
    """Make full scans seem slow, and hours apart unless a rule needs one."""
    monkeypatch.setattr(queue_heads._Head, "cost", lambda head: 1000.0)
    monkeypatch.setattr(queue_heads, "_MOST", 3600.0)


@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES)
def test_rule(slow, dsn, rule):
    (outcome,) = check(lambda: PostgresDispatch(dsn), only=[rule])
    assert outcome.ok, outcome.detail


def test_what_this_process_puts_before_the_position_is_next(slow, dsn):
    with PostgresDispatch(dsn, ns=uuid.uuid4().hex) as dp:
        for n in range(6):
            dp.submit("q", b"", id=f"j{n}")
        held = [dp.claim("q", "w").id for _ in range(3)]
        assert held == ["j0", "j1", "j2"]
        dp.nack("j1", "w", error="x")
        assert dp.claim("q", "w").id == "j1"
        dp.release("j0", "w")
        assert dp.claim("q", "w").id == "j0"
        dp.submit("q", b"", id="high", priority=5)
        assert dp.claim("q", "w").id == "high"
        assert dp.claim("q", "w").id == "j3"
        dp.cancel("j2")
        dp.requeue("j2")
        assert dp.ack("j3", "w", fence=1, next=ClaimSpec("q")).id == "j2"
        dp.submit("q", b"", id="later", delay=0.05)
        wait_until(lambda: dp._now() > dp.get("later")["not_before"] + 0.1)  # `_now` is an estimate
        assert [job.id for job in dp.claim_many("q", "w", 9)] == ["j4", "j5", "later"]


def test_what_another_process_puts_before_the_position_is_found(dsn, monkeypatch):
    monkeypatch.setattr(queue_heads._Head, "cost", lambda head: 0.002)
    with PostgresDispatch(dsn, ns=uuid.uuid4().hex) as dp:
        for n in range(5):
            dp.submit("q", b"", id=f"j{n}")
        assert dp.claim("q", "w").id == "j0"
        assert dp.claim("q", "w").id == "j1"
        monkeypatch.setattr(QueueHeads, "reset", lambda *_: None)  # as if another process did it
        dp.nack("j0", "w", error="x")
        end, took = time.monotonic() + 60, []
        while "j0" not in took and time.monotonic() < end:
            job = dp.claim("q", "w")
            if job is not None:
                took.append(job.id)
        assert "j0" in took


def test_fast_scans_are_full():
    heads = QueueHeads()
    for _ in range(20):
        scan = heads.begin("n", "q", 0.0)
        assert scan.is_full
        assert not heads.end_claim(scan, (1.0, 7), due=False, trip=0.0, committed=False)


def test_slow_scans_begin_where_the_last_ended(monkeypatch):
    now = [1000.0]
    monkeypatch.setattr(queue_heads.time, "monotonic", lambda: now[0])
    heads = QueueHeads()

    def scan(took, last=(1.0, 7)):
        each = heads.begin("n", "q", 50.0)
        now[0] += took
        again = heads.end_claim(each, last, due=False, trip=0.001, committed=False)
        return each, again

    for n in range(8):
        assert scan(0.1, (1.0, n))[0].is_full
    each, _ = scan(0.001, (1.0, 8))
    assert not each.is_full
    assert dict(each.params) == {"from_priority": 1.0, "from_seq": 7, "lapsed_since": 49.0}
    assert dict(scan(0.001)[0].params)["from_seq"] == 8
    now[0] += 2.1
    assert scan(0.1)[0].is_full
    heads.reset("n", "q", 0.5)
    assert not scan(0.001)[0].is_full, "the row is behind the position"
    heads.reset("n", None, None)
    assert scan(0.1)[0].is_full


def test_a_queue_is_empty_after_a_full_scan(monkeypatch):
    now = [1000.0]
    monkeypatch.setattr(queue_heads.time, "monotonic", lambda: now[0])
    heads = QueueHeads()

    def scan(took, last=(1.0, 7), *, committed=False, full=False):
        each = heads.begin("n", "q", 50.0, must_be_full=full)
        now[0] += took
        return each.is_full, heads.end_claim(each, last, due=False, trip=0.0, committed=committed)

    for _ in range(8):
        assert scan(0.1) == (True, False)
    assert scan(0.001, None, committed=True) == (False, False), "it cannot run again"
    assert scan(0.001, None) == (False, True), "although a full scan was made just before"
    assert scan(0.1, None, full=True) == (True, False)
    assert scan(0.001, None) == (False, False), "one found it empty just before"
    assert scan(0.001) == (False, False)
    now[0] += 1.7
    assert scan(0.001, None) == (False, False)
    now[0] += 0.3
    assert scan(0.001, None) == (True, False)


def test_what_a_full_check_found_is_claimed_next(monkeypatch):
    now = [1000.0]
    monkeypatch.setattr(queue_heads.time, "monotonic", lambda: now[0])
    heads = QueueHeads()

    def claim(took):
        each = heads.begin("n", "q", 50.0)
        now[0] += took
        heads.end_claim(each, (1.0, 7), due=False, trip=0.0, committed=False)
        return each.is_full

    def check_ready(ready):
        each = heads.begin("n", "q", 50.0, claims=False)
        heads.end_check(each, is_ready=ready)
        return each.is_full

    assert all(claim(0.1) for _ in range(8))
    assert check_ready(True)
    assert claim(0.1)
    assert not check_ready(True)
    assert not claim(0.001)
    now[0] += 1.1
    assert check_ready(False), "a waiter scans fully each second"
    assert not claim(0.001)


def test_a_drain_to_empty_leaves_nothing_that_another_process_put_ahead(dsn, monkeypatch):
    monkeypatch.setattr(queue_heads._Head, "cost", lambda head: 1000.0)
    ns = uuid.uuid4().hex
    with PostgresDispatch(dsn, ns=ns) as dp:
        dp.submit_many("q", [Submission(envelope=b"", id=f"j{n}") for n in range(30)])
        held, took = dp.claim("q", "w"), []
        while held is not None:
            took.append(held.id)
            if held.id == "j20":
                with monkeypatch.context() as patched:
                    patched.setattr(QueueHeads, "reset", lambda *_: None)  # as if another process did it
                    dp.submit_many("q", [Submission(envelope=b"", id=f"h{n}", priority=9) for n in range(3)])
            held = dp.ack(held.id, "w", fence=held.fence, next=ClaimSpec("q")) or dp.claim("q", "w")
        assert took[-3:] == ["h0", "h1", "h2"]
        assert dp.queues() == {"q": {"succeeded": 33}}
