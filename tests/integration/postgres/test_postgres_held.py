"""A transaction that somebody holds open while jobs flow: dead rows pile up at the head of every index.

``HELD_SECONDS=600`` holds it for ten minutes. ``benchmarks/held_transaction.py`` measures the rate of jobs.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import textwrap
import time

import pytest
from support import postgres_server
from support.long_form import LONG
from support.waiting import wait_until

psycopg = pytest.importorskip("psycopg", reason="needs the extra lakeshore[postgres]")
from lakeshore.planes.postgres import PostgresDispatch  # noqa: E402 - after the skip

SECONDS = float(os.environ.get("HELD_SECONDS", "120" if LONG else "2"))
RATE = 500 if LONG else 100

FLOW = """
    import json, sys, threading, time
    from lakeshore import Submission
    from lakeshore.planes.postgres import PostgresDispatch
    dsn, rate = sys.argv[1], int(sys.argv[2])
    dp, stop, produced = PostgresDispatch(dsn), threading.Event(), threading.Event()
    sent, done = 0, []

    def produce():
        global sent
        due = time.monotonic()
        while not stop.is_set():
            dp.submit_many("q", [Submission(envelope=b"e", id=f"j{sent + n}") for n in range(rate // 20)])
            sent += rate // 20
            due += 0.05
            time.sleep(max(0.0, due - time.monotonic()))
        produced.set()

    def work(me):
        while True:
            is_last = produced.is_set()
            held = dp.claim("q", me, lease=600)
            if held is None:
                if is_last:
                    return
                dp.claim("none", me, wait=0.02)
                continue
            dp.ack(held.id, me, fence=held.fence, result=b"r")
            done.append(held.id)

    threads = [threading.Thread(target=work, args=(f"w{k}",)) for k in range(3)]
    threads.append(threading.Thread(target=produce))
    for thread in threads:
        thread.start()
    for line in sys.stdin:
        verb = line.strip()
        if verb == "stop":
            stop.set()
            for thread in threads:
                thread.join()
        print(json.dumps({"sent": sent, "done": len(done), "twice": len(done) - len(set(done))}), flush=True)
        if verb == "stop":
            break
    dp.close()
"""


@pytest.mark.slow
def test_each_job_runs_once_while_a_transaction_is_held_open():
    with postgres_server.own(host="127.0.0.1") as server:
        PostgresDispatch(server.tcp()).close()
        flow = subprocess.Popen(
            [sys.executable, "-c", textwrap.dedent(FLOW), server.tcp(), str(RATE)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

        def look(verb="look"):
            flow.stdin.write(verb + "\n")
            flow.stdin.flush()
            return json.loads(flow.stdout.readline())

        def wait_for_another_job():
            n_done = look()["done"]
            wait_until(lambda: look()["done"] > n_done)

        try:
            wait_for_another_job()
            with psycopg.connect(server.dsn()) as holder:
                holder.execute("SET idle_in_transaction_session_timeout = 0")
                holder.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
                holder.execute("SELECT pg_current_xact_id(), (SELECT count(*) FROM lakeshore.invocation)")
                time.sleep(SECONDS)
                wait_for_another_job()
                holder.rollback()
            wait_for_another_job()
            ended = look("stop")
        finally:
            flow.kill()
            flow.communicate()
        assert ended["twice"] == 0
        assert ended["done"] == ended["sent"]
