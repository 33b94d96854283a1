"""How long a notebook waits for the first value of a PyTorch job, compared with the job that follows it.

python benchmarks/first_job.py [--rounds N] [--workers KIND ...] [--release COMMIT]

Each notebook imports PyTorch, and submits jobs that take one training step. "First" is a worker's first job,
after the user has taken LEAD_SECONDS to write it. "After a pause" follows a minute without a job.
A last sweep counts the loads of a model that `run.once` keeps.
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
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jupyter_client.manager import start_new_kernel
from peers.ranges import spread
from peers.release import checked_out

LEAD_SECONDS = 10.0
PAUSE_SECONDS = 60.0 + LEAD_SECONDS
N_BATCHES = 20
WORKERS = {
    "thread": "%lakeshore worker start default",
    "process": "%lakeshore worker start default --process",
    "detached": "%lakeshore worker start default --detach",
    "automatic": "",
}
SET_UP = """
import time, torch
from lakeshore import run
def train(label):
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    yield "seen " + label
    time.sleep(0.5)
def load():
    with open("loads", "a") as log:
        log.write("x")
    return torch.nn.Linear(4, 1)
def score(batch):
    model = run.once(load) if hasattr(run, "once") else load()
    return model(torch.full([4], float(batch))).item()
list(train("here"))
"""


class Notebook:
    """A kernel with an empty store, whose cells are timed."""

    def __init__(self, client: Any, folder: Path, *, is_automatic: bool) -> None:
        self._client = client
        self.folder = folder
        self.submit = "%%lakeshore submit" if is_automatic else "%%lakeshore submit default"

    def run(self, code: str, until: str | None = None) -> float:
        """Run a cell. Return the seconds until it has ended, or until the page would show a text."""
        began = time.perf_counter()
        seen_at = []

        def note(message: dict[str, Any]) -> None:
            if until and message["msg_type"] != "execute_input" and until in str(message["content"]):
                seen_at.append(time.perf_counter())

        reply = self._client.execute_interactive(code, timeout=300, output_hook=note)["content"]
        assert reply["status"] == "ok", reply
        while until and not seen_at:
            note(self._client.get_iopub_msg(timeout=120))
        return (seen_at[0] if until else time.perf_counter()) - began

    def first_value(self, label: str, pause: float) -> float:
        """Submit a job after a pause, and return the seconds until its first value."""
        time.sleep(pause)
        seconds = self.run(f"{self.submit}\njob = train({label!r})", f"seen {label}")
        self.run("%lakeshore result job --timeout 60")
        return seconds


@contextlib.contextmanager
def notebook(package: Path, worker: str, set_up: str = SET_UP) -> Iterator[Notebook]:
    with tempfile.TemporaryDirectory() as top:
        env = {**os.environ, "LAKESHORE_HOME": f"{top}/home", "PYTHONPATH": str(package)}
        manager, client = start_new_kernel(cwd=top, env=env, stderr=subprocess.DEVNULL)
        try:
            started = Notebook(client, Path(top), is_automatic=not WORKERS[worker])
            started.run(f"%load_ext lakeshore\n{WORKERS[worker]}")
            started.run(set_up)
            yield started
        finally:
            client.stop_channels()
            manager.shutdown_kernel()
            stop = [sys.executable, "-m", "lakeshore.cli", "worker", "stop", "--now"]
            subprocess.run(stop, cwd=top, env=env, capture_output=True, check=False)


def measure(package: Path, worker: str) -> dict[str, float]:
    with notebook(package, worker) as nb:
        first = nb.first_value("first", LEAD_SECONDS)
        later = [nb.first_value(f"later {n}", 0.5) for n in range(3)]
        paused = nb.first_value("paused", PAUSE_SECONDS)
        later += [nb.first_value(f"next {n}", 0.5) for n in range(3)]
        nb.run(f"{nb.submit} --wait\njobs = [score(batch) for batch in range({N_BATCHES})]")
        n_loads = len((nb.folder / "loads").read_text())
    usual = statistics.median(later)
    return {
        "next job, ms": 1000 * usual,
        "first job, as a multiple of that": first / usual,
        "after a pause, as a multiple of that": paused / usual,
        f"loads in {N_BATCHES} jobs": n_loads,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--workers", nargs="+", choices=WORKERS, default=["process", "detached", "automatic"])
    parser.add_argument("--release", help="also measure this commit")
    options = parser.parse_args()
    figures: dict[tuple[str, str, str], list[float]] = defaultdict(list)
    with contextlib.ExitStack() as stack:
        packages = {"now": stack.enter_context(checked_out(None))}
        if options.release:
            packages[options.release] = stack.enter_context(checked_out(options.release))
        for _ in range(options.rounds):
            for worker in options.workers:
                for version, package in packages.items():
                    for name, value in measure(package, worker).items():
                        figures[worker, version, name].append(value)
    for (worker, version, name), values in figures.items():
        print(f"{worker:10} {version:9} {name:38} {spread(values, '.1f')}")


if __name__ == "__main__":
    main()
