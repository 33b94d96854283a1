"""What the extension adds to the plain cells of a notebook, compared with a plain kernel.

python benchmarks/observing.py [everyday] [cells] [--rounds N]

One kernel has only loaded the extension, and another has also run a cell as a job. The kernels take turns
with each cell. ``everyday`` is the time of a whole notebook. ``cells`` is the CPU time of the cells that
observation would affect most, after a set-up call and a sweep on a thread. Needs pandas, matplotlib and
scikit-learn.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import platform
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from jupyter_client.manager import start_new_kernel
from peers.ranges import spread

LOAD = "%load_ext lakeshore"
SUBMIT = "%%lakeshore submit gpu --wait\njobs = [train(lr) for lr in (0.1, 0.2)]"
NOTEBOOKS = {"plain": [], "loaded": [LOAD], "run": [LOAD, "%%lakeshore run\nx = 1"]}
IMPORTS = """
import collections, copy, glob
import matplotlib.pyplot as plt, numpy as np, pandas as pd
from sklearn.linear_model import Ridge
"""
RECORDS = "[{'id': n, 'tokens': f'the {n} quick {n % 97} fox'.split(), 'meta': {'label': n % 3}} for n in "
READ = "size = sum(len(open(p).read()) for p in sorted(glob.glob('../data/*/*.txt')))"
EVERYDAY = [
    IMPORTS,
    """rng = np.random.default_rng(0)
df = pd.DataFrame(rng.normal(size=(1_000_000, 10)), columns=list('abcdefghij'))
df['city'] = [f'city {n}' for n in rng.integers(500, size=1_000_000)]""",
    "df.head()",
    "df.shape",
    "df['k'] = df.a * df.b",
    "df = df[df.c > -2].reset_index(drop=True)",
    "df.groupby('city').k.mean().head()",
    "fig, ax = plt.subplots(2, 2)\nfor a, c in zip(ax.flat, 'abcd'): a.hist(df[c], bins=50)",
    "model = Ridge().fit(df[list('abcd')], df.k)",
    f"records = {RECORDS}range(100_000)]",
    "records[0]",
    "counts = collections.Counter(t for r in records for t in r['tokens'])",
    "for r in records: r['n'] = len(r['tokens'])",
    "n = len(copy.deepcopy(records[:30_000]))",
    READ,
    "total = 0\nfor i in range(3_000_000):\n    total += i % 7",
    "for i in range(20_000): print('step', i, 'loss', 1 / (i + 1))",
    "1 + 1",
]
DATA = f"""
import copy, glob, numpy as np, pandas as pd
from sklearn import set_config
set_config(display='text')
df = pd.DataFrame(np.ones((10_000, 4)), columns=list('abcd'))
rows = {RECORDS}range(30_000)]
def train(lr):
    return lr
"""
CELLS = {
    "deepcopy": ["n = len(copy.deepcopy(rows))"] * 4,
    "small files": [READ] * 4,
    "small pandas cells": ["df = df.copy()\ndf['e'] = df.a * 2\nprint(df.e.mean())"] * 100,
}
N_FILES = 10_000

Times = dict[str, float]
"""The seconds of each kernel."""


class Kernel:
    """A kernel that has run some cells."""

    def __init__(self, folder: Path, cells: list[str]) -> None:
        folder.mkdir()
        env = {name: value for name, value in os.environ.items() if not name.startswith("LAKESHORE_")}
        env |= {"LAKESHORE_HOME": str(folder / "home"), "OMP_NUM_THREADS": "1"}
        # The kernelspec names the ``python`` on the PATH.
        env["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{env['PATH']}"
        self.has_extension = bool(cells)
        self._manager, self._client = start_new_kernel(cwd=folder, env=env, stderr=subprocess.DEVNULL)
        self._env = env
        for code in cells:
            self.run(code)

    def run(self, code: str) -> float:
        """Run a cell, and return the seconds until it has ended."""
        began = time.perf_counter()
        reply = self._client.execute_interactive(code, timeout=600, output_hook=lambda message: None)
        assert reply["content"]["status"] == "ok", reply["content"]
        return time.perf_counter() - began

    def cpu_seconds(self) -> float:
        """Return the CPU time of all the kernel's threads so far."""
        clock = {"now": "__import__('time').process_time()"}
        reply = self._client.execute_interactive("", silent=True, user_expressions=clock, timeout=600)
        return float(reply["content"]["user_expressions"]["now"]["data"]["text/plain"])

    def close(self) -> None:
        """Stop the kernel and its worker."""
        self._client.stop_channels()
        self._manager.shutdown_kernel(now=True)
        stop = [sys.executable, "-m", "lakeshore.cli", "worker", "stop", "--now"]
        subprocess.run(stop, env=self._env, capture_output=True, check=False)


@contextlib.contextmanager
def kernels_in(top: Path, names: list[str]) -> Iterator[dict[str, Kernel]]:
    """Start a kernel for each notebook, and load the extension in all but the plain one."""
    with contextlib.ExitStack() as stack:
        kernels = {}
        for name in names:
            folder = top / f"{name}-{time.monotonic_ns()}"
            kernels[name] = stack.enter_context(contextlib.closing(Kernel(folder, NOTEBOOKS[name])))
        yield kernels


def everyday(top: Path, names: list[str]) -> dict[str, Times]:
    """Return the time of the everyday notebook."""
    times: Times = defaultdict(float)
    with kernels_in(top, names) as kernels:
        for code in EVERYDAY:
            for name, kernel in kernels.items():
                times[name] += kernel.run(code)
    return {"an everyday notebook": times}


def cells(top: Path, names: list[str]) -> dict[str, Times]:
    """Return the CPU time of each kind of cell."""
    found: dict[str, Times] = {label: defaultdict(float) for label in CELLS}
    with kernels_in(top, names) as kernels:
        for kernel in kernels.values():
            kernel.run(DATA)
            if kernel.has_extension:
                kernel.run("%lakeshore worker start gpu")
                kernel.run(SUBMIT)
        for label, codes in CELLS.items():
            for quarter in range(4):
                for name, kernel in kernels.items():
                    before = kernel.cpu_seconds()
                    for code in codes[quarter::4]:
                        kernel.run(code)
                    found[label][name] += kernel.cpu_seconds() - before
    return found


def main() -> None:
    """Print each figure as a multiple of the plain kernel's in the same round."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("parts", nargs="*", default=["everyday", "cells"])
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    print(f"Python {platform.python_version()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
    with tempfile.TemporaryDirectory() as name:
        top = Path(name)
        for n in range(N_FILES):
            (top / f"data/{n % 100}").mkdir(parents=True, exist_ok=True)
            (top / f"data/{n % 100}/{n}.txt").write_text(f"review {n} " * 50)
        subprocess.run([sys.executable, "-c", IMPORTS], check=True)  # no kernel reads from a cold disk
        names = list(NOTEBOOKS)
        for measure in (each for each in (everyday, cells) if each.__name__ in options.parts):
            # The kernel that runs a cell first pays for cold caches, so the order changes in each round.
            rounds = [measure(top, names[:: (-1) ** n]) for n in range(options.rounds)]
            for label in rounds[0]:
                ratios = ([each[label][name] / each[label]["plain"] for each in rounds] for name in names[1:])
                figures = (f"{name} {spread(row)}" for name, row in zip(names[1:], ratios, strict=True))
                print(f"{label:22}{'; '.join(figures)}", flush=True)


if __name__ == "__main__":
    main()
