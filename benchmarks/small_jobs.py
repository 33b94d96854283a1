"""Submitting and draining small jobs on SQLite, in turns with huey. Both sync every commit.

python benchmarks/small_jobs.py
"""

from __future__ import annotations

import logging
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

from huey import SqliteHuey

from lakeshore import Dispatch, SyncQueue, run_worker, thunk, udf

JOBS = 1500
TURNS = 5


def same(x: int) -> int:
    """Return the argument. As a function of a script, it is sent by value."""
    return x


def drain(q: SyncQueue, isolation: Any) -> None:
    """Start a worker, and run `JOBS` jobs."""
    n_ended = 0

    def count(event: Any) -> None:
        nonlocal n_ended
        n_ended += event.kind == "ended"

    run_worker(q, stop=lambda: n_ended >= JOBS, on_event=count, log=False, isolation=isolation)


def main() -> None:
    """Print the median rate of each workload, and its ratio to huey's."""
    logging.disable(logging.CRITICAL)
    rates: dict[str, list[float]] = defaultdict(list)

    def measure(name: str, work: Callable[[], object]) -> None:
        began = time.perf_counter()
        work()
        rates[name].append(JOBS / (time.perf_counter() - began))

    with tempfile.TemporaryDirectory() as folder, Dispatch(Path(folder, "jobs.sqlite")) as plane:
        q = SyncQueue("small", dispatch=plane)
        huey = SqliteHuey(filename=str(Path(folder, "huey.db")), fsync=True)
        ours = udf(same)
        theirs = huey.task()(same)
        for _ in range(TURNS):
            measure("submit", lambda: [q.submit(thunk(ours, n)) for n in range(JOBS)])
            measure("huey submit", lambda: [theirs(n) for n in range(JOBS)])
            measure("drain inline", lambda: drain(q, "inline"))
            measure("huey drain", lambda: [huey.execute(huey.dequeue()) for _ in range(JOBS)])
            q.submit_many([thunk(ours, n) for n in range(JOBS)])
            measure("drain with processes", lambda: drain(q, "process"))
    median = {name: statistics.median(each) for name, each in rates.items()}
    for name in "submit", "drain inline", "drain with processes":
        peer = median[f"huey {name.split()[0]}"]
        print(f"{name:<22}{median[name]:>8,.0f}/s, huey {peer:>6,.0f}/s; {median[name] / peer:.2f}x")


if __name__ == "__main__":
    main()
