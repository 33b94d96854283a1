"""What save points cost comprehensions with cheap items, beside the same cell without these points.

python benchmarks/comprehensions.py [--rounds N]

Both forms run in turn in this process, and have the save points of `for` loops. Each ratio is the median of
the rounds, in CPU time.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import statistics
import sys
import time
from typing import Any
from unittest import mock

from lakeshore.cells.resume import rewrite
from lakeshore.cells.resume.flow import Flow
from lakeshore.cells.resume.loops import expressions
from lakeshore.cells.resume.session import ticking

START = "def f(x): return x + 1\nfew = [1, 2, 3]"
CELLS = {
    "a million cheap items": "r = [x * 2 for x in range(1_000_000)]",
    "a million cheap calls": "r = [f(x) for x in range(1_000_000)]",
    "with a condition": "r = [f(x) for x in range(1_000_000) if x % 100 == 0]",
    "two clauses": "r = [f(y) for x in range(2) for y in range(500_000)]",
    "nested": "r = [[f(y) for y in range(10)] for x in range(100_000)]",
    "a dict": "r = {x: f(x) for x in range(1_000_000)}",
    "a set": "r = {f(x) for x in range(1_000_000)}",
    "a sum": "r = sum(f(x) for x in range(1_000_000))",
    "a map": "r = list(map(f, range(1_000_000)))",
    "tiny comprehensions in a loop": "for _ in range(500_000):\n    r = [f(x) for x in few]",
}


def seconds(cell: str, *, has_points: bool) -> float:
    """Return the CPU time for running a cell once."""
    names: dict[str, Any] = {}
    exec(START, names)
    flow = Flow(names, "<cell>", lambda point: None, sys.exit)
    with flow.installed(), ticking(flow.tick), contextlib.ExitStack() as stack:
        for module in () if has_points else (rewrite, expressions):
            stack.enter_context(mock.patch.object(module, "has_loop", return_value=False))
        code = compile(flow.transform(ast.parse(cell)), "<cell>", "exec")
        began = time.process_time()
        exec(code, names)
        ended = time.process_time()
    names.clear()
    return ended - began


def main() -> None:
    """Print the ratio for each cell."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=31)
    rounds = range(parser.parse_args().rounds)
    for label, cell in CELLS.items():
        pairs = [(seconds(cell, has_points=False), seconds(cell, has_points=True)) for _ in rounds]
        ratio = statistics.median(saved / plain for plain, saved in pairs)
        print(f"{label}: {min(pairs)[0] * 1000:.0f} ms without save points; {ratio:.2f}x")


if __name__ == "__main__":
    main()
