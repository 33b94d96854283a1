"""The time to prune many jobs through a server, over the time to prune them directly in the store.

    python benchmarks/prune.py [--jobs 100000] [--files 20000] [--postgres DSN]

The server also has a file for each of the first `--files` jobs. A request times out after 30 seconds, so the
longest one is shown too. On PostgreSQL, the jobs are in a new namespace.
"""

from __future__ import annotations

import argparse
import hashlib
import itertools
import tempfile
import time
from pathlib import Path

from lakeshore import Dispatch, HttpDispatch, Submission
from lakeshore.ids import new_id
from lakeshore.operations import space
from lakeshore.operations.left_files import FilePruning
from lakeshore.planes.contract import Plane
from lakeshore.planes.files import FILES, JOBS, job_key
from lakeshore.planes.postgres import PostgresDispatch
from lakeshore.planes.protocol import FILE
from lakeshore.server import Options, create_app
from lakeshore.server.blobs import FileStore, ObjectKey
from lakeshore.server.files import FileRoutes
from lakeshore.server.run import background


def finished_jobs(store: Plane, n_jobs: int) -> list[str]:
    """Store jobs that have been cancelled."""
    ids = [new_id() for _ in range(n_jobs)]
    for start in range(0, n_jobs, 1000):
        store.submit_many("q", [Submission(envelope=bytes(200), id=id) for id in ids[start : start + 1000]])
    for id in ids:
        store.cancel(id)
    return ids


def add_file(files: FileStore, ns: str, id: str) -> None:
    """Store a file as the upload of a job would."""
    digest = hashlib.sha256(id.encode()).hexdigest()
    with files.blobs.scratch() as file:
        file.write_text(id)
        files.publish(ObjectKey(ns, JOBS, job_key(id, id), id), file, len(id), digest, FILE)
    files.link(ObjectKey(ns, FILES, id, id), len(id), digest, FILE)


def request_seconds(plane: Plane, n_jobs: int) -> list[float]:
    """Prune all jobs, and return the time between the reports of progress."""
    times = [time.perf_counter()]
    assert space.prune(plane, 0, None, lambda _: times.append(time.perf_counter())).n_jobs == n_jobs
    return [later - earlier for earlier, later in itertools.pairwise(times)]


def main() -> None:
    """Print the times."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=100_000)
    parser.add_argument("--files", type=int, default=20_000)
    parser.add_argument("--postgres", metavar="DSN")
    options = parser.parse_args()
    ns = new_id()
    with tempfile.TemporaryDirectory() as folder:
        engine = PostgresDispatch if options.postgres else Dispatch
        store = engine(options.postgres or f"{folder}/jobs.sqlite", ns=ns)
        finished_jobs(store, options.jobs)
        direct = sum(request_seconds(store, options.jobs))
        app = create_app(store, Options(auth=False, storage=f"{folder}/storage"))
        files = FileStore(FileRoutes(app.context).blobs(is_local_only=True))
        for id in finished_jobs(store, options.jobs)[: options.files]:
            add_file(files, ns, id)
        with store, background(app) as url:
            client = HttpDispatch(url, namespace=ns)
            began = time.perf_counter()
            space.prunable(client, 0)
            print(f"prune --dry-run: {time.perf_counter() - began:.1f} s")
            served = request_seconds(client, options.jobs)
            print(
                f"prune: {sum(served):.1f} s, or {sum(served) / direct:.1f} times the direct {direct:.1f} s"
            )
            print(f"longest of {len(served)} requests: {max(served):.1f} s")
            began = time.perf_counter()
            FilePruning.measure(client, Path(folder), None).delete_files(client, Path(folder))
            print(f"prune --files: {time.perf_counter() - began:.1f} s")
        assert not any(Path(folder).glob("storage/*/*/contents/*/*"))


if __name__ == "__main__":
    main()
