"""What the panel of many running jobs costs the kernel that shows it: processor time, and bytes to the page.

A process plays the jobs: each yields a dict so many times a second. A kernel shows their panel, and this
process counts what it sends, as a browser would receive it.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import platform
import tempfile
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from jupyter_client.manager import KernelManager

from lakeshore import Dispatch, SyncQueue, thunk, wire
from lakeshore.metrics.reports import reports_of
from lakeshore.metrics.usage import Usage
from lakeshore.planes.store.engine import Transaction

SHOW = """
import threading, time
from lakeshore import Dispatch
from lakeshore.notebook.panels.live_panel import show_jobs
plane = Dispatch({path!r})
ids = sorted(row["id"] for row in plane.invocations("sweep", limit=100_000))
before = time.process_time()
panel = show_jobs(plane, ids, name="sweep")
first = time.process_time() - before
[thread] = [thread for thread in threading.enumerate() if thread.name == "lakeshore-panels"]
clock = time.pthread_getcpuclockid(thread.ident)
"""
WAIT = """
while panel.state == "running":
    time.sleep(0.2)
    used = time.clock_gettime(clock)
print(first, used)
"""


class Cost(NamedTuple):
    """What one panel cost.

    Attributes
    ----------
    first : float
        Processor time until it appeared, seconds.
    share : float
        Of a core, while the jobs ran.
    n_bytes : int
        Of all messages to the page.
    seconds : float
        How long the jobs ran.
    """

    first: float
    share: float
    n_bytes: int
    seconds: float


def train(lr: float, depth: int) -> None:
    """Stand for a function that is played."""


def append(plane: Dispatch, values: Mapping[str, Any], tx: Transaction) -> None:
    """Append a value to the journal of each job."""
    for id, value in values.items():
        plane._append(tx, id, wire.value_frames(value))


def status(values: Mapping[str, float]) -> dict[str, Any]:
    """Return what a worker writes for a job that has logged these values."""
    latest = [[key, "step", float(values["step"]), values[key]] for key in ("loss", "accuracy")]
    usage = Usage(100.0, 2**30, 2**30, 2**34)
    return reports_of(
        None, usage, points=[], mark=None, outline=[], latest=latest, is_logged=True, goals={}, renamed=()
    )[-1]


def play(path: str, rate: float, seconds: float, is_logged: bool) -> None:
    """Claim all jobs, let each yield or log `rate` values a second, and end them."""
    plane = Dispatch(path)
    jobs = []
    while some := plane.claim_many("sweep", "player", 500, lease=3600):
        jobs += [job.id for job in some]
    began = time.monotonic()
    for step in range(round(rate * seconds)):
        values = [
            {"step": step, "loss": 1 / (step + 1 + n), "accuracy": 1 - 1 / (step + 2 + n)}
            for n in range(len(jobs))
        ]
        news = dict(zip(jobs, values, strict=True))
        if is_logged:
            news = {f"{id}.progress": status(value) for id, value in news.items()}
        # In one transaction: one process cannot make as many as the workers of a thousand jobs.
        plane._write(partial(append, plane, news), durable=False)
        time.sleep(max(0.0, began + (step + 1) / rate - time.monotonic()))
    for job in jobs:
        plane.ack(job, "player", frame=wire.end_frame(0))


def measure(n_jobs: int, rate: float, seconds: float, is_logged: bool = False) -> Cost:
    """Show a panel of running jobs to their end."""
    with tempfile.TemporaryDirectory() as folder:
        path = str(Path(folder) / "plane.sqlite")
        queue = SyncQueue("sweep", dispatch=Dispatch(path))
        queue.submit_many([thunk(train, n / 1000, depth=n % 7) for n in range(n_jobs)])
        player = multiprocessing.get_context("spawn").Process(
            target=play, args=(path, rate, seconds, is_logged)
        )
        manager = KernelManager(kernel_name="python3")
        manager.start_kernel(env={**os.environ, "LAKESHORE_HOME": folder})
        client = manager.client()
        client.start_channels()
        try:
            client.wait_for_ready(timeout=60)
            player.start()
            while not queue.count("running"):
                time.sleep(0.01)

            def run(code: str) -> tuple[str, int]:
                """Run code; return what it printed, and the bytes on iopub."""
                text, n_bytes, request = "", 0, client.execute(code)
                while True:
                    parts = client.iopub_channel.socket.recv_multipart()
                    n_bytes += sum(map(len, parts))
                    _, parts = client.session.feed_identities(parts)
                    message = client.session.deserialize(parts)
                    text += message["content"].get("text", "")
                    assert message["msg_type"] != "error", message["content"]
                    is_idle = message["content"].get("execution_state") == "idle"
                    if is_idle and message["parent_header"].get("msg_id") == request:
                        return text, n_bytes

            shown_at = time.monotonic()  # the panel already sends updates during that cell
            _, sent = run(SHOW.format(path=path))
            began = time.monotonic()
            # A cell that waits keeps the other threads running, and what they send belongs to it.
            printed, while_running = run(WAIT)
            elapsed = time.monotonic() - began
            first, used = map(float, printed.split())
            return Cost(first, used / elapsed, sent + while_running, time.monotonic() - shown_at)
        finally:
            client.stop_channels()
            manager.shutdown_kernel(now=True)
            player.kill()


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=1000)
    parser.add_argument("--rate", type=float, default=10.0, help="values a second of each job (default 10)")
    parser.add_argument("--seconds", type=float, default=60.0, help="how long the jobs run (default 60)")
    parser.add_argument("--logged", action="store_true", help="log the values instead of yielding them")
    options = parser.parse_args()
    cost = measure(options.jobs, options.rate, options.seconds, options.logged)
    print(f"{options.jobs} jobs, {options.rate:g} values a second each, {cost.seconds:.0f} s")
    print(f"to appear       {cost.first:6.2f} s of processor time")
    print(f"while they run  {cost.share:6.1%} of a core")
    print(f"messages        {cost.n_bytes / 1e6:6.2f} MB")
    print(f"Python {platform.python_version()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
