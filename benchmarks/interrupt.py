"""The time from `q.interrupt` until a local job has its KeyboardInterrupt, on a thread and in a process.

The limit is one second. With scikit-learn, this also interrupts an unchanged `MLPClassifier.fit`.
"""

from __future__ import annotations

import argparse
import os
import platform
import random
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import lakeshore

LIMIT_SECONDS = 1.0


def spin() -> Iterator[str]:
    """Compute until an interrupt arrives, and return the time of that."""
    try:
        yield "started"
        while True:
            sum(range(1000))
    except KeyboardInterrupt:
        return time.time()


def fit() -> Iterator[str]:
    """Train a model that would take hours."""
    from sklearn.datasets import load_digits
    from sklearn.neural_network import MLPClassifier

    data = load_digits(return_X_y=True)
    model = MLPClassifier(max_iter=10**6, n_iter_no_change=10**6)
    yield "started"
    return model.fit(*data)


def interrupted(queue: lakeshore.SyncQueue, function: Callable[[], Any], after: float) -> tuple[float, Any]:
    """Interrupt a job `after` this many seconds. Return the time of the request, and the job's result."""
    job = queue.submit(lakeshore.thunk(function))
    next(queue.stream(job, timeout=None))
    time.sleep(after)
    asked_at = time.time()
    queue.interrupt(job)
    return asked_at, queue.result(job)


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=20, help="jobs per case (default 20)")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    print(f"Python {platform.python_version()}, {os.cpu_count()} cores, load {load:.1f}, SQLite file")
    with tempfile.TemporaryDirectory() as folder, lakeshore.Dispatch(Path(folder, "store.sqlite")) as plane:
        queue = lakeshore.SyncQueue("bench", dispatch=plane)
        for name, isolation in (("thread", "inline"), ("process", "process")):
            with queue.worker(isolation=isolation):
                pairs = [interrupted(queue, spin, random.random()) for _ in range(options.runs)]
                times = [caught_at - asked_at for asked_at, caught_at in pairs]
                verdict = "within" if max(times) < LIMIT_SECONDS else "ABOVE"
                print(
                    f"{name:<8} {statistics.median(times):.2f} s ({min(times):.2f} to {max(times):.2f}), "
                    f"{verdict} the limit of {LIMIT_SECONDS:g} s"
                )
                if find_spec("sklearn") is not None:
                    asked_at, model = interrupted(queue, fit, 2.0)
                    seconds = time.time() - asked_at
                    print(f"{name:<8} {seconds:.2f} s until the model of {model.n_iter_} epochs is back")


if __name__ == "__main__":
    main()
