"""A sweep of 200 trivial calls beside an unchanged table of 100 MB in a module, in turns with a release.

    python benchmarks/module_table.py --release COMMIT [--rounds N] [--table KIND] [--worker KIND]

Each version has a kernel and a worker, which have imported the module and run one job. The two then take
turns at each way of sweeping, which is timed from the submitting cell to the last result. The CPU time is
that of the kernel and the worker. The last two rows are not sweeps, so each submit reads the table again.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import psutil
from peers.release import checked_out

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

from support.submitting import Submitter

N_CALLS = 200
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
    """Run the cells of one way once."""
    cpu_before = cpu_seconds(notebook)
    began = time.perf_counter()
    notebook.ok(*cells)
    elapsed = time.perf_counter() - began
    cpu = cpu_seconds(notebook) - cpu_before
    assert notebook.kernel.value("values") in ([0], list(range(N_CALLS)))
    return Times(elapsed, cpu)


@contextlib.contextmanager
def prepared(checkout: Path, module: str, options: argparse.Namespace) -> Iterator[Submitter]:
    """Yield a notebook with one version of lakeshore."""
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.closing(Submitter(Path(folder), options.worker, PYTHONPATH=str(checkout))) as notebook,
    ):
        files = {f"{module.replace('.', '/')}.py": TABLES[options.table]}
        point = "class Point(int):\n    pass"
        notebook.enter(files, f"import lakeshore, {module}", point, TRIAL.format(module=module))
        assert notebook.kernel.value("lakeshore.__file__").startswith(str(checkout))
        notebook.call("trial(0)")
        yield notebook


def row(notebooks: list[Submitter], cells: list[str], n_rounds: int) -> str:
    """Return the columns with the times of one way."""
    rounds = [[timed(notebook, cells) for notebook in notebooks] for _ in range(n_rounds)]
    ours, theirs = zip(*rounds, strict=True)
    elapsed = shown([each.elapsed for each in ours], [each.elapsed for each in theirs])
    cpu = shown([each.cpu for each in ours], [each.cpu for each in theirs])
    return f"{elapsed} | {cpu}"


def shown(ours: list[float], theirs: list[float]) -> str:
    """Return the median of the rounds' ratios, since a machine's speed drifts, and both median times."""
    ratio = statistics.median(new / max(old, 0.001) for new, old in zip(ours, theirs, strict=True))
    new, old = statistics.median(ours), statistics.median(theirs)
    return f"{ratio:.2f} ({1000 * new:.0f} ms against {1000 * old:.0f} ms)"


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release", metavar="COMMIT", required=True, help="the commit to compare with")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--table", choices=TABLES, default="array")
    parser.add_argument("--worker", choices=("thread", "process"), default="thread")
    parser.add_argument("--only-sweeps", action="store_true", help="leave out the last two rows")
    options = parser.parse_args()
    ways = list(WAYS.items())[: -2 if options.only_sweeps else None]
    print("| Module | Way | Elapsed time | CPU time |\n|---|---|---|---|")
    with checked_out(None) as present, checked_out(options.release) as release:
        for layout, module in LAYOUTS.items():
            with prepared(present, module, options) as ours, prepared(release, module, options) as theirs:
                for way, cells in ways:
                    code = [cell.format(module=module) for cell in cells]
                    times = row([ours, theirs], code, options.rounds)
                    print(f"| {layout} | {way} | {times} |", flush=True)


if __name__ == "__main__":
    main()
