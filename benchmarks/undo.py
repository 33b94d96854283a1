"""How often an undo is available, with one second between cells, while other programs keep all cores busy.

python benchmarks/undo.py [small] [large] [--undos N] [--megabytes N] [--programs N]

It needs pandas. The program fails if fewer than 95 % of the undos over small data are available.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator

from kernel import Figures, project, seconds

PAUSE_SECONDS = 1.0
AVAILABLE = "% of the undos available"
TARGET = 95
STEPS = ("means = df.mean()", "df['k'] = df.a * len(notes)", "df.head()", "notes.append(df.shape)")
MISTAKES = ("df = df.head()", "df['a'] = 0.0", "notes.clear()", "del df")
CHECK = "print(df.shape, df.a.iloc[-1], notes)"


@contextlib.contextmanager
def other_work(n_programs: int) -> Iterator[None]:
    """Keep some programs computing during the block."""
    with contextlib.ExitStack() as stack:
        for _ in range(n_programs):
            program = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(program.kill)
        yield


def availability(megabytes: int, n_undos: int) -> Figures:
    """Alternate a step of work with a mistake and its undo. The first mistake follows the loading."""
    load = (
        f"df = pd.DataFrame(np.random.default_rng(0).random(({(megabytes << 20) // 80}, 10)), "
        "columns=list('abcdefghij'))\nnotes = ['loaded']"
    )
    with project() as (_, notebook):
        kernel = notebook()
        kernel.ok("import numpy as np, pandas as pd")
        steps = itertools.cycle(STEPS)
        step = load
        results = []
        waits = []
        for mistake in itertools.islice(itertools.cycle(MISTAKES), n_undos):
            time.sleep(PAUSE_SECONDS)
            expected = kernel.run(f"{step}\n{CHECK}").stdout
            time.sleep(PAUSE_SECONDS)
            waits.append(seconds(kernel, mistake))
            time.sleep(PAUSE_SECONDS)
            results.append(kernel.run("%lakeshore undo").status == "ok")
            if results[-1]:
                assert kernel.run(CHECK, store_history=False).stdout == expected
            step = next(steps) if results[-1] else load
        yield AVAILABLE, 100 * statistics.mean(results)
        yield "first cell after loading can be undone (1 is yes)", results[0]
        yield "seconds of a mistake with its wait, median", statistics.median(waits)
        yield "seconds of a mistake with its wait, slowest", max(waits)


def main() -> None:
    """Run the stages, and print their figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("stages", nargs="*", default=["small", "large"])
    parser.add_argument("--undos", type=int, default=40)
    parser.add_argument("--megabytes", type=int, default=500, help="the size of the data in `large`")
    parser.add_argument("--programs", type=int, default=os.cpu_count(), help="how many compute meanwhile")
    options = parser.parse_args()
    is_missed = False
    for name in options.stages:
        with other_work(options.programs):
            figures = dict(availability({"small": 1, "large": options.megabytes}[name], options.undos))
        for label, figure in {**figures, "load average": os.getloadavg()[0]}.items():
            print(f"{name:7} {label:52} {figure:8.2f}", flush=True)
        is_missed |= name == "small" and figures[AVAILABLE] < TARGET
    sys.exit(is_missed)


if __name__ == "__main__":
    main()
