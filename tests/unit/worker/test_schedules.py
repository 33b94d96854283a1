"""A worker submits the jobs of schedules, whether it is idle or busy."""

import time
from pathlib import Path

from support.waiting import wait_until

from lakeshore import Dispatch, SyncQueue, thunk


def wait_for(path):
    while not Path(path).exists():
        time.sleep(0.01)


def test_a_busy_worker_submits_what_is_due(tmp_path, monkeypatch):
    monkeypatch.setattr("lakeshore.worker.heartbeat.SUBMIT_DUE_EVERY", 0.05)
    with Dispatch(tmp_path / "d.sqlite") as plane:
        q = SyncQueue("busy", dispatch=plane)
        nightly = SyncQueue("nightly", dispatch=plane)
        now = plane._now()
        monkeypatch.setattr(plane, "_now", lambda: now)
        long = q.submit(thunk(wait_for, str(tmp_path / "go")))
        with q.worker(), nightly.worker():
            try:
                wait_until(lambda: q.status(long)["state"] == "running")
                nightly.schedule(thunk(pow, 2, 3), "* * * * *")
                monkeypatch.setattr(plane, "_now", lambda: now + 61)
                wait_until(lambda: nightly.count("succeeded"))
            finally:
                (tmp_path / "go").touch()
        assert [each.last_id is not None for each in nightly.schedules()] == [True]
