"""What 49769ae added to stores: cells under `run`, their variables, large data and metrics.

That release left this work in the namespace ``cells``:

- In the queue ``data``, ``scaled`` has a large result, ``logged`` has metrics, ``waiting`` has a large
  argument, and ``resumed`` has a large checkpoint. The last two are still queued.
- `LOOP` ran after `START` as the job ``trained``, and waits in a paused queue as the job ``unstarted``.

``python cells.py STORE`` finishes it, in a copy. Every later release prints what ``49769ae/cells.txt`` holds.
"""

from __future__ import annotations

import os
import subprocess
import sys

from jupyter_client.manager import start_new_kernel
from program import open_store

from lakeshore import SyncQueue

START = """import numpy as np
class Model:
    def __init__(self): self.w = np.zeros(140_000)
    def score(self): return float(self.w.mean())
model = Model()"""
LOOP = """for epoch in range(1, 5):
    model.w += 1
    print(f'epoch {epoch}/4 loss={1 / epoch:.2f}')
best = {'epoch': epoch}"""
SCORE = "print('score', model.score())"


def show(name, value):
    print(f"> {name}: {value!r}")


def last_line(*cells):
    """Run cells in a new kernel, and return the last line that they printed."""
    manager, client = start_new_kernel(stderr=subprocess.DEVNULL)
    texts = []

    def collect(message):
        if message["msg_type"] == "error":
            print(message["content"]["evalue"], file=sys.stderr)
        if message["content"].get("name") == "stdout":
            texts.append(message["content"]["text"])

    for code in ("%load_ext lakeshore", *cells):
        client.execute_interactive(code, output_hook=collect, timeout=120, allow_stdin=False)
    client.stop_channels()
    manager.shutdown_kernel(now=True)
    return "".join(texts).splitlines()[-1]


def read_functions(q):
    show("result", float(q.result("scaled").sum()))
    show("logged", q.table("logged").loss.tolist())
    with q.worker(allow_pickled=True):
        show("queued", (float(q.result("waiting", timeout=120).sum()), q.result("resumed", timeout=120)))


def read_cells(gpu, later):
    [trained] = [row["id"] for row in gpu.invocations(name="trained")]
    found = gpu.variables(trained, allow_pickled=True)
    show("variables", (sorted(found), found["model"].score(), found["best"]))
    show("captured", gpu.table(trained).loss.tolist())
    show("log", "".join(each.get("text", "") for each in gpu.logs(trained)))
    later.resume()
    worker = "%lakeshore worker start later --detach --allow-pickled"
    show("load", last_line(worker, "%lakeshore load unstarted --allow-pickled", SCORE))
    show("attach", last_line(START, f"%%lakeshore run gpu --attach {trained}\n{LOOP}", SCORE))
    show("jobs", (gpu.count("succeeded"), later.count("succeeded")))


if __name__ == "__main__":
    [address] = sys.argv[1:]
    os.environ["LAKESHORE_NAMESPACE"] = "cells"
    if address.startswith("postgres"):
        os.environ["LAKESHORE_URL"] = address
    else:  # the file has the name of the default store
        os.environ["LAKESHORE_HOME"] = os.path.dirname(address)
    try:
        with open_store(address, ns="cells") as plane:
            read_functions(SyncQueue("data", dispatch=plane))
            read_cells(SyncQueue("gpu", dispatch=plane), SyncQueue("later", dispatch=plane))
    finally:
        stop = [sys.executable, "-m", "lakeshore.cli", "worker", "stop", "--now"]
        subprocess.run(stop, capture_output=True)
