"""The CPU time of a cell under `%%lakeshore run` that reads a large container, beside a pickle round trip.

python benchmarks/large_containers.py [--items N] [--only NAME,...] [--cell CODE] [--in-job]
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
from typing import Any

import psutil
from jupyter_client import KernelManager

SET_UP = """
import collections, dataclasses, datetime, pickle

@dataclasses.dataclass
class Row:
    id: int
    name: str

@dataclasses.dataclass(slots=True)
class Slim:
    id: int
    name: str

Pair = collections.namedtuple("Pair", "id name")
words = [f"word{i}" for i in range(5000)]
today = datetime.date.today()
groups = [{"name": f"g{i}"} for i in range(10)]
"""
SHAPES = {
    "dicts": "[{'id': i, 'name': f'n{i}', 'score': i / 2} for i in range(N)]",
    "nested": "[{'id': i, 'text': f'n{i}', 'tags': [i, i + 1]} for i in range(N // 5)]",
    "tuples": "[(i, f'n{i}') for i in range(N)]",
    "set": "{f'word{i}' for i in range(N)}",
    "tuple-keys": "{(i, i % 1000): i / 2 for i in range(N)}",
    "tokens": "[[words[(i * j) % 5000] for j in range(20)] for i in range(N // 5)]",
    "counter": "collections.Counter(f'word{i}' for i in range(N))",
    "defaultdict": "collections.defaultdict(list, {f'word{i}': [i] for i in range(N)})",
    "dataclass": "[Row(i, f'n{i}') for i in range(N)]",
    "slots": "[Slim(i, f'n{i}') for i in range(N // 5)]",
    "namedtuple": "[Pair(i, f'n{i}') for i in range(N)]",
    "shared": "[{'id': i, 'group': groups[i % 10]} for i in range(N)]",
    "dates": "[{'id': i, 'day': today + datetime.timedelta(i % 999)} for i in range(N // 5)]",
}
ROUND_TRIP = "pickle.loads(pickle.dumps(big));"
ROUNDS = 3


def cpu_seconds(folder: str) -> float:
    """Return the CPU time of the kernel, the worker and their children, which all have this home."""
    total = 0.0
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process.environ().get("LAKESHORE_HOME") == folder:
                total += sum(process.cpu_times()[:4])
    return total


def cost(client: Any, folder: str, code: str) -> float:
    """Run a cell, and return the CPU time that all processes have used meanwhile."""
    before = cpu_seconds(folder)
    reply = client.execute_interactive(code, output_hook=lambda message: None, timeout=600)
    assert reply["content"]["status"] == "ok", reply["content"]
    return cpu_seconds(folder) - before


def compare(client: Any, folder: str, name: str, cell: str, *, is_in_job: bool) -> None:
    """Print the cost of the first cell that reads a container, and of later ones."""
    cost(client, folder, f"big = {SHAPES[name]}")
    trips = [cost(client, folder, ROUND_TRIP) for _ in range(ROUNDS)]
    if is_in_job:
        cost(client, folder, "del big")
        cost(client, folder, f"%%lakeshore run bench\nbig = {SHAPES[name]}")
    codes = [f"%%lakeshore run bench\nnumber = {number}\n{cell}" for number in range(ROUNDS)]
    cells = [cost(client, folder, code) for code in codes]
    trip = sorted(trips)[ROUNDS // 2]
    first = cells[0] / trip
    later = min(cells[1:]) / trip
    print(f"{name:12} round trip {trip:.2f} s; first cell {first:.1f} times that, a later one {later:.1f}")
    cost(client, folder, "del big")
    cost(client, folder, f"%%lakeshore run bench\n{name!r}")  # the worker frees its copy


def main() -> None:
    """Measure each shape in one kernel, with a worker that is already running."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--items", type=int, default=1_000_000)
    parser.add_argument("--only", default=",".join(SHAPES))
    parser.add_argument("--cell", default="len(big)")
    parser.add_argument("--in-job", action="store_true", help="create each container in a job")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        environment = os.environ | {"LAKESHORE_HOME": folder}
        manager = KernelManager()
        manager.start_kernel(cwd=folder, env=environment, stderr=subprocess.DEVNULL)
        client = manager.client()
        client.start_channels()
        try:
            client.wait_for_ready(60)
            for code in ("%load_ext lakeshore", SET_UP, f"N = {options.items}", "%%lakeshore run bench\nN"):
                cost(client, folder, code)
            for name in options.only.split(","):
                compare(client, folder, name, options.cell, is_in_job=options.in_job)
        finally:
            client.stop_channels()
            manager.shutdown_kernel(now=True)
            stop = [sys.executable, "-m", "lakeshore.cli", "worker", "stop", "--now"]
            subprocess.run(stop, env=environment, capture_output=True, check=False)


if __name__ == "__main__":
    main()
