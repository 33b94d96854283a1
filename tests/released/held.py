"""What fa3eebf8 added to stores: `auto`, variables left with a worker, snapshots and sweeps of a cell.

That release left these jobs in the namespace ``held``:

- ``built`` created large variables, and ``changed`` modified parts of them.
- ``swept`` is a sweep over two learning rates, and ``short`` ran under `auto`.
- ``crashed`` died in the fourth pass of a loop. Its first attempt collected upper-case letters, and any later
  attempt collects lower-case ones.

``python held.py`` finishes this work in the store of ``LAKESHORE_HOME``. Every later release prints what
``fa3eebf8/held.txt`` holds. `auto` has been removed, but its jobs still load.
"""

import os
import subprocess
import sys

from cells import last_line

NOTEBOOKS = {
    "held": [
        "%lakeshore load changed",
        "print(float(w.sum()), model['w'] is w, model['head'].tolist(), float(df.b.sum()), end=' ')",
        "print(len(rows), rows[5])",
    ],
    "sweep": [
        "%lakeshore load swept",
        "table = %lakeshore table swept",
        "print(loss, sorted(table.lr.tolist()))",
    ],
    "stored under auto": ["%lakeshore load short", "print(answer)"],
    "snapshot": ["%lakeshore load crashed --now", "print(seen)"],
    "resumed": [
        "%lakeshore requeue crashed --resume",
        "%lakeshore worker start gpu --detach",
        "%lakeshore load crashed",
        "print(seen, total)",
    ],
}

if __name__ == "__main__":
    os.environ.update(LAKESHORE_NAMESPACE="held", LAKESHORE_LARGE_VARIABLE="1M")
    try:
        for title, cells in NOTEBOOKS.items():
            print(f"> {title}: {last_line(*cells)}")
    finally:
        stop = [sys.executable, "-m", "lakeshore.cli", "worker", "stop", "--now"]
        subprocess.run(stop, capture_output=True)
