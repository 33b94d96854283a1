"""Make the stores that `test_store.py` opens; run once, with the release that is to be kept readable.

``PYTHONPATH=tests python make_store.py FOLDER`` writes ``store.sqlite.gz`` and ``store.sql.gz`` there. The
latter needs a PostgreSQL and its ``pg_dump``. Pickled functions hold the path of this file.
"""

from __future__ import annotations

import contextlib
import datetime
import gzip
import math
import os
import pickle
import socket
import sqlite3
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
from IPython.core.interactiveshell import InteractiveShell
from support import postgres_server

from lakeshore import Dispatch, Plane, SyncQueue, run, run_worker, thunk, udf
from lakeshore.planes.postgres import PostgresDispatch

YEARS = 9 * 365 * 86400
CELLS = {
    "cell": "scale = 3\nprint('scale', scale)\nsum(scale * number for number in numbers)",
    "cell_async": "import asyncio\nawait asyncio.sleep(0)\nlen(numbers)",
}


class Point:
    def __init__(self, x):
        self.x = x

    def twice(self):
        return self.x * 2


def train(epochs, rate=0.5):
    loss = 1.0
    for epoch in range(epochs):
        print("epoch", epoch)
        loss *= 1 - rate
        yield {"epoch": epoch, "loss": loss}
    return loss


def fail():
    raise ValueError("bad input: π")


def values():
    moment = datetime.datetime(2026, 3, 29, 2, 30, tzinfo=datetime.UTC)
    return (1, "zwei", 3.5, b"\x00", None, {1: (2, 3)}, 2**80, moment)


def array():
    return np.arange(6, dtype="<i2").reshape(2, 3)


def large():
    return bytes(300_000)


def second_attempt():
    if run.attempt == 1:
        raise OSError("the first attempt fails")
    return run.attempt


@udf(retries=2, backoff=0.01, timeout=60, name="Doubled")
def double(x):
    return 2 * x


PICKLED_UDF = pickle.dumps(double)  # here, since IPython puts another module in the place of __main__


def calls_udf(x):
    return double(x) + 1


def unpickled_udf(data):
    return pickle.loads(data)(6)


def attempt_of_job():
    return run.attempt, run.invocation_id is not None


def fill(plane: Plane, address: str) -> None:
    """Leave finished jobs in "done", and jobs that no worker ran in "later"."""
    done = SyncQueue("done", dispatch=plane)
    done.submit(thunk(train, 3, rate=0.25), key="train", priority=2.5)
    done.submit(thunk(fail).with_options(retries=0), key="fail")
    for function in (values, array, large, second_attempt):
        done.submit(thunk(function), key=function.__name__)
    done.cancel(done.submit(thunk(values), key="cancelled"))
    while done.count():
        run_worker(done, once=True, backoff=0.01, allow_pickled=True)

    later = SyncQueue("later", dispatch=plane)
    later.submit(thunk(train, 2), key="generator")
    later.submit(thunk(Point(4).twice), key="method")
    later.submit(thunk(math.hypot, 3, 4), key="reference")
    later.submit(thunk(statistics.fmean, [1, 2, 6]), key="reference_with_source")
    later.submit(thunk(double, 4), key="udf")
    later.submit(thunk(double, 5).with_options(retries=0, name="Five"), key="options")
    later.submit(thunk(calls_udf, 4), key="calls_udf")
    later.submit(thunk(unpickled_udf, PICKLED_UDF), key="unpickled_udf")
    later.submit(thunk(attempt_of_job), key="run")
    shell = InteractiveShell.instance()
    shell.run_line_magic("load_ext", "lakeshore")
    shell.run_line_magic("lakeshore", f"plane {address}")
    shell.user_ns["numbers"] = [1, 2, 3]
    for key, cell in CELLS.items():
        shell.run_cell_magic("lakeshore", f"submit later --quiet --key {key}", cell)
    shell.run_line_magic("unload_ext", "lakeshore")

    SyncQueue("plain", dispatch=plane).submit({"path": "a.png", "size": (1, 2)}, key="payload")
    SyncQueue("delayed", dispatch=plane).submit(thunk(values), key="delayed", delay=YEARS)
    plane.submit("held", b"held", id="held", key="held")
    plane.claim("held", "a-lost-worker", lease=0.01)
    topic = done.topic("metrics")
    topic.post({"loss": 1.0})
    topic.post({"loss": 0.5}, final=True)


def sqlite(folder: Path) -> bytes:
    path = folder / "store.sqlite"
    with Dispatch(path) as plane:
        fill(plane, str(path))
    with contextlib.closing(sqlite3.connect(path)) as raw:  # the magics keep their plane open
        raw.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    return path.read_bytes()


def postgres() -> bytes:
    dsn = postgres_server.shared().fresh()
    with PostgresDispatch(dsn) as plane:
        fill(plane, dsn)
    command = ["pg_dump", "--inserts", "--no-owner", "--no-privileges", "--dbname", dsn]
    return subprocess.run(command, check=True, capture_output=True).stdout


if __name__ == "__main__":
    target = Path(sys.argv[1])
    with tempfile.TemporaryDirectory() as home:
        os.environ["LAKESHORE_HOME"] = home
        socket.gethostname = lambda: "released"
        (target / "store.sqlite.gz").write_bytes(gzip.compress(sqlite(Path(home)), mtime=0))
        (target / "store.sql.gz").write_bytes(gzip.compress(postgres(), mtime=0))
