"""A sweep of 200 trivial calls beside an unchanged table of 100 MB in a module, in turns with a release.

    python benchmarks/module_table.py --release COMMIT [--rounds N] [--table KIND] [--worker KIND]

Each round starts a kernel and a worker, imports the module, and runs one job. It then times each way of
sweeping, from the submitting cell to the last result. The CPU time is that of the kernel and the worker's
processes. The last two rows are not sweeps: each separate submit must read the table again.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import psutil
from peers.release import checked_out

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

from support.submitting import Submitter

N_CALLS = 200
N_REPEATS = 3
TABLES = {
    "array": "import numpy as np\nTABLE = np.arange(12_500_000.0)",
    "frame": "import numpy, pandas\nTABLE = pandas.DataFrame(numpy.arange(12_500_000.0).reshape(-1, 10))",
    "tensor": "import torch\nTABLE = torch.arange(12_500_000, dtype=torch.float64)",
}
LAYOUTS = {"beside the notebook": "tables", "editable": "lab.tables"}
TRIAL = "def trial(x):\n    import {module} as tables\n    return int(x) if len(tables.TABLE) else None"
CALLS = f"for x in range({N_CALLS})"
RESULTS = "values = [q.result(id) for id in ids]"
WAYS = {
    "`--grid`": [f"%%lakeshore submit q -q -o ids --grid x=range({N_CALLS})\n{TRIAL}", RESULTS],
    "a comprehension": [f"%%lakeshore submit q -q\nids = [trial(x) {CALLS}]", RESULTS],
    "objects as arguments": [f"%%lakeshore submit q -q\nids = [trial(Point(x)) {CALLS}]", RESULTS],
    "`submit_many`": [f"ids = q.submit_many(thunk(trial, x) {CALLS})", RESULTS],
    "`Executor.map`": [f"values = list(lakeshore.Executor(q).map(trial, range({N_CALLS})))"],
    "a single submit": ["%%lakeshore submit q -q\nid = trial(0)", "values = [q.result(id)]"],
    "a loop of `q.submit`": [f"ids = [q.submit(thunk(trial, x)) {CALLS}]", RESULTS],
}


class Times(NamedTuple):
    """The seconds of one sweep."""

    elapsed: float
    cpu: float


def cpu_seconds(notebook: Submitter) -> float:
    """Return the CPU time that the kernel and its descendants have used so far."""
    kernel = psutil.Process(notebook.kernel.process().pid)
    return sum(sum(each.cpu_times()[:4]) for each in (kernel, *kernel.children(recursive=True)))


def timed(notebook: Submitter, cells: list[str]) -> Times:
    """Run the cells of one way several times, and return the mean."""
    cpu_before = cpu_seconds(notebook)
    began = time.perf_counter()
    notebook.ok(*cells * N_REPEATS)
    elapsed = time.perf_counter() - began
    cpu = cpu_seconds(notebook) - cpu_before
    assert notebook.kernel.value("values") in ([0], list(range(N_CALLS)))
    return Times(elapsed / N_REPEATS, cpu / N_REPEATS)


def one_round(checkout: Path, module: str, options: argparse.Namespace) -> dict[str, Times]:
    """Return the times of each way."""
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.closing(Submitter(Path(folder), options.worker, PYTHONPATH=str(checkout))) as notebook,
    ):
        files = {f"{module.replace('.', '/')}.py": TABLES[options.table]}
        point = "class Point(int):\n    pass"
        notebook.enter(files, f"import lakeshore, {module}", point, TRIAL.format(module=module))
        assert notebook.kernel.value("lakeshore.__file__").startswith(str(checkout))
        notebook.call("trial(0)")
        return {
            way: timed(notebook, [cell.format(module=module) for cell in cells])
            for way, cells in WAYS.items()
        }


def shown(ours: list[float], theirs: list[float]) -> str:
    """Return the ratio of the medians, and both of them."""
    new, old = statistics.median(ours), statistics.median(theirs)
    return f"{new / old:.2f} ({1000 * new:.0f} ms against {1000 * old:.0f} ms)"


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release", metavar="COMMIT", required=True, help="the commit to compare with")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--table", choices=TABLES, default="array")
    parser.add_argument("--worker", choices=("thread", "process"), default="thread")
    options = parser.parse_args()
    print("| Module | Way | Elapsed time | CPU time |\n|---|---|---|---|")
    with checked_out(None) as present, checked_out(options.release) as release:
        for layout, module in LAYOUTS.items():
            rounds = [
                [one_round(each, module, options) for each in (present, release)]
                for _ in range(options.rounds)
            ]
            for way in WAYS:
                ours, theirs = ([pair[side][way] for pair in rounds] for side in (0, 1))
                elapsed = shown([each.elapsed for each in ours], [each.elapsed for each in theirs])
                cpu = shown([each.cpu for each in ours], [each.cpu for each in theirs])
                print(f"| {layout} | {way} | {elapsed} | {cpu} |", flush=True)


if __name__ == "__main__":
    main()
