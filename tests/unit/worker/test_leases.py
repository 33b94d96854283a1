"""A worker renews a lease in time, and stops a job as soon as another worker has it."""

import contextlib
import time
from queue import SimpleQueue

import pytest
from support.waiting import wait_until

from lakeshore import NotSupported, PlaneUnavailable, WorkerThread, thunk
from lakeshore.worker import heartbeat

LEASE = 3000.0


class Clock:
    """The heartbeat's clock, which only the test advances."""

    now = 1.0

    def monotonic(self):
        return self.now


@pytest.mark.parametrize(
    ("outcomes", "error"),
    [
        pytest.param(["renewed"] * 3, None, id="steady"),
        pytest.param(["failed", "renewed"], PlaneUnavailable, id="outage"),
        pytest.param(["failed", "renewed"], NotSupported, id="404 of a proxy"),
    ],
)
def test_each_renewal_comes_before_the_lease_expires(q, plane, monkeypatch, outcomes, error):
    clock, seen = Clock(), SimpleQueue()
    planned, renew = iter(outcomes), plane.heartbeat

    def renew_as_planned(*args, **options):
        if next(planned) == "failed":
            seen.put("failed")
            raise error("the server cannot be reached")
        renew(*args, **options)
        seen.put("renewed")

    monkeypatch.setattr(heartbeat, "time", clock)
    monkeypatch.setattr(plane, "heartbeat", renew_as_planned)
    q.submit(1)
    claimed = plane.claim(q.name, "w", lease=LEASE)
    thread = heartbeat.Heartbeat(plane, LEASE, lambda: None)
    thread.watch(heartbeat.RunningJob(claimed, "w", LEASE))
    thread.start()
    try:
        for outcome in outcomes:
            clock.now += 0.45 * LEASE
            assert seen.get(timeout=60) == outcome
    finally:
        thread.close()
        thread.join()


def test_a_job_that_another_worker_has_claimed_stops_before_its_next_renewal(q, plane, tmp_path):
    running = tmp_path / "running"

    def job():
        running.touch()
        while running.exists():
            time.sleep(0.01)

    events = []
    id = q.submit(thunk(job))
    with WorkerThread(q, lease=LEASE, on_event=events.append), contextlib.ExitStack() as ending:
        wait_until(running.exists)
        ending.callback(running.unlink)
        row = plane.get(id)
        plane.heartbeat(id, row["worker_id"], lease=0, fence=row["fence"])
        assert wait_until(lambda: plane.claim(q.name, "other", lease=LEASE)).id == id
        assert wait_until(lambda: [event.ending for event in events if event.kind == "ended"]) == ["lost"]
