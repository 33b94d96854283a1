"""Many small cells in one durable kernel, beside a plain one. Does their latency grow during the day?

python benchmarks/long_day.py [steady] [pauses] [--cells N]

The cells define variables, functions and classes under new names, change them, and look at them. ``steady``
sends each cell as soon as the previous one has ended. With ``pauses``, the kernel is saved after each cell,
and the next one may have to wait for that. The exit code is 1 if the 95th percentile of the last 200 cells is
more than twice that of the first 200.
"""

from __future__ import annotations

import argparse
import random
import statistics
import sys
import time
from typing import NamedTuple

from kernel import project, seconds

WINDOW = 200
MOST_GROWTH = 2.0
PAUSES = (0.15, 0.3, 0.5)
"""Seconds. Longer pauses would only hide more of each save."""
CELLS = (
    "values_{n} = [random.random() for _ in range(50)]",
    "def scale_{n}(x):\n    return math.sqrt(x) * {n}",
    "total_{n} = sum(map(scale_{n}, values_{n}))",
    "total_{n}",
    "config_{n} = {{'lr': 0.1, 'layers': [{n}, 10], 'name': 'run {n}'}}",
    "for step in range(5):\n    log.append(scale_{n}(step))",
    "print(len(log), max(values_{n}))",
    "class Model:\n    def predict(self, x):\n        return x + {n}\nmodel = Model()",
    "model.predict(total_{n})",
    "sorted(values_{n})[:3]",
)


class Sample(NamedTuple):
    """The pause before a cell, its seconds in each kernel, and the CPU time of the durable one until then."""

    pause: float
    plain: float
    durable: float
    cpu: float


def day(n_cells: int, *, has_pauses: bool) -> list[Sample]:
    """Run the cells. To save time, only every tenth cell between the two measured windows has a pause."""
    pauses = random.Random(0)
    samples = []
    with project() as (_, notebook):
        plain = notebook("plain.ipynb", "python3")
        durable = notebook()
        process = durable.process()
        for kernel in (plain, durable):
            seconds(kernel, "import math, random\nlog = []")
        for index in range(n_cells):
            n, kind = divmod(index, len(CELLS))
            code = CELLS[kind].format(n=n)
            is_measured = not WINDOW <= index < n_cells - WINDOW
            pause = pauses.choice(PAUSES) if has_pauses and (is_measured or kind == 0) else 0.0
            time.sleep(pause)
            taken = seconds(durable, code)
            samples.append(Sample(pause, seconds(plain, code), taken, sum(process.cpu_times()[:2])))
    return samples


def figures(samples: list[Sample]) -> dict[str, float]:
    """Return the seconds that describe a window."""
    pauses, plain, durable, cpu = zip(*samples, strict=True)
    after = {
        pause: [each.durable for each in samples if each.pause == pause]
        for pause in PAUSES
        if pause in pauses
    }
    return {
        "plain, median": statistics.median(plain),
        "plain, 95th percentile": statistics.quantiles(plain, n=20)[-1],
        "durable, median": statistics.median(durable),
        "durable, 95th percentile": statistics.quantiles(durable, n=20)[-1],
        **{f"  after a pause of {pause} s": statistics.quantiles(after[pause], n=20)[-1] for pause in after},
        "durable, CPU time per cell": (cpu[-1] - cpu[0]) / (len(cpu) - 1),
    }


def main() -> int:
    """Print the figures of the first and the last cells, and return the exit code."""
    stages = {"steady": False, "pauses": True}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("stages", nargs="*", default=list(stages))
    parser.add_argument("--cells", type=int, default=1500)
    options = parser.parse_args()
    has_grown = False
    print(f"{'':36} {'first, ms':>10} {'last, ms':>10} {'ratio':>6}")
    for stage in options.stages:
        samples = day(options.cells, has_pauses=stages[stage])
        first = figures(samples[:WINDOW])
        last = figures(samples[-WINDOW:])
        ratios = {label: last[label] / first[label] for label in first}
        for label, ratio in ratios.items():
            print(f"{stage:7} {label:28} {1000 * first[label]:10.1f} {1000 * last[label]:10.1f} {ratio:6.2f}")
        has_grown |= ratios["durable, 95th percentile"] > MOST_GROWTH
    return int(has_grown)


if __name__ == "__main__":
    sys.exit(main())
