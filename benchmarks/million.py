"""What `why` and searches take with a million jobs in a SQLite file.

python benchmarks/million.py [--jobs 1000000]
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from lakeshore import Dispatch, SyncQueue, thunk


def main() -> None:
    """Fill a file with calls, and print the median time of each question."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--jobs", type=int, default=1_000_000, help="default 1000000")
    n = parser.parse_args().jobs
    with (
        tempfile.TemporaryDirectory() as folder,
        Dispatch(Path(folder, "jobs.sqlite"), durable=False) as plane,
    ):
        q = SyncQueue("gpu", dispatch=plane)
        first = q.submit(thunk(divmod, 7, 2).with_options(name="first"), tags=["paper"])
        for start in range(0, n, 50_000):
            q.submit_many([thunk(pow, 2, 3)] * min(50_000, n - start))
        last, waiting = q.submit(thunk(pow, 3, 4)), q.submit(thunk(pow, 5, 6), after=first)
        questions: dict[str, Callable[[], object]] = {
            "why, no worker": lambda: q.why(last),
            "why, waits for another": lambda: q.why(waiting),
            "by tag": lambda: q.invocations(tags=["paper"]),
            "by state": lambda: q.invocations(state="failed"),
            "by time": lambda: q.invocations(until=time.time() - 3600),
            "by name, the oldest job": lambda: q.invocations(name="first"),
        }
        for title, ask in questions.items():
            taken = []
            for _ in range(5):
                began = time.perf_counter()
                ask()
                taken.append(time.perf_counter() - began)
            print(f"{title:<26}{1e3 * statistics.median(taken):10.1f} ms")


if __name__ == "__main__":
    main()
