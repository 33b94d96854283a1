"""LISTEN/NOTIFY: who listens, when others are notified, and what a process leaves behind."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import textwrap
import threading
import time
import uuid

import psycopg
import pytest
from support.long_form import LONG
from support.waiting import wait_until

from lakeshore import Queue, Submission
from lakeshore.planes.postgres import PostgresDispatch
from lakeshore.planes.postgres import notifier as module
from lakeshore.planes.postgres.notifier import PostgresNotifier
from lakeshore.queues import aio

WAITERS = 500 if LONG else 100


def expect_notification(subscription):
    """Fail unless a notification wakes the subscription. A wait that merely times out does not count."""
    assert subscription._silent.acquire(timeout=60)


@pytest.fixture(autouse=True)
def subscribe_waits_for_the_listener(monkeypatch):
    monkeypatch.setattr(module, "_READY_SECONDS", 60.0)


@pytest.fixture
def notifier(dsn, monkeypatch):
    """Makes notifiers, each as that of a process of its own."""
    monkeypatch.setattr(module, "_LISTEN_ON", 0.1)
    with contextlib.ExitStack() as stack:

        def make():
            made = PostgresNotifier(lambda: psycopg.connect(dsn, autocommit=True), lambda: True)
            stack.callback(made.close)
            return made

        yield make


@pytest.fixture
def notified(monkeypatch):
    """How often others were notified, by notifier."""
    sent, send = [], PostgresNotifier._send

    def noted(self, raw, digests):
        sent.append((self, digests))
        send(self, raw, digests)

    monkeypatch.setattr(PostgresNotifier, "_send", noted)
    return lambda notifier: sum(1 for each, digests in sent if each is notifier and digests[0][-1] != "!")


@pytest.mark.slow
def test_a_process_listens_while_somebody_waits_in_it(notifier):
    mine, other = notifier(), notifier()
    for _ in range(3):
        subscription = mine.subscribe("t")
        assert mine.is_listening
        subscription.clear()
        other.notify(["t"])
        expect_notification(subscription)
        subscription.close()
        wait_until(lambda: not mine.is_listening)


def test_a_forgotten_subscription_counts_as_closed(notifier):
    mine = notifier()
    subscription = mine.subscribe("t")
    assert mine.is_listening
    del subscription
    wait_until(lambda: not mine.is_listening)


def test_the_first_notification_is_sent_at_once_and_the_rest_before_a_wait(notifier, notified, monkeypatch):
    monkeypatch.setattr(module, "_BATCH_SECONDS", (0.001, 600.0))
    mine, other = notifier(), notifier()
    first, second = other.subscribe("first"), other.subscribe("second")
    first.clear()
    second.clear()
    mine.notify(["first"])
    expect_notification(first)
    wait_until(lambda: mine._is_collecting)
    for _ in range(5):
        mine.notify(["second"])
    assert notified(mine) == 1
    waiting = mine.subscribe("mine")
    expect_notification(second)
    assert notified(mine) == 2
    for subscription in (first, second, waiting):
        subscription.close()


def test_a_process_without_waiters_sends_seldom(notifier, notified):
    mine = notifier()
    began, commits = time.monotonic(), 0
    while commits < 200:
        mine.notify([f"t{commits % 7}"])
        commits += 1
        time.sleep(0.001)
    wait_until(lambda: not mine._unsent)
    assert notified(mine) <= (time.monotonic() - began) / 0.016 + 5


def test_the_last_notifications_are_sent_before_the_end(notifier, monkeypatch):
    monkeypatch.setattr(module, "_BATCH_SECONDS", (600.0, 600.0))
    mine, other = notifier(), notifier()
    subscription = other.subscribe("last")
    mine.notify(["first"])
    wait_until(lambda: mine._is_collecting)
    mine.notify(["last"])
    subscription.clear()
    mine.close()
    expect_notification(subscription)
    subscription.close()


@pytest.mark.slow
def test_a_program_that_ends_without_closing_has_notified(dsn):
    ns = uuid.uuid4().hex
    program = """
        import sys
        from lakeshore.planes.postgres import PostgresDispatch
        dp = PostgresDispatch(sys.argv[1], ns=sys.argv[2])
        dp.submit("other", b"", id="first")
        dp.submit("q", b"", id="last")
    """
    with PostgresDispatch(dsn, ns=ns) as dp:
        subscription = dp._notifier.subscribe(dp._queue_topic("q"))
        subscription.clear()
        subprocess.run([sys.executable, "-c", textwrap.dedent(program), dsn, ns], check=True, timeout=60)
        expect_notification(subscription)
        subscription.close()


def test_a_subscription_may_be_closed_while_it_is_woken(notifier, monkeypatch):
    """A server's event loop closes its subscriptions while other threads commit and notify."""
    subscription = notifier().subscribe("t")
    assert subscription._fd >= 0
    closing, write = threading.Thread(target=subscription.close), os.write
    test_thread = threading.current_thread()

    def close_and_write(fd, data):
        if threading.current_thread() is test_thread:
            closing.start()
            closing.join(0.2)  # it may be waiting for this write
        return write(fd, data)

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", close_and_write)
        subscription.wake()
    closing.join()


@pytest.mark.slow
def test_many_waiters_of_an_event_loop_share_the_connections(fresh, monkeypatch):
    # Without the periodic checks. On a busy machine, those of 500 waiters would keep the pool saturated, and
    # each cancel would queue behind all of them.
    monkeypatch.setattr("lakeshore.planes.notifier.SAFETY", 600.0)
    monkeypatch.setattr("lakeshore.queues.aio.SLICE", 600.0)
    n_blocked = min(WAITERS, aio._threads()._max_workers)  # the others wait for a thread
    with PostgresDispatch(f"{fresh}&application_name=many") as dp:

        async def waited():
            queue = Queue("q", dispatch=dp)
            jobs = dp.submit_many("q", [Submission(envelope=b"", id=f"j{n}") for n in range(WAITERS)])
            waits = [asyncio.ensure_future(queue.result(job, timeout=600)) for job in jobs]
            try:
                await asyncio.to_thread(wait_until, lambda: len(dp._notifier._subscriptions) == n_blocked)
                taken = await asyncio.to_thread(connections)
            finally:
                await asyncio.to_thread(cancel, jobs)
            return taken, await asyncio.wait_for(asyncio.gather(*waits, return_exceptions=True), 60)

        def connections():
            with psycopg.connect(fresh) as raw:
                asked = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'many'"
                return raw.execute(asked).fetchone()[0]

        def cancel(jobs):
            for job in jobs:
                dp.cancel(job)

        taken, ended = asyncio.run(waited())
        assert taken < 10
        assert {type(each).__name__ for each in ended} == {"InvocationCancelled"}
