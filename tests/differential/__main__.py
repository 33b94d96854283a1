"""Run the cases, and count their outcomes."""

import argparse
import functools
import multiprocessing
import os
import sys
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor

# Before the libraries are imported, since a process with threads cannot be forked.
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", POLARS_MAX_THREADS="1")

from differential import cases, forks, formats


def main():
    parser = argparse.ArgumentParser(prog="python -m differential")
    parser.add_argument("--cases", type=int, default=30, help="the number of cases")
    parser.add_argument("--seed", type=int, default=0, help="the seed of the first case")
    parser.add_argument("--processes", type=int, default=2, help="the number of cases that run at once")
    options = parser.parse_args()

    forks.import_everything()
    run_case = functools.partial(cases.run_case, samples=forks.in_fork(formats.samples))
    seeds = range(options.seed, options.seed + options.cases)
    by_edit = defaultdict(Counter)
    with ProcessPoolExecutor(options.processes, multiprocessing.get_context("fork")) as pool:
        for result in pool.map(run_case, seeds):
            by_edit[result.edit_kind][result.outcome] += 1
            if result.description:
                print(f"==== seed {result.seed}: {result.outcome}\n{result.description}", flush=True)

    for kind, counts in sorted(by_edit.items()):
        print(f"edit {kind}: {_summary(counts)}")
    total = sum(by_edit.values(), Counter())
    n_failed = sum(total[outcome] for outcome in cases.FAILURES)
    print(f"{_summary(total)}; {n_failed} failed")
    return 1 if n_failed else 0


def _summary(counts):
    outcomes = ", ".join(f"{count} {outcome}" for outcome, count in counts.most_common())
    return f"{counts.total()} cases ({outcomes})"


sys.exit(main())
