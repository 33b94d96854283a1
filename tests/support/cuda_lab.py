"""Real kernels on a real GPU, for tests/gpu/. GPU_CASES_DEVICE=cpu rehearses them with small sizes."""

import concurrent.futures
import contextlib
import json
import os
import queue
import re
import subprocess
import sys
import time
import uuid
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from support.kernel import Kernel

DEVICE = os.environ.get("GPU_CASES_DEVICE", "cuda")
IS_REAL = DEVICE == "cuda"
GB = 2**30 if IS_REAL else 2**22
WORKERS = {
    "thread": "",
    "process": "--process",
    "detach": "--detach",
    "gpus": "--gpus all",
    "exclusive": "--gpus all --exclusive",
    "automatic": None,
}
PRELUDE = f"""
import copy, hashlib, json, os, time
import torch
from torch import nn
DEV, GB = {DEVICE!r}, {GB}

def digest(*things):
    total = hashlib.sha256()
    for thing in things:
        for tensor in thing.state_dict().values() if isinstance(thing, nn.Module) else [thing]:
            total.update(tensor.detach().cpu().contiguous().flatten().view(torch.uint8).numpy())
    return total.hexdigest()[:12]

def finish(call):
    if not hasattr(call, "gi_frame"):
        return call
    try:
        while True:
            next(call)
    except StopIteration as end:
        return end.value

def sync():
    if DEV == "cuda":
        torch.cuda.synchronize()

def allocated():
    return round(torch.cuda.memory_allocated() / GB, 2) if DEV == "cuda" else 0

def block(size):
    return torch.empty(int(size * GB) // 4, device=DEV).normal_()

def layers(size):
    width = int((GB / 64) ** 0.5)
    count = round(32 * size)
    return nn.Sequential(*[nn.Linear(width, width, False, DEV, torch.bfloat16) for _ in range(count)])

def peak_ram():
    return round(int(open("/proc/self/status").read().split("VmHWM:")[1].split()[0]) / 2**20, 2)
"""
real = pytest.mark.skipif(not IS_REAL, reason="it cannot be rehearsed on the CPU")


class Notebook(Kernel):
    """A kernel that has run PRELUDE. Without a worker and without `durable`, it is the plain control."""

    def __init__(self, folder, log, worker=None, durable=False):
        self.log, self.panel, self.cells = log, "", []
        self.label = "durable" if durable else worker or "plain"
        self.queue = "" if worker == "automatic" else "gpu"
        self.path = folder / f"{self.label}.ipynb"
        self.save()
        spec = "lakeshore" if durable else "python3"
        super().__init__(folder, spec=spec, env={"JPY_SESSION_NAME": str(self.path)}, stderr=log)

    def save(self):
        document = {"nbformat": 4, "nbformat_minor": 5, "metadata": {}, "cells": self.cells}
        self.path.write_text(json.dumps(document))

    def listen(self, seconds):
        """Receive at most one message, and keep the latest text of the live panels in `panel`."""
        usual, self.timeout = self.timeout, seconds
        try:
            message = self.receive()
        except queue.Empty:
            return
        finally:
            self.timeout = usual
        if message["msg_type"] in ("comm_open", "comm_msg", "display_data", "update_display_data"):
            self.panel = (self.panel + json.dumps(message["content"], ensure_ascii=False))[-400_000:]

    def run(self, code, seconds=150, answers=()):
        """Run a cell, and log it. The result has its `text`, the name of its `error`, and its `seconds`."""
        cell = {"cell_type": "code", "id": uuid.uuid4().hex, "source": code, "metadata": {}}
        self.cells.append(cell | {"outputs": [], "execution_count": None})
        self.save()
        answers, began = list(answers), time.monotonic()
        result = self.results[self.send(code, cell_id=cell["id"], allow_stdin=bool(answers))]
        while not result.is_idle and time.monotonic() < began + seconds:
            if answers and self.client.stdin_channel.msg_ready():
                self.answer(answers.pop(0))
            self.listen(0.1)
        seen = SimpleNamespace(
            text=re.sub(r"\x1b\[[\d;]*m", "", result.static_text),
            stdout=result.stdout,
            error=result.error if result.is_idle else "NoAnswer",
            seconds=round(time.monotonic() - began, 3),
        )
        shown = "PRELUDE" if code == PRELUDE else code.strip()[:200]
        title = f"--- {self.label} {seen.seconds} s {seen.error or ''}"
        print(f"{title}\n{shown}\n>>> {seen.text[-6000:]}", file=self.log, flush=True)
        return seen

    def ok(self, *cells, **options):
        for code in cells:
            seen = self.run(code, **options)
            assert seen.error is None, f"{self.label}: {code[:100]}\n{seen.error}: {seen.text[-1500:]}"
        return seen

    def value(self, expression):
        text = self.ok(f"print('=>', __import__('json').dumps(({expression}), default=repr))").stdout
        return json.loads(text.rpartition("=> ")[2].splitlines()[0])

    def submit(self, call, flags=""):
        return self.ok(f"%%lakeshore submit {self.queue} {flags}\njob = {call}")

    def finish(self, seconds=140):
        """Wait for `job`, and return what the wait has shown. `output` then has the job's log."""
        seen = self.run(f"%lakeshore wait job --timeout {seconds};", seconds + 10)
        self.output = self.run("%lakeshore logs job -n 40").text
        return seen

    def call(self, call, flags="--retries 0", seconds=140):
        """Make a call directly in the control, or else as a job, and assign its result to `out`."""
        if self.label == "plain":
            return self.ok(f"out = finish({call})", seconds=seconds)
        self.submit(call, flags)
        seen = self.finish(seconds)
        assert seen.error is None, f"{self.label}: {seen.error}: {seen.text[-1500:]}"
        return self.ok(f"out = %lakeshore result job --timeout {seconds}", seconds=seconds)

    def idle(self, seconds, until=None):
        """Leave the kernel idle for some time, or until a file of that name exists."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            if until and (self.folder / until).exists():
                return
            self.listen(0.05)
        assert not until, f"{until} did not appear"


class Lab:
    """One test's folder, store, kernels and figures."""

    def __init__(self, root, log):
        self.root, self.log, self.opened, self.figures = root, log, [], {}

    def open(self, worker=None, **options):
        if not IS_REAL and worker in ("gpus", "exclusive"):
            pytest.skip("it cannot be rehearsed on the CPU")
        folder = self.root / ("project" if worker or options.get("durable") else "control")
        folder.mkdir(exist_ok=True)
        notebook = Notebook(folder, self.log, worker, **options)
        self.opened.append(notebook)
        if worker:
            notebook.ok("%load_ext lakeshore")
            if WORKERS[worker] is not None:
                notebook.ok(f"%lakeshore worker start gpu {WORKERS[worker]}")
        notebook.ok(PRELUDE)
        return notebook

    def beside_plain(self, steps, worker=None, **options):
        """Return what `steps(notebook)` gives with lakeshore, and what it gives in a plain kernel."""
        with concurrent.futures.ThreadPoolExecutor() as pool:
            plain = pool.submit(lambda: self.note("plain", steps(self.open())))
            try:
                ours = self.note("lakeshore", steps(self.open(worker, **options)))
            finally:
                if plain.exception():
                    pytest.skip(f"the control has failed: {plain.exception()}")
        return ours, plain.result()

    def note(self, name, value):
        self.figures[name] = value
        return value

    def gpu_memory(self):
        """The GB of each process of this test that has a CUDA context, by process id."""
        if not IS_REAL:
            return {}
        import pynvml

        pynvml.nvmlInit()
        found = {}
        for each in pynvml.nvmlDeviceGetComputeRunningProcesses(pynvml.nvmlDeviceGetHandleByIndex(0)):
            with contextlib.suppress(psutil.Error):
                if Path(psutil.Process(each.pid).cwd()).is_relative_to(self.root):
                    found[each.pid] = round(each.usedGpuMemory / GB, 2)
        return found

    def stored(self):
        """The GB that the store takes on the disk."""
        return round(int(subprocess.getoutput(f"du -sB1 {self.root}/home 2>/dev/null").split()[0]) / GB, 2)

    def shell(self, *arguments):
        done = subprocess.run(
            [sys.executable, "-m", "lakeshore.cli", *arguments],
            cwd=self.root,
            capture_output=True,
            text=True,
            timeout=60,
        )
        title = f"--- lakeshore {' '.join(arguments)}: {done.returncode}"
        print(f"{title}\n{done.stdout}{done.stderr}", file=self.log, flush=True)
        return done
