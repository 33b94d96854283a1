"""`Executor.map` over 10,000 small calls, as it groups them and with one job each.

python benchmarks/executor_map.py
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path

from lakeshore import Dispatch, Executor, SyncQueue

CALLS = 10_000
ROUNDS = 3


def rate(executor: Executor, chunksize: int | None) -> float:
    """Return the calls a second, from the submit to the last result."""
    began = time.perf_counter()
    results = list(executor.map(abs, range(CALLS), chunksize=chunksize))
    return len(results) / (time.perf_counter() - began)


def main() -> None:
    """Run both in turns with a worker thread, and print the best rates."""
    with tempfile.TemporaryDirectory() as folder, Dispatch(Path(folder, "map.sqlite")) as plane:
        q = SyncQueue("map", dispatch=plane)
        with q.worker(), Executor(q) as executor:
            rounds = [(rate(executor, None), rate(executor, 1)) for _ in range(ROUNDS)]
    grouped, each = map(max, zip(*rounds, strict=True))
    print(f"grouped {grouped:,.0f}/s, one job each {each:,.0f}/s; {grouped / each:.0f}x")


if __name__ == "__main__":
    main()
