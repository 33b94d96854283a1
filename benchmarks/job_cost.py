"""The CPU time that a submitted job costs, in all processes together, on a worker in the kernel.

python benchmarks/job_cost.py [--rounds N] [--release COMMIT]

A sweep of trivial calls shows the cost of each job's process. A PyTorch job takes one training step, and is
timed until the page would show its first value, after the worker has been idle. Its process is a fork or, as
on macOS and Windows, the spare itself. For the latter, the notebook imports a library that keeps a file open.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path

import psutil
from first_job import LEAD_SECONDS, SET_UP, Notebook, notebook
from peers.ranges import spread
from peers.release import checked_out

N_CALLS = 200
PREVENTS_FORKS = """
import pathlib, sys
packages = pathlib.Path("site-packages").resolve()
(packages / "holder-1.dist-info").mkdir(parents=True)
(packages / "holder-1.dist-info" / "METADATA").write_text("Name: holder\\nVersion: 1\\n")
(packages / "holder.py").write_text("FILE = open(__file__)")
sys.path.append(str(packages))
import holder
"""
BARE_FORKS = """
import gc, os, time, lakeshore.worker.child
gc.freeze()
began = time.process_time()
for _ in range(200):
    os.waitpid(os.fork() or os._exit(0), 0)
print(5 * (time.process_time() - began + sum(os.times()[2:4])))
"""


def cpu_seconds() -> float:
    """Return the CPU time of all descendants, including those that have exited."""
    seconds = 0.0
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):  # its parent then has its time
            seconds += sum(process.cpu_times()[:4])
    return seconds


def sweep(nb: Notebook) -> float:
    nb.run("def double(x): return 2 * x")
    nb.run(f"{nb.submit} --wait -q\njobs = [double(x) for x in range(3)]")
    time.sleep(2)
    before = cpu_seconds()
    nb.run(f"{nb.submit} --wait -q\njobs = [double(x) for x in range({N_CALLS})]")
    return 1000 * (cpu_seconds() - before) / N_CALLS


def first_value(nb: Notebook, label: str) -> float:
    time.sleep(LEAD_SECONDS)
    before = cpu_seconds()
    nb.run(f"{nb.submit}\njob = train({label!r})", f"seen {label}")
    milliseconds = 1000 * (cpu_seconds() - before)
    nb.run("%lakeshore result job --timeout 60")
    return milliseconds


def measure(package: Path) -> dict[str, float]:
    figures = {}
    with notebook(package, "thread", "") as nb:
        figures["each trivial call, ms"] = sweep(nb)
    for way, set_up in (("fork", SET_UP), ("spare", PREVENTS_FORKS + SET_UP)):
        with notebook(package, "thread", set_up) as nb:
            figures[f"PyTorch with a {way}, first job, ms"] = first_value(nb, "first")
            figures[f"PyTorch with a {way}, second job, ms"] = first_value(nb, "second")
    variables = {**os.environ, "PYTHONPATH": str(package)}
    figures["a bare fork, ms"] = float(
        subprocess.check_output([sys.executable, "-c", BARE_FORKS], env=variables)
    )
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--release", help="also measure this commit")
    options = parser.parse_args()
    figures: dict[tuple[str, str], list[float]] = defaultdict(list)
    with contextlib.ExitStack() as stack:
        packages = {"now": stack.enter_context(checked_out(None))}
        if options.release:
            packages[options.release] = stack.enter_context(checked_out(options.release))
        for _ in range(options.rounds):
            for version, package in packages.items():
                for name, value in measure(package).items():
                    figures[version, name].append(value)
    for (version, name), values in figures.items():
        print(f"{version:9} {name:38} {spread(values, '.1f')}")


if __name__ == "__main__":
    main()
