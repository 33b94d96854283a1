"""Measure the memory of jobs that read one large array: as a mapped argument, and as a copy that each owns.

Run it on Linux as ``python benchmarks/shared_arguments.py``. The figure is the sum of the jobs' proportional
set sizes (PSS), in which a page that several processes share counts once.
"""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

from lakeshore import SyncQueue, thunk

N_JOBS = 4
ARRAY_BYTES = 200 * 10**6


def read(data: np.ndarray, folder: str, *, copies: bool) -> int:
    """Read the array, and return the PSS of this process at a moment when all jobs have done so."""
    import psutil

    def wait_for_all(step: str) -> None:
        Path(folder, f"{step}-{os.getpid()}").touch()
        while len(list(Path(folder).glob(f"{step}-*"))) < N_JOBS:
            time.sleep(0.01)

    own = data.copy() if copies else data
    own.sum()
    wait_for_all("read")
    areas = psutil.Process().memory_maps()
    # A job that read its argument into its own memory would have no map of the content.
    size = sum(area.pss for area in areas if not (copies and "-content" in area.path))
    wait_for_all("measured")
    return size


def total_bytes(q: SyncQueue, data: np.ndarray, *, copies: bool) -> int:
    """Run the jobs side by side, and return their memory."""
    with tempfile.TemporaryDirectory() as folder:
        jobs = q.submit_many([thunk(read, data, folder, copies=copies) for _ in range(N_JOBS)])
        return sum(q.result(job, timeout=120) for job in jobs)


def main() -> None:
    """Print the memory that the array adds to all jobs together, in multiples of its size."""
    with tempfile.TemporaryDirectory() as home:
        os.environ["LAKESHORE_HOME"] = home
        q = SyncQueue("sweep")
        command = [sys.executable, "-m", "lakeshore.cli", "worker", "start", "--queue", "sweep"]
        workers = [subprocess.Popen(command, stderr=subprocess.DEVNULL) for _ in range(N_JOBS)]
        try:
            idle = total_bytes(q, np.ones(1), copies=False)
            for label, copies in ("mapped", False), ("owned", True):
                added = total_bytes(q, np.ones(ARRAY_BYTES // 8), copies=copies) - idle
                print(f"{label}: {added / ARRAY_BYTES:.1f} arrays for {N_JOBS} jobs")
        finally:
            for worker in workers:
                worker.terminate()
                worker.wait()


if __name__ == "__main__":
    main()
