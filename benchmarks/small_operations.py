"""What observing files and tasks costs a cell that consists of many small operations.

python benchmarks/small_operations.py [WORKLOAD ...] [--rounds N] [--after-snapshot]

Each cell runs in turn in a plain ipykernel, in the durable kernel and under `%%lakeshore run`. It measures
the CPU time of its own process, with all threads. Each ratio is the median of the rounds. The exit status is
1 if one exceeds the goal. With ``--after-snapshot``, each cell first waits until it has been saved.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
from typing import Any

from kernel import project
from peers.ranges import spread

GOAL = 2.0
SNAPSHOT_SECONDS = 3
START = """
import asyncio, multiprocessing, os, time
def square(n):
    return n * n
async def answer(n):
    await asyncio.sleep(0)
    return n
"""
WORKLOADS = {
    "flushed-lines": """
with open(f'{out}/log.txt', 'w') as file:
    for n in range(100_000):
        print(n, file=file, flush=True)
""",
    "gather": "total = sum(await asyncio.gather(*[answer(n) for n in range(15_000)]))",
    "open-and-append": """
for n in range(20_000):
    with open(f'{out}/log.txt', 'a') as file:
        print(n, file=file)
""",
    "imap": """
with multiprocessing.get_context('fork').Pool(2) as pool:
    total = sum(pool.imap(square, range(20_000)))
del pool
""",
    "small-files": """
for n in range(5000):
    with open(f'{out}/{n}.txt', 'w') as file:
        print(n, file=file)
""",
}


def seconds(kernel: Any, header: str, cell: str) -> float:
    """Return the CPU time of a cell, which gets a new directory."""
    kernel.ok("out = os.urandom(8).hex()\nos.mkdir(out)")
    timed = f"{header}began = time.process_time()\n{cell}\nspent = time.process_time() - began"
    return float(kernel.ok(timed, "spent"))


def main() -> None:
    """Print two ratios for each workload."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workloads", nargs="*", default=WORKLOADS)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--after-snapshot", action="store_true")
    arguments = parser.parse_args()
    pause = ""
    if arguments.after_snapshot:
        os.environ["LAKESHORE_SNAPSHOT_EVERY"] = str(SNAPSHOT_SECONDS)
        pause = f"for pause in ({SNAPSHOT_SECONDS + 0.3}, 0): time.sleep(pause)\n"
    worst = 0.0
    with project() as (_, notebook):
        plain = notebook("plain.ipynb", "python3")
        durable = notebook("durable.ipynb")
        sending = notebook("sending.ipynb", "python3")
        sending.ok("%load_ext lakeshore")
        ways = [(plain, ""), (durable, pause), (sending, f"%%lakeshore run bench --fresh\n{pause}")]
        for kernel, _ in ways:
            kernel.ok(START)
        for name in arguments.workloads:
            rounds = [[seconds(*way, WORKLOADS[name]) for way in ways] for _ in range(arguments.rounds)]
            in_kernel = [ours / base for base, ours, _ in rounds]
            in_job = [ours / base for base, _, ours in rounds]
            milliseconds = 1000 * statistics.median(base for base, _, _ in rounds)
            print(f"{name}: plain {milliseconds:.0f} ms; kernel {spread(in_kernel)}; run {spread(in_job)}")
            worst = max(worst, statistics.median(in_kernel), statistics.median(in_job))
    sys.exit(worst > GOAL)


if __name__ == "__main__":
    main()
