"""What a new notebook waits for until its first result, and the memory that it then holds.

python benchmarks/start.py [--rounds N] [--only NAME ...]

Each path starts a kernel with an empty LAKESHORE_HOME and runs its cells. The paths take turns with a plain
kernel, and each figure is the median of the rounds, with their range. Memory is the proportional set size of
all processes that the path has started, which needs Linux. Python must be able to write its bytecode caches.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import platform
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import psutil
from jupyter_client.manager import start_new_kernel
from peers.ranges import spread

SETTLING_SECONDS = 4.0
"""The durable kernel's first save follows its cell."""
TRAIN = "def train():\n    yield {'step': 1}\n    return 2\n"


class Start(NamedTuple):
    """A kernelspec, and the cells that lead to a first result."""

    kernel: str
    cells: list[str]


class Figures(NamedTuple):
    """The cost of one start."""

    seconds: float
    megabytes: float
    n_processes: float


STARTS = {
    "plain": Start("python3", [f"{TRAIN}list(train())"]),
    "submit": Start(
        "python3",
        [
            "%load_ext lakeshore",
            "%lakeshore worker start gpu",
            f"%%lakeshore submit gpu --wait\n{TRAIN}inv = train()",
        ],
    ),
    "run": Start("python3", ["%load_ext lakeshore", f"%%lakeshore run\n{TRAIN}steps = list(train())"]),
    "kernel": Start("lakeshore", [f"{TRAIN}list(train())"]),
}


def processes_in(folder: str) -> Iterator[psutil.Process]:
    """Yield the processes that run in a directory. Detached workers are no descendants of the kernel."""
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if Path(process.cwd()).is_relative_to(folder):
                yield process


def measure(start: Start) -> Figures:
    """Start a kernel, run the cells, and stop everything again."""
    with tempfile.TemporaryDirectory() as folder:
        env = {**os.environ, "LAKESHORE_HOME": f"{folder}/home"}
        # The kernelspecs name the ``python`` on the PATH.
        env["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{env['PATH']}"
        began = time.perf_counter()
        manager, client = start_new_kernel(
            kernel_name=start.kernel, cwd=folder, env=env, stderr=subprocess.DEVNULL
        )
        try:
            for code in start.cells:
                reply = client.execute_interactive(code, timeout=120, output_hook=lambda message: None)
                assert reply["content"]["status"] == "ok", reply["content"]
            seconds = time.perf_counter() - began
            time.sleep(SETTLING_SECONDS)
            sizes = [process.memory_full_info().pss for process in processes_in(folder)]
            return Figures(seconds, sum(sizes) / 1e6, len(sizes))
        finally:
            client.stop_channels()
            manager.shutdown_kernel()
            stop = [sys.executable, "-m", "lakeshore.cli", "worker", "stop", "--now"]
            subprocess.run(stop, env=env, capture_output=True, check=False)


def main() -> None:
    """Print the medians, and the ratios to the plain kernel of the same round."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", nargs="+", choices=list(STARTS), default=list(STARTS))
    options = parser.parse_args()
    rounds: dict[str, list[Figures]] = {name: [] for name in ["plain", *options.only]}
    for _ in range(options.rounds):
        for name, measured in rounds.items():
            measured.append(measure(STARTS[name]))
    medians = {name: Figures(*map(statistics.median, zip(*rounds[name], strict=True))) for name in rounds}
    print(f"Python {platform.python_version()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
    for name, each in medians.items():
        pairs = list(zip(rounds[name], rounds["plain"], strict=True))
        times = spread([ours.seconds / plain.seconds for ours, plain in pairs])
        sizes = spread([ours.megabytes / plain.megabytes for ours, plain in pairs])
        print(
            f"{name:8}{each.seconds:6.2f} s, ratio {times};{each.megabytes:5.0f} MB, ratio {sizes};"
            f"{each.n_processes:2.0f} processes"
        )


if __name__ == "__main__":
    main()
