"""scikit-learn's grid search on four local workers and on joblib's own four processes, in turns.

    python benchmarks/joblib_fits.py [--fits 60] [--workers 4]

Both have their processes started and scikit-learn imported before the clock runs. It prints the time of a
fit, each way's best total, and their ratio.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import joblib
from sklearn.datasets import load_digits
from sklearn.model_selection import GridSearchCV
from sklearn.svm import SVC

import lakeshore.joblib  # noqa: F401 - registers the backend

ROUNDS = 3


@contextmanager
def workers(n: int) -> Iterator[None]:
    """Run a worker with `n` places, each a process of its own."""
    command = [sys.executable, "-m", "lakeshore.daemon", "--queue", "grid", "--concurrency", str(n)]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        yield
    finally:
        process.terminate()
        process.wait()


def main() -> None:
    """Time the searches and print the ratio."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--fits", type=int, default=60, help="default 60")
    parser.add_argument("--workers", type=int, default=4, help="default 4")
    options = parser.parse_args()
    X, y = load_digits(return_X_y=True)
    grid = {"C": [1.0 + n / 100 for n in range(options.fits // 5)]}

    def search(backend: Any, n_jobs: int) -> tuple[float, Any]:
        with backend:
            began = time.perf_counter()
            found = GridSearchCV(SVC(gamma=0.01), grid, cv=5, n_jobs=n_jobs, refit=False).fit(X, y)
            return time.perf_counter() - began, found.cv_results_

    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as home:
        os.environ["LAKESHORE_HOME"] = home
        totals: dict[str, list[float]] = {"loky": [], "lakeshore": []}
        with workers(options.workers):
            for n in range(ROUNDS + 1):
                loky, expected = search(nullcontext(), options.workers)
                ours, found = search(joblib.parallel_config("lakeshore", queue="grid"), options.workers)
                if list(expected["mean_test_score"]) != list(found["mean_test_score"]):
                    raise SystemExit("the scores differ")
                if n:  # the first round starts the processes
                    totals["loky"].append(loky)
                    totals["lakeshore"].append(ours)
        seconds = expected["mean_fit_time"].mean() + expected["mean_score_time"].mean()
        best = {name: min(taken) for name, taken in totals.items()}
        shown = ", ".join(f"{name} {total:.2f} s" for name, total in best.items())
        print(
            f"{options.fits} fits of {1e3 * seconds:.0f} ms: {shown}; {best['lakeshore'] / best['loky']:.2f}x"
        )


if __name__ == "__main__":
    main()
