"""`Executor.map` over 10,000 small calls, as it groups them and with one job each.

python benchmarks/executor_map.py
python benchmarks/executor_map.py --release 6d95d64      grouped calls, in turns with an earlier commit
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from peers.release import REPOSITORY, checked_out

from lakeshore import Dispatch, Executor, SyncQueue

CALLS = 10_000
ROUNDS = 3
TURNS = 5


def best_rate(chunksize: int | None) -> float:
    """Return the most calls a second, from the submit to the last result, with a worker thread."""
    rates = []
    with tempfile.TemporaryDirectory() as folder, Dispatch(Path(folder, "map.sqlite")) as plane:
        q = SyncQueue("map", dispatch=plane)
        with q.worker(), Executor(q) as executor:
            for _ in range(ROUNDS):
                began = time.perf_counter()
                results = list(executor.map(abs, range(CALLS), chunksize=chunksize))
                rates.append(len(results) / (time.perf_counter() - began))
    return max(rates)


def rate_of(package: Path) -> float:
    """Return the best rate of grouped calls in a new process, which imports lakeshore from a directory."""
    environment = dict(os.environ, PYTHONPATH=str(package))
    return float(subprocess.check_output([sys.executable, __file__, "--rate"], env=environment))


def main() -> None:
    """Print the best rates."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--release", metavar="COMMIT", help="compare with this commit")
    parser.add_argument("--rate", action="store_true", help="print only the rate of grouped calls")
    options = parser.parse_args()
    if options.rate:
        print(best_rate(None))
    elif options.release:
        with checked_out(options.release) as release:
            turns = [(rate_of(REPOSITORY), rate_of(release)) for _ in range(TURNS)]
        now, then = map(max, zip(*turns, strict=True))
        print(f"grouped {now:,.0f}/s, {options.release} {then:,.0f}/s; {now / then:.2f}x")
    else:
        grouped = best_rate(None)
        each = best_rate(1)
        print(f"grouped {grouped:,.0f}/s, one job each {each:,.0f}/s; {grouped / each:.0f}x")


if __name__ == "__main__":
    main()
