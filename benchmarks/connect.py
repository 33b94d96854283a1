"""`%lakeshore connect` to a host with only sshd, beside plain ssh and a local worker in the same run.

python benchmarks/connect.py [--python PATH] [--round-trips [SECONDS ...]]

It needs root and sshd, like the tests of `connect`. The host is another user on this machine, so the times
include no network delay, except where a proxy adds one.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jupyter_client import KernelManager
from run_cell import CELL, ROUNDS, milliseconds

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))
from support.lab_machine import LabMachine, make_laptop, missing

ROUND_TRIPS = (0.1, 0.3, 1.0)


@contextlib.contextmanager
def kernel(python: Path, folder: str) -> Iterator[Any]:
    """Start a kernel with the extension loaded, and yield its client."""
    manager = KernelManager()
    manager.kernel_spec.argv[0] = str(python)
    manager.start_kernel(cwd=folder, stderr=subprocess.DEVNULL)
    client = manager.client()
    client.start_channels()
    try:
        client.wait_for_ready(60)
        milliseconds(client, "%load_ext lakeshore\nvalues = list(range(100))")
        yield client
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)


def small_cell(client: Any) -> float:
    """Return the median time of a small cell under `%%lakeshore run`, with a warm worker."""
    times = [milliseconds(client, f"%%lakeshore run gpu\n{CELL}") for _ in range(3 + ROUNDS)]
    return statistics.median(times[3:])


def measure(lab: LabMachine, python: Path, folder: str) -> None:
    """Print each figure."""
    with kernel(python, folder) as client:
        local = small_cell(client)
        subprocess.run(
            [python, "-m", "lakeshore.cli", "worker", "stop", "--now"], capture_output=True, check=True
        )
        print(
            "first connect, with scikit-learn: "
            f"{milliseconds(client, '%lakeshore connect gpubox') / 1000:.1f} s"
        )
        far = small_cell(client)
        print(f"small cell: {far:.0f} ms, {far / local:.1f}x a local worker")
    logins, connects = [], []
    for _ in range(5):
        lab.cut()
        began = time.perf_counter()
        lab.run("true")
        logins.append(time.perf_counter() - began)
        with kernel(python, folder) as client:
            connects.append(milliseconds(client, "%lakeshore connect gpubox") / 1000)
    login, later = statistics.median(logins), statistics.median(connects)
    print(f"later connect, with a new kernel and login: {later:.2f} s, {later / login:.1f}x `ssh HOST true`")


def measure_distance(lab: LabMachine, python: Path, folder: str, round_trip: float) -> None:
    """Print the time of a small cell that has not run before, if a round trip takes this many seconds."""
    os.environ["LAKESHORE_SSH"] = lab.distant_ssh(round_trip)
    with kernel(python, folder) as client:
        milliseconds(client, "%lakeshore connect gpubox")
        times = [milliseconds(client, f"%%lakeshore run gpu\nprint({n}, {round_trip})") for n in range(7)]
    seconds = statistics.median(times[2:]) / 1000
    print(f"small cell with a round trip of {round_trip} s: {seconds:.2f} s")


def main() -> None:
    """Set up a laptop environment and a host, and measure."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--python", default=sys.executable, help="the laptop's Python, sent if the host lacks it"
    )
    parser.add_argument("--round-trips", type=float, nargs="*", default=ROUND_TRIPS, metavar="SECONDS")
    options = parser.parse_args()
    if reason := missing():
        sys.exit(reason)
    with tempfile.TemporaryDirectory() as folder, contextlib.closing(LabMachine()) as lab:
        os.environ |= {"LAKESHORE_HOME": f"{folder}/home", "LAKESHORE_SSH": lab.ssh}
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        python = make_laptop(Path(folder, "laptop"), "scikit-learn", python=options.python)
        project = tempfile.mkdtemp(dir=folder)
        measure(lab, python, project)
        for round_trip in options.round_trips:
            measure_distance(lab, python, project, round_trip)


if __name__ == "__main__":
    main()
