"""The time and disk space of jobs that use `run.write`, over those of an earlier commit.

    python benchmarks/key_files.py [--commit 29303f6c] [--rounds 5]

Each measurement has a new process, store and root. The two versions take turns.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from lakeshore import Dispatch, HttpDispatch, SyncQueue, run, thunk
from lakeshore.server import Options, create_app
from lakeshore.server.run import background

REPOSITORY = Path(__file__).parents[1]


class Case(NamedTuple):
    """Jobs that each write their own keys."""

    n_jobs: int
    n_keys: int
    key_bytes: int
    has_server: bool = False


CASES = {
    "one key of 1 GB": Case(1, 1, 10**9),
    "one key of 1 GB, through a server": Case(1, 1, 10**9, has_server=True),
    "500 jobs with a key of 1 kB": Case(500, 1, 1000),
    "one job with 5,000 keys of 1 kB": Case(1, 5000, 1000),
}


def write(n_keys: int, key_bytes: int) -> list[str]:
    """Write files, and return their keys."""
    piece = os.urandom(min(key_bytes, 10**6))
    keys = [f"{run.invocation_id}-{n}" for n in range(n_keys)]
    for key in keys:
        with run.write(key).open("wb") as file:
            file.writelines([piece] * (key_bytes // len(piece)))
    return keys


def measure(case: Case) -> tuple[float, int]:
    """Return the seconds from the first submit to the last result, and the bytes in the working directory."""
    with contextlib.ExitStack() as stack:
        plane = stack.enter_context(Dispatch("jobs.sqlite"))
        if case.has_server:
            plane = HttpDispatch(stack.enter_context(background(create_app(plane, Options(auth=False)))))
        q = SyncQueue("q", dispatch=plane)
        stack.enter_context(q.worker(root="root", allow_pickled=True))
        q.result(q.submit(thunk(write, 0, 1)))
        began = time.perf_counter()
        for job in q.submit_many([thunk(write, case.n_keys, case.key_bytes)] * case.n_jobs):
            q.result(job, timeout=None)
        seconds = time.perf_counter() - began
    return seconds, sum(path.lstat().st_blocks * 512 for path in Path().rglob("*"))


def in_process(source: str, name: str) -> list[float]:
    """Return the result of `measure` with the package in the directory `source`."""
    os.sync()
    with tempfile.TemporaryDirectory() as folder:
        env = {**os.environ, "PYTHONPATH": source, "LAKESHORE_HOME": f"{folder}/home"}
        return json.loads(
            subprocess.check_output([sys.executable, __file__, "--case", name], cwd=folder, env=env)
        )


def main() -> None:
    """Print the ratios of the medians."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--commit", default="29303f6c")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--case", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.case:
        print(json.dumps(measure(CASES[options.case])))
        return
    with tempfile.TemporaryDirectory() as earlier:
        archive = subprocess.check_output(["git", "archive", options.commit, "lakeshore"], cwd=REPOSITORY)
        subprocess.run(["tar", "-x", "-C", earlier], input=archive, check=True)
        for name in CASES:
            rounds = [
                in_process(earlier, name) + in_process(str(REPOSITORY), name) for _ in range(options.rounds)
            ]
            old_seconds, old_bytes, seconds, n_bytes = map(statistics.median, zip(*rounds, strict=True))
            print(
                f"{name}: {seconds / old_seconds:.2f} times the time ({seconds:.2f} s against "
                f"{old_seconds:.2f} s), {n_bytes / old_bytes:.2f} times the space"
            )


if __name__ == "__main__":
    main()
