"""The time of ``lakeshore kernel run -c 1`` on a running kernel, compared with ``jupyter run --existing``.

python benchmarks/kernel_run.py [--rounds N]

The commands take turns, and ``jupyter run`` gets a plain ipykernel. The program fails unless that is slowest.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import time
from pathlib import Path

from kernel import project

PROGRAMS = Path(sys.executable).parent


def seconds(command: list[object]) -> float:
    """Return the time of a command that prints 1."""
    started_at = time.perf_counter()
    done = subprocess.run(list(map(str, command)), input=b"1", capture_output=True, check=True)
    assert done.stdout.strip() == b"1", done
    return time.perf_counter() - started_at


def main() -> int:
    """Print the medians and their ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=20)
    n_rounds = parser.parse_args().rounds
    with project() as (_, notebook):
        plain = notebook("plain.ipynb", kernel="python3")
        opened = notebook("open.ipynb")
        closed = notebook("closed.ipynb")
        for each in (plain, opened, closed):
            each.ok("x = 1")
        closed.close()
        commands = {
            "jupyter run --existing": [
                PROGRAMS / "jupyter",
                "run",
                "--existing",
                plain.manager.connection_file,
            ],
            "kernel run, open notebook": [PROGRAMS / "lakeshore", "kernel", "run", opened.path, "-c", "1"],
            "kernel run, closed notebook": [PROGRAMS / "lakeshore", "kernel", "run", closed.path, "-c", "1"],
        }
        first = [seconds(command) for command in commands.values()]
        rounds = [[seconds(command) for command in commands.values()] for _ in range(n_rounds)]
    medians = [statistics.median(times) for times in zip(*rounds, strict=True)]
    for name, median, once in zip(commands, medians, first, strict=True):
        print(f"{name:28} {median:.3f} s, ratio {median / medians[0]:.2f} (the first time: {once:.3f} s)")
    return int(max(medians) > medians[0])


if __name__ == "__main__":
    sys.exit(main())
