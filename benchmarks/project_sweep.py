"""A sweep of 200 trivial calls from a project of 50 modules, in turns with another checkout.

    python benchmarks/project_sweep.py OTHER_CHECKOUT [ROUNDS]

Each round starts a kernel and a worker, runs one job that needs no module, and then times two sweeps from the
submitting cell to the last result. The table has this checkout's median times as ratios to the other's.
"""

from __future__ import annotations

import contextlib
import itertools
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests"))

from support.submitting import Submitter  # noqa: E402 - it is found through the line above

N_MODULES = 50
N_CALLS = 200
MARK = "only-in-the-source"
LAYOUTS = {  # the package, and the notebook's cell
    "beside the notebook": ("pkg", "from pkg.m0 import f0\ndef trial(x):\n    return f0(x)"),
    "editable": ("lab", "from lab.m0 import f0\ndef trial(x):\n    return f0(x)"),
}


class Round(NamedTuple):
    """The seconds of both sweeps, and how often the store has one module's source."""

    first: float
    second: float
    n_copies: int


def project(package: str) -> dict[str, str]:
    """Return modules of 20 functions each. The first imports all others."""
    body = "".join(f"def f{n}(x, scale=2):\n    y = x * scale\n    return y + RATE\n\n" for n in range(20))
    files = {f"{package}/m{n}.py": f"RATE = {n}\n{body}" for n in range(N_MODULES)}
    files[f"{package}/m0.py"] += "".join(f"from . import m{n}\n" for n in range(1, N_MODULES))
    files[f"{package}/m0.py"] += f"# {MARK}\n"
    return files | {f"{package}/__init__.py": ""}


def measure(checkout: Path, layout: str, worker: str) -> Round:
    """Run one round."""
    package, cell = LAYOUTS[layout]
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        with contextlib.closing(Submitter(root, worker, PYTHONPATH=str(checkout))) as notebook:
            notebook.enter(project(package), cell, "def nothing():\n    pass")
            notebook.call("nothing()")
            seconds = []
            for _ in range(2):
                began = time.perf_counter()
                results = notebook.call(f"[trial(x) for x in range({N_CALLS})]")
                seconds.append(time.perf_counter() - began)
                assert results == [2 * x for x in range(N_CALLS)]
            stored = b"".join(file.read_bytes() for file in (root / "home").rglob("*") if file.is_file())
    return Round(seconds[0], seconds[1], stored.count(MARK.encode()))


def main(other: str, n_rounds: str = "5") -> None:
    """Print the table."""
    print("| Package | Worker | First sweep | Second sweep | Copies of a source |\n|---|---|---|---|---|")
    for layout, worker in itertools.product(LAYOUTS, ("thread", "process")):
        pairs = [
            [measure(each, layout, worker) for each in (ROOT, Path(other))] for _ in range(int(n_rounds))
        ]
        cells = []
        for sweep in (0, 1):
            ours, theirs = (statistics.median(pair[side][sweep] for pair in pairs) for side in (0, 1))
            cells.append(f"{ours / theirs:.2f} ({ours:.2f} s)")
        print(f"| {layout} | {worker} | {' | '.join(cells)} | {pairs[0][0].n_copies} |", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
