"""Submit and fetch a PyTorch model, beside `torch.save` and `torch.load`. Neither ratio should exceed 1.5.

python benchmarks/model_transfer.py [--megabytes 1000] [--rounds 3]
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import tempfile

from jupyter_client.manager import start_new_kernel
from peers.ranges import spread
from run_cell import milliseconds

SET_UP = """
%load_ext lakeshore
import torch

def build():
    return torch.nn.Sequential(*(torch.nn.Linear(2000, 2000) for _ in range({megabytes} // 16)))

def depth(model):
    return len(model)
"""
SUBMIT = "%%lakeshore submit nobody\njob = depth(model)"  # no worker competes for the cores
BUILD = "%%lakeshore submit bench --wait\nbuilt = build()"


def main() -> None:
    """Time both directions in turns with PyTorch's own, with new weights each time, and print the medians."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    pairs: dict[str, list[tuple[float, float]]] = {"submit": [], "fetch": []}
    with tempfile.TemporaryDirectory() as folder:
        os.environ.update(LAKESHORE_HOME=folder)
        manager, kernel = start_new_kernel(cwd=folder, stderr=subprocess.DEVNULL)
        try:
            milliseconds(kernel, SET_UP.format(megabytes=options.megabytes))
            milliseconds(kernel, "%lakeshore worker start bench")
            milliseconds(kernel, "model = torch.nn.Sequential()")
            milliseconds(kernel, SUBMIT)
            milliseconds(kernel, BUILD)
            for _ in range(options.rounds):
                milliseconds(kernel, "model = None; model = build()")
                save = milliseconds(kernel, "torch.save(model, 'model.pt')")
                pairs["submit"].append((save, milliseconds(kernel, SUBMIT)))
                milliseconds(kernel, "model = None")
                load = milliseconds(kernel, "model = torch.load('model.pt', weights_only=False)")
                milliseconds(kernel, "model = None")
                pairs["fetch"].append((load, milliseconds(kernel, "model = %lakeshore result built")))
        finally:
            kernel.stop_channels()
            manager.shutdown_kernel(now=True)
    for label, times in pairs.items():
        plain, ours = map(statistics.median, zip(*times, strict=True))
        ratio = spread([ours / plain for plain, ours in times])
        print(f"{label}: PyTorch {plain:.0f} ms, lakeshore {ours:.0f} ms; ratio {ratio}")


if __name__ == "__main__":
    main()
