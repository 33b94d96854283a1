"""What snapshots cost a cell that trains a 330 MB model with AdamW, beside the same cell with `--no-resume`.

With `--submit`, the loop is in a function, which is submitted with and without `--resume`.

python benchmarks/snapshots.py [--minutes N] [--submit]
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import textwrap
import time
from pathlib import Path
from typing import Any

from jupyter_client.manager import start_new_kernel
from large_model import BUILD, IMPORTS
from run_cell import milliseconds

MAGIC = "%%lakeshore run bench --fresh"
# The time between two iterations is that of the save point. Measuring it within the cell keeps the varying
# speed of the training steps out of the result.
TRAIN = """
import time
model.train()
gaps, steps = [], []
began = ended = time.time()
while time.time() - began < {seconds}:
    started = time.time()
    gaps.append(started - ended)
    x = torch.randint(999, (1, 64))
    model(x, labels=x).loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    ended = time.time()
    steps.append(ended - started)
pauses = ", ".join(f"{{gap:.1f}} s" for gap in gaps if gap > 0.1) or "none"
total = ended - began
report = f"{{sum(gaps):.1f}} s of {{total:.0f}} s ({{sum(gaps) / total:.1%}}) between steps"
report += f" of {{sum(steps) / len(steps):.2f}} s; pauses: {{pauses}}"
_ = open("report", "w").write(report)
"""
ARITHMETIC = "total = 0\nfor i in range(20_000_000):\n    total += i"
NESTED = "import math\nfor i in range(3_000_000):\n    for j in range(3):\n        x = math.sqrt(i)"
CALLS = "import math\nfor i in range(10_000_000):\n    x = math.sqrt(i)"


def _train(client: Any, folder: str, flags: str, seconds: float) -> None:
    cell = f"{MAGIC} {flags}\n{TRAIN.format(seconds=seconds)}"
    reply = client.execute_interactive(cell, output_hook=lambda message: None, timeout=seconds + 300)
    assert reply["content"]["status"] == "ok", reply["content"]
    print(f"training {flags or 'with snapshots'}: {Path(folder, 'report').read_text()}")


def _train_submitted(client: Any, folder: str, flags: str, seconds: float) -> None:
    """Also report the job's time outside its loop, which includes preparing for snapshots."""
    body = textwrap.indent(BUILD + TRAIN.format(seconds=seconds), "    ")
    function = f"def train():{body}    return total\n"
    cell = f"%%lakeshore submit bench -q --wait --result in_loop {flags}\n{function}job = train()"
    began = time.monotonic()
    reply = client.execute_interactive(cell, output_hook=lambda message: None, timeout=seconds + 300)
    assert reply["content"]["status"] == "ok", reply["content"]
    total = time.monotonic() - began
    in_loop = client.execute_interactive("", user_expressions={"it": "in_loop"})["content"][
        "user_expressions"
    ]
    outside = total - float(in_loop["it"]["data"]["text/plain"])
    report = Path(folder, "report").read_text()
    print(f"submitted {flags or 'without --resume'}: {report}; {outside:.1f} s outside the loop")


def _compare_loop(client: Any, label: str, code: str) -> None:
    """Show what testing for a due snapshot costs a loop that does almost nothing else."""
    cells = (f"{MAGIC} --no-resume\n{code}", f"{MAGIC}\n{code}")
    rounds = [[milliseconds(client, cell) for cell in cells] for _ in range(3)]
    without, saved = map(min, zip(*rounds, strict=True))
    print(f"{label}: {without:.0f} ms with --no-resume, {saved:.0f} ms by default; {saved / without:.2f}x")


def main() -> None:
    """Run the cells in one kernel, with a worker on this machine."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=5.0)
    parser.add_argument("--submit", action="store_true")
    options = parser.parse_args()
    seconds = options.minutes * 60
    with tempfile.TemporaryDirectory() as folder:
        os.environ.update(LAKESHORE_HOME=folder, OMP_NUM_THREADS="1")
        manager, client = start_new_kernel(cwd=folder, stderr=subprocess.DEVNULL)
        try:
            milliseconds(client, "%load_ext lakeshore")
            if options.submit:
                milliseconds(client, f"{IMPORTS}\n%lakeshore worker start bench --detach")
                for flags, duration in (("", 1), ("", 20), ("--resume", seconds)):  # the first one imports
                    _train_submitted(client, folder, flags, duration)
                return
            _compare_loop(client, "a loop of additions", ARITHMETIC)
            _compare_loop(client, "a loop of calls", CALLS)
            _compare_loop(client, "nested loops of calls", NESTED)
            milliseconds(client, IMPORTS)
            milliseconds(client, f"{MAGIC}\n{BUILD}")
            _train(client, folder, "--no-resume", 30)
            _train(client, folder, "", seconds)
        finally:
            client.stop_channels()
            manager.shutdown_kernel(now=True)
            stop = [sys.executable, "-m", "lakeshore.cli", "worker", "stop", "--now"]
            subprocess.run(stop, capture_output=True, check=False)


if __name__ == "__main__":
    main()
