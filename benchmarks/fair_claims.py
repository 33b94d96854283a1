"""The time of a fair claim over that of a fifo claim, and of each older claim order over an earlier commit.

    python benchmarks/fair_claims.py [--jobs 100000] [--owners 20] [--rounds 15] [--before 29303f6c]

Each side is a process with its own store, in which four jobs are running at any time. The sides take turns,
and only their claims are timed. Set BENCH_POSTGRES to use an existing server.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
from peers import pgserver
from peers.release import checked_out

from lakeshore import Dispatch, Submission
from lakeshore.planes.postgres import PostgresDispatch

CLAIMS = {"fifo": 100, "filo": 100, "boltzmann": 2, "fair": 100}
"""The number of claims in a round."""
RUNNING = 4
ENGINES = ("SQLite", "SQLite with durable=False", "PostgreSQL")


def serve(engine: str, address: str, n_jobs: int, n_owners: int) -> None:
    """Fill a store. Then answer each claim order on stdin with the median seconds of a round of claims."""
    is_postgres = engine == "PostgreSQL"
    store = PostgresDispatch(address) if is_postgres else Dispatch(address, durable=engine == "SQLite")
    for start in range(0, n_jobs, 1000):
        owner = {"owner": f"user{start * n_owners // n_jobs}"} if n_owners else {}
        jobs = [Submission(envelope=bytes(200), id=f"j{start + n:07}", **owner) for n in range(1000)]
        store.submit_many("q", jobs)
    running = collections.deque(store.claim_many("q", "w", RUNNING, lease=3600))
    for kind in map(str.strip, sys.stdin):
        seconds = []
        for _ in range(CLAIMS[kind]):
            store.ack(running.popleft().id, "w")
            began = time.perf_counter()
            running.append(store.claim("q", "w", kind=kind, lease=3600))
            seconds.append(time.perf_counter() - began)
        print(statistics.median(seconds), flush=True)
    store.close()


@contextlib.contextmanager
def new_store(engine: str, dsn: str) -> Iterator[str]:
    """Yield the address of an empty store."""
    if engine != "PostgreSQL":
        with tempfile.TemporaryDirectory() as folder:
            yield f"{folder}/jobs.sqlite"
        return
    name = f"claims_{uuid.uuid4().hex}"
    with psycopg.connect(dsn, autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE {name}")
        try:
            yield urlsplit(dsn)._replace(path=f"/{name}").geturl()
        finally:
            admin.execute(f"DROP DATABASE {name} WITH (FORCE)")


@contextlib.contextmanager
def side(
    engine: str, dsn: str, commit: str | None, n_jobs: int, n_owners: int
) -> Iterator[Callable[[str], float]]:
    """Yield a function that times a round of claims in another process."""
    with checked_out(commit) as package, new_store(engine, dsn) as address:
        command = [
            sys.executable,
            __file__,
            f"--jobs={n_jobs}",
            f"--owners={n_owners}",
            "--serve",
            engine,
            address,
        ]
        env = os.environ | {"PYTHONPATH": str(package)}
        with subprocess.Popen(
            command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as process:

            def measure(kind: str) -> float:
                print(kind, file=process.stdin, flush=True)
                return float(process.stdout.readline())

            measure("fifo")  # this waits until the store is full
            yield measure


def compare(engine: str, dsn: str, options: argparse.Namespace) -> None:
    """Print the ratios of one engine."""
    with (
        side(engine, dsn, options.before, options.jobs, 0) as before,
        side(engine, dsn, None, options.jobs, 0) as unowned,
        side(engine, dsn, None, options.jobs, options.owners) as owned,
    ):
        pairs = {"fair / fifo": lambda: (owned("fair"), owned("fifo"))}
        pairs["fifo with owners / before"] = lambda: (owned("fifo"), before("fifo"))
        for kind in ("fifo", "filo", "boltzmann"):
            pairs[f"{kind} / before"] = lambda kind=kind: (unowned(kind), before(kind))
        for title, measure in pairs.items():
            rounds = [measure() for _ in range(options.rounds)]
            ratio = statistics.median(ours / other for ours, other in rounds)
            seconds = statistics.median(ours for ours, _ in rounds)
            print(f"{engine:26} {title:26} {ratio:5.2f}  ({seconds * 1000:.3f} ms)", flush=True)


def main() -> None:
    """Print the ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=100_000)
    parser.add_argument("--owners", type=int, default=20)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--before", default="29303f6c", metavar="COMMIT")
    parser.add_argument("--serve", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        serve(*options.serve, options.jobs, options.owners)
        return
    with tempfile.TemporaryDirectory() as folder:
        dsn, started = pgserver.server(Path(folder))
        with started or contextlib.nullcontext():
            for engine in ENGINES:
                compare(engine, dsn, options)


if __name__ == "__main__":
    main()
