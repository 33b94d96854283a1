"""A worker is killed while it runs batches of short jobs: no job is lost, and none finishes twice."""

from __future__ import annotations

import collections
import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from support.long_form import LONG

from lakeshore import Dispatch, SyncQueue, run_worker, thunk

JOBS, KILLS = (10_000, 200) if LONG else (300, 6)

WORKER = """
    import os, random, signal, sys
    from lakeshore import Dispatch, SyncQueue, run_worker
    from lakeshore.planes.sqlite.connection import Connection
    from lakeshore.worker import outcome

    outcome.POISON_LOSSES = 1000  # the first job in the queue may meet many of these kills
    path, left = sys.argv[1], [int(sys.argv[2])]
    opened = Connection.__init__

    def counting(self, *arguments):
        opened(self, *arguments)
        run = self.raw.execute

        def execute(*a):
            left[0] -= 1
            if left[0] == 0:
                os.kill(os.getpid(), signal.SIGKILL)
            return run(*a)

        self.execute = execute

    Connection.__init__ = counting
    run_worker(SyncQueue("gpu", dispatch=Dispatch(path)), isolation=sys.argv[3])
"""

BODIES = """
    import os

    def note(path, n):
        with open(path, "a") as begun:
            begun.write(f"{n}\\n")
        return n
"""


@pytest.mark.parametrize("isolation", ["inline", "process"])
def test_workers_killed_at_every_step_lose_nothing(tmp_path: Path, monkeypatch, isolation: str) -> None:
    """Each worker is killed before a different statement, which costs at most one job an attempt."""
    (tmp_path / "killed_bodies.py").write_text(textwrap.dedent(BODIES))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("lakeshore.worker.outcome.POISON_LOSSES", 1000)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    from killed_bodies import note

    begun = tmp_path / "begun"
    with Dispatch(tmp_path / "plane.sqlite") as plane:
        q = SyncQueue("gpu", dispatch=plane)
        jobs = q.submit_many(thunk(note, str(begun), n) for n in range(JOBS))
        script = textwrap.dedent(WORKER)
        for kill in range(KILLS):
            at = str(40 + 11 * kill % 59)  # before it runs out of jobs
            worker = [sys.executable, "-c", script, str(plane.path), at, isolation]
            assert subprocess.run(worker, check=False).returncode == -9
        ended: collections.Counter[str] = collections.Counter()
        run_worker(
            q,
            stop=lambda: plane.count("gpu") + plane.count("gpu", "running") == 0,
            on_event=lambda event: event.kind == "ended" and ended.update([event.id]),
        )
        assert set(ended.values()) == {1}
        assert [q.result(job) for job in jobs] == list(range(JOBS))
        rows = [row for row in map(plane.get, jobs) if row]
    begins = collections.Counter(map(int, begun.read_text().split()))
    assert set(begins) == set(range(JOBS))
    assert [row["attempt"] for row in rows] == [1 + row["losses"] for row in rows]
    assert sum(row["losses"] for row in rows) <= KILLS
