"""What `%%lakeshore run` adds to a small cell, with a warm worker, beside the same cell without the magic.

python benchmarks/run_cell.py [--gigabytes N]
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from typing import Any

from jupyter_client import KernelManager

ROUNDS = 40
CELL = "total = sum(values)\nprint(total)"
LIBRARIES = "import numpy as np, pandas as pd, matplotlib.pyplot as plt"


def milliseconds(client: Any, code: str) -> float:
    """Return the time from the request to the end of the cell's output."""
    began = time.perf_counter()
    reply = client.execute_interactive(code, output_hook=lambda message: None, timeout=300)
    assert reply["content"]["status"] == "ok", reply["content"]
    return (time.perf_counter() - began) * 1000


def compare(client: Any, label: str) -> None:
    """Run the cell with and without the magic in turns, and print the medians."""
    for _ in range(3):
        milliseconds(client, f"%%lakeshore run bench\n{CELL}")
    pairs = [
        (milliseconds(client, CELL), milliseconds(client, f"%%lakeshore run bench\n{CELL}"))
        for _ in range(ROUNDS)
    ]
    plain, magic = map(statistics.median, zip(*pairs, strict=True))
    print(f"{label}: plain {plain:.1f} ms, with the magic {magic:.1f} ms; {magic - plain:.1f} ms more")


def main() -> None:
    """Measure in one kernel: with few variables, with common libraries, and with unused data."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gigabytes", type=float, default=2.0)
    gigabytes = parser.parse_args().gigabytes
    with tempfile.TemporaryDirectory() as folder:
        os.environ["LAKESHORE_HOME"] = folder
        manager = KernelManager()
        manager.start_kernel(cwd=folder, stderr=subprocess.DEVNULL)
        client = manager.client()
        client.start_channels()
        try:
            client.wait_for_ready(60)
            milliseconds(client, "values = list(range(100))")
            before = statistics.median(milliseconds(client, CELL) for _ in range(ROUNDS))
            print(f"before the extension is loaded: plain {before:.1f} ms")
            milliseconds(client, "%load_ext lakeshore")
            compare(client, "an empty notebook")
            milliseconds(client, LIBRARIES)
            compare(client, "with NumPy, pandas and matplotlib")
            milliseconds(client, f"unused = np.random.rand({int(gigabytes * 1e9 / 8)})")
            compare(client, f"and {gigabytes:g} GB that the cell does not use")
        finally:
            client.stop_channels()
            manager.shutdown_kernel(now=True)
            stop = [sys.executable, "-m", "lakeshore.cli", "worker", "stop", "--now"]
            subprocess.run(stop, capture_output=True, check=False)


if __name__ == "__main__":
    main()
