"""Submitting and draining small jobs on SQLite, in turns with huey. Both sync every commit.

python benchmarks/small_jobs.py [--rounds N] [--jobs N] [--release COMMIT]

Each round has a new process and new files. With ``--release``, that commit takes turns with this checkout.
The time of a drain includes the start and the end of the worker, and of its child process if it has one.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import platform
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from huey import SqliteHuey
from peers.ranges import spread
from peers.release import checked_out

from lakeshore import Dispatch, SyncQueue, run_worker, thunk, udf

PEERS = {"submit": "huey submit", "drain inline": "huey drain", "drain with processes": "huey drain"}
"""Each workload, and the one of huey with which it is compared."""
WARM_UP_JOBS = 20


class Cost(NamedTuple):
    """The seconds for each job of a workload. The CPU time includes child processes."""

    wall: float
    cpu: float


Round = dict[str, Cost]


def same(x: int) -> int:
    """Return the argument. As a function of a script, it is sent by value."""
    return x


def drain(q: SyncQueue, n_jobs: int, isolation: Any) -> None:
    """Start a worker, and run so many jobs."""
    n_ended = 0

    def count(event: Any) -> None:
        nonlocal n_ended
        n_ended += event.kind == "ended"

    run_worker(q, stop=lambda: n_ended >= n_jobs, on_event=count, log=False, isolation=isolation)


def cpu_seconds() -> float:
    """Return the CPU time of this process and of its finished children."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


def run_workloads(q: SyncQueue, huey: SqliteHuey, n_jobs: int) -> Round:
    """Run each workload once."""
    costs: Round = {}

    def measure(name: str, work: Callable[[], object]) -> None:
        began, cpu_before = time.perf_counter(), cpu_seconds()
        work()
        costs[name] = Cost((time.perf_counter() - began) / n_jobs, (cpu_seconds() - cpu_before) / n_jobs)

    ours, theirs = udf(same), huey.task()(same)
    measure("submit", lambda: [q.submit(thunk(ours, n)) for n in range(n_jobs)])
    measure("huey submit", lambda: [theirs(n) for n in range(n_jobs)])
    measure("drain inline", lambda: drain(q, n_jobs, "inline"))
    measure("huey drain", lambda: [huey.execute(huey.dequeue()) for _ in range(n_jobs)])
    q.submit_many([thunk(ours, n) for n in range(n_jobs)])
    measure("drain with processes", lambda: drain(q, n_jobs, "process"))
    return costs


def one_round(n_jobs: int) -> Round:
    """Measure in the working directory, after a few jobs that make both systems import their modules."""
    logging.disable(logging.CRITICAL)
    with Dispatch("jobs.sqlite") as plane:
        q = SyncQueue("small", dispatch=plane)
        run_workloads(q, SqliteHuey(filename="huey.db", fsync=True), WARM_UP_JOBS)
        return run_workloads(q, SqliteHuey(filename="huey.db", fsync=True), n_jobs)


def in_process(package: Path, n_jobs: int) -> Round:
    """Return the result of `one_round` with the lakeshore in the directory `package`."""
    with tempfile.TemporaryDirectory() as folder:
        env = {**os.environ, "PYTHONPATH": str(package), "LAKESHORE_HOME": f"{folder}/home"}
        command = [sys.executable, __file__, "--one-round", f"--jobs={n_jobs}"]
        costs = json.loads(subprocess.check_output(command, cwd=folder, env=env))
    return {name: Cost(*cost) for name, cost in costs.items()}


def print_rates(rounds: list[Round]) -> None:
    """Print the rate of each workload, and its ratio to huey's in the same round."""
    for name, peer in PEERS.items():
        ours = spread([1 / each[name].wall for each in rounds], ",.0f")
        theirs = spread([1 / each[peer].wall for each in rounds], ",.0f")
        ratio = spread([each[peer].wall / each[name].wall for each in rounds])
        print(f"  {name:<22}{ours} jobs/s; huey {theirs}; ratio {ratio}")


def print_comparison(rounds: list[Round], earlier: list[Round]) -> None:
    """Print each workload's rate and CPU time as multiples of the earlier commit's in the same round."""
    for name in PEERS:
        pairs = [(new[name], old[name]) for new, old in zip(rounds, earlier, strict=True)]
        rate = spread([old.wall / new.wall for new, old in pairs])
        cpu = spread([new.cpu / old.cpu for new, old in pairs])
        print(f"  {name:<22}rate {rate}; CPU time {cpu}")


def main() -> None:
    """Run the rounds, and print the median and the range of each figure."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--jobs", type=int, default=1500)
    parser.add_argument("--release", metavar="COMMIT", help="measure this commit too")
    parser.add_argument("--one-round", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.one_round:
        print(json.dumps(one_round(options.jobs)))
        return
    rounds: list[Round] = []
    earlier: list[Round] = []
    with checked_out(None) as present, checked_out(options.release) as release:
        for _ in range(options.rounds):
            rounds.append(in_process(present, options.jobs))
            if options.release:
                earlier.append(in_process(release, options.jobs))
    print(f"Python {platform.python_version()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
    print("this checkout:")
    print_rates(rounds)
    if options.release:
        print(f"{options.release}:")
        print_rates(earlier)
        print(f"this checkout as a multiple of {options.release}:")
        print_comparison(rounds, earlier)


if __name__ == "__main__":
    main()
