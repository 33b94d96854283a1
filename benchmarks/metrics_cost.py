"""What metrics cost in processor time: capturing printed lines, and logging and reading a million points."""

from __future__ import annotations

import argparse
import contextlib
import os
import platform
import tempfile
import time
from pathlib import Path
from unittest import mock

from lakeshore import Dispatch, SyncQueue, run, run_worker, thunk
from lakeshore.metrics.recorder import Recorder
from lakeshore.notebook.panels.job_feeds import JobFeed
from lakeshore.operations.metrics import JobMetrics
from lakeshore.worker.reporting.journals import Journals

LINES_A_SECOND = 1000


def prints(seconds: float) -> None:
    """Print lines with three metrics at a fixed rate."""
    began = time.monotonic()
    for n in range(round(seconds * LINES_A_SECOND)):
        print(f"epoch {n // 1000} step {n}: loss={1 / (n + 1):.4f} acc={n / 1e6:.4f} lr=0.001")
        time.sleep(max(0.0, began + n / LINES_A_SECOND - time.monotonic()))


def logs(n_points: int) -> None:
    """Log a curve with one spike."""
    for step in range(n_points):
        run.log(loss=9.0 if step == n_points // 3 else 1 / (step + 1), step=step)


def nothing(*_: object) -> None:
    """Replace a method, without the cost of a mock that records its calls."""


def seconds_of(queue: SyncQueue, call: object) -> tuple[str, float]:
    """Run a job in this process, and return its id and the processor time of the job and its worker."""
    id = queue.submit(call)
    before = time.process_time()
    with Path(os.devnull).open("w") as nowhere, contextlib.redirect_stderr(nowhere):
        run_worker(queue, once=True)
    return id, time.process_time() - before


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=10.0, help="how long a job prints (default 10)")
    parser.add_argument("--points", type=int, default=1_000_000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        queue = SyncQueue("metrics", dispatch=Dispatch(Path(folder, "plane.sqlite")))
        call = thunk(prints, options.seconds)
        seconds_of(queue, thunk(prints, 1.0))
        captured, plain = [], []
        for _ in range(3):
            captured.append(seconds_of(queue, call)[1])
            with (
                mock.patch.object(Recorder, "text", nothing),
                mock.patch.object(Journals, "_watch", nothing),
            ):
                plain.append(seconds_of(queue, call)[1])
        with_share, share = min(captured) / options.seconds, min(plain) / options.seconds
        print(
            f"{LINES_A_SECOND} lines a second   {share:.1%} of a core, {with_share:.1%} with metrics and "
            "resource use"
        )
        id, seconds = seconds_of(queue, thunk(logs, options.points))
        stored = sum(len(frame) for _, frame in queue.plane.journal_read(f"{id}.progress"))
        print(
            f"{options.points:,} points      {seconds / options.points * 1e6:.1f} µs each, "
            f"{stored / 1e3:.0f} kB stored"
        )
        before, feed = time.process_time(), JobFeed(queue.plane, id)
        while not feed.ended:
            feed.poll()
        print(f"read by a panel       {(time.process_time() - before) * 1e3:.0f} ms")
        metrics = JobMetrics(queue.plane, id)
        metrics.poll()
        assert max(metrics.curves["loss"].points) == 9.0
        queue.plane.close()
    print(f"Python {platform.python_version()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
