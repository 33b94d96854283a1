"""What large tables cost in a durable kernel: the CPU time of glances, and the memory of a save.

python benchmarks/glances.py [cpu] [memory] [--gigabytes 4] [--strings object] [--release COMMIT]

``cpu`` runs ten glances in a minute, first in an earlier commit and then in this checkout. It counts all of
lakeshore's processes until the last glance is saved. ``memory`` uses a quarter of the data.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from kernel import project
from support.processes import processes_of

ROOT = Path(__file__).resolve().parents[1]
GLANCES = ("df.head()", "df.shape", "1 + 1", "df.dtypes", "df.tail(3)") * 2
PAUSE_SECONDS = 6
PANDAS = """
import pandas as pd, pyarrow as pa
rows = size // (155 if strings == 'object' else 100)
def texts(most):
    return pd.Series(pa.array(rng.integers(most, size=rows)).cast('large_string'), dtype='string[pyarrow]')
df = pd.DataFrame(rng.random((4, rows)).T, columns=['price', 'tax', 'x', 'y'], copy=False)
df['quantity'] = rng.integers(100, size=rows)
df['rating'] = pd.arrays.IntegerArray(rng.integers(5, size=rows), rng.random(rows) < 0.1)
df['customer'] = ('customer number ' + texts(10**8)).astype(strings)
for name, count in (('city', 500), ('status', 5)):
    df[name] = pd.Categorical.from_codes(rng.integers(count, size=rows), [f'c{n}' for n in range(count)])
for name in ('ordered', 'shipped'):
    df[name] = rng.integers(10**9, size=rows).view('datetime64[s]')
pa.default_memory_pool().release_unused()
size = int(df.memory_usage(deep=True).sum())
"""
POLARS = """
import polars as pl
n = pl.int_range(size // 67).hash() % 10**8
df = pl.select(
    id=n, price=n / 7, customer=pl.format('customer number {}', n),
    city=(n % 500).cast(str).cast(pl.Categorical), ordered=n.cast(pl.Datetime('ms')),
)
"""
WITH_VIEWS = {
    "NumPy": "data = rng.random((size // 80, 10))\nviews = data[:, :-1], data[:, -1], data[::2]",
    "pandas": PANDAS + "views = df['price'], df[1000:], df.rename(columns=str.upper)",
    "polars": POLARS + "views = df['price'], df.drop('id'), df.rename(str.upper)",
}


def prepared(kernel: Any, gigabytes: float, strings: str) -> Any:
    """Define what the cells above need."""
    kernel.ok("import numpy as np\nrng = np.random.default_rng(0)")
    kernel.ok(f"size = {int(gigabytes * 1e9)}\nstrings = {strings!r}")
    return kernel


def glance_seconds(gigabytes: float, strings: str) -> float:
    """Return the CPU seconds of the glances, with the lakeshore that PYTHONPATH names."""
    with project() as (_, notebook):
        kernel = prepared(notebook(), gigabytes, strings)
        assert os.environ["PYTHONPATH"] in kernel.ok("__import__('lakeshore').__file__")
        assert abs(int(kernel.ok(PANDAS + "size")) / 1e9 / gigabytes - 1) < 0.1
        kernel.wait_until_saved()
        processes = processes_of(os.environ["LAKESHORE_HOME"])
        before = sum(sum(each.cpu_times()[:2]) for each in processes)
        for code in GLANCES:
            kernel.ok(code)
            time.sleep(PAUSE_SECONDS)
        kernel.wait_until_saved()
        return sum(sum(each.cpu_times()[:2]) for each in processes) - before


def compare_cpu(release: str) -> None:
    """Run the glances in both versions."""
    with tempfile.TemporaryDirectory() as earlier:
        archive = subprocess.check_output(["git", "archive", release, "lakeshore"], cwd=ROOT)
        subprocess.run(["tar", "-x"], input=archive, cwd=earlier, check=True)
        command = [sys.executable, __file__, *sys.argv[1:], "--child"]
        old, new = (
            float(subprocess.check_output(command, env={**os.environ, "PYTHONPATH": str(path)}))
            for path in (earlier, ROOT)
        )
    print(f"CPU seconds of ten glances: {old:.1f} in {release}, {new:.1f} now, ratio {new / old:.3f}")


def measure_memory(library: str, gigabytes: float, strings: str) -> None:
    """Print the memory during the first save and after a recovery, relative to the size of the data."""
    with project() as (_, notebook):
        kernel = prepared(notebook(), gigabytes, strings)
        kernel.ok(f"import {library.lower()}")
        process = kernel.process()
        empty = process.memory_info().rss
        size = int(kernel.ok(WITH_VIEWS[library] + "\n__import__('time').sleep(2)\nsize"))
        before = peak = process.memory_info().rss
        while kernel.survey().n_unsaved:
            peak = max(peak, process.memory_info().rss)
            time.sleep(0.01)
        kernel.kill()
        kernel.ok("len(views)", "__import__('time').sleep(2)")  # allocators release memory with a delay
        recovered = (kernel.process().memory_info().rss - empty) / size
        saving = 1 + (peak - before) / size
        print(f"{library} with three views: {saving:.2f} while saving, {recovered:.2f} after a recovery")


def main() -> None:
    """Run the stages, and print their figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("stages", nargs="*", default=["cpu", "memory"])
    parser.add_argument("--gigabytes", type=float, default=4)
    parser.add_argument("--strings", default="str", help="their dtype, which was `object` before pandas 3")
    parser.add_argument("--release", default="02f8a203")
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.child:
        print(glance_seconds(options.gigabytes, options.strings))
        return
    if "cpu" in options.stages:
        compare_cpu(options.release)
    for library in WITH_VIEWS if "memory" in options.stages else ():
        measure_memory(library, options.gigabytes / 4, options.strings)


if __name__ == "__main__":
    main()
