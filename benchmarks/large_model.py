"""What `%%lakeshore run` adds to cells that use a 330 MB model, beside a plain kernel. Downloads nothing.

python benchmarks/large_model.py [--pause SECONDS]
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from typing import Any

import psutil
from jupyter_client.manager import start_new_kernel
from peers.ranges import spread
from run_cell import milliseconds

MAGIC = "%%lakeshore run bench\n"
IMPORTS = "import torch\nfrom transformers import GPT2Config, GPT2LMHeadModel"
BUILD = """
torch.manual_seed(0)
model = GPT2LMHeadModel(GPT2Config(n_layer=6))
optimizer = torch.optim.AdamW(model.parameters())
"""
TRAIN = """
model.train()
for step in range(3):
    x = torch.randint(999, (1, 64))
    model(x, labels=x).loss.backward()
    optimizer.step()
    optimizer.zero_grad()
"""
GENERATE = """
model.eval()
model.generate(torch.tensor([[1, 2, 3]]), max_new_tokens=8, do_sample=False, pad_token_id=0).tolist()
"""


def compare(plain: Any, ours: Any, label: str, code: str, rounds: int = 1) -> None:
    """Run a cell in both kernels in turns, and print the medians."""
    pairs = [(milliseconds(plain, code), milliseconds(ours, MAGIC + code)) for _ in range(rounds)]
    without, with_magic = map(statistics.median, zip(*pairs, strict=True))
    ratio = spread([sent / usual for usual, sent in pairs])
    print(f"{label}: plain {without:.0f} ms, with the magic {with_magic:.0f} ms; ratio {ratio}")


def main() -> None:
    """Build, train and use the model in two kernels, and report how their memory has grown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pause", type=float, default=75.0)
    pause = parser.parse_args().pause
    with tempfile.TemporaryDirectory() as folder:
        os.environ.update(LAKESHORE_HOME=folder, OMP_NUM_THREADS="1")
        kernels = [start_new_kernel(cwd=folder, stderr=subprocess.DEVNULL) for _ in range(2)]
        (_, plain), (_, ours) = kernels
        try:
            milliseconds(plain, IMPORTS)
            milliseconds(ours, f"%load_ext lakeshore\n{IMPORTS}")
            processes = [psutil.Process(manager.provisioner.pid) for manager, _ in kernels]
            before = [process.memory_info().rss for process in processes]
            compare(plain, ours, "build, with the start of the worker", BUILD)
            compare(plain, ours, "first training", TRAIN)
            compare(plain, ours, "later training", TRAIN, rounds=5)
            compare(plain, ours, "generate", GENERATE, rounds=5)
            time.sleep(pause)
            compare(plain, ours, "generate after a pause", GENERATE)
            for label, process, start in zip(("plain", "with the magic"), processes, before, strict=True):
                print(f"growth of the kernel, {label}: {(process.memory_info().rss - start) / 1e6:.0f} MB")
        finally:
            for manager, client in kernels:
                client.stop_channels()
                manager.shutdown_kernel(now=True)
            stop = [sys.executable, "-m", "lakeshore.cli", "worker", "stop", "--now"]
            subprocess.run(stop, capture_output=True, check=False)


if __name__ == "__main__":
    main()
