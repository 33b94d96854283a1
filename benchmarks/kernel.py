"""The durable kernel beside a plain ipykernel in the same run.

python benchmarks/kernel.py [small] [everyday] [model] [ssh] [--scale N] [--rounds N]

``everyday`` needs pandas, matplotlib and scikit-learn, and ``model`` needs PyTorch and Transformers. ``ssh``
needs root and sshd, like the tests of `connect`. Each figure is the median of the rounds, with their range.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from peers.ranges import spread

from lakeshore.kernel.client.specs import Spec

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))
from support.lab_machine import SYSTEM_PYTHON, LabMachine, missing
from support.notebook import notebooks

Figures = Iterator[tuple[str, float]]

ROUND_TRIP = 0.3
GLANCES = ("df.head()", "df.shape", "records[0]", "1 + 1")
EVERYDAY = (
    (
        "import glob, json, collections, copy\nimport numpy as np, pandas as pd, matplotlib.pyplot as plt\n"
        "from sklearn.linear_model import Ridge"
    ),
    (
        "rng = np.random.default_rng(0)\n"
        "df = pd.DataFrame(rng.normal(size=(rows, 10)), columns=list('abcdefghij'))\n"
        "df['city'] = [f'city {n}' for n in rng.integers(500, size=rows)]"
    ),
    "df.head()",
    "df.shape",
    "df['k'] = df.a * df.b",
    "df = df[df.c > -2].reset_index(drop=True)",
    "df.groupby('city').k.mean().head()",
    "fig, ax = plt.subplots(2, 2)\nfor a, c in zip(ax.flat, 'abcd'): a.hist(df[c], bins=50)",
    "model = Ridge().fit(df[list('abcd')], df.k)",
    (
        "records = [{'id': n, 'tokens': f'the {n} quick {n % 97} fox'.split(), 'meta': {'label': n % 3}}\n"
        "    for n in range(rows // 10)]"
    ),
    "records[0]",
    "counts = collections.Counter(t for r in records for t in r['tokens'])",
    "for r in records: r['n'] = len(r['tokens'])",
    "n = len(copy.deepcopy(records[:30_000]))",
    "size = sum(len(open(p).read()) for p in sorted(glob.glob('data/*/*.txt')))",
    "total = 0\nfor i in range(3_000_000):\n    total += i % 7",
    "for i in range(20_000): print('step', i, 'loss', 1 / (i + 1))",
    "1 + 1",
)
GENERATE = "model.eval().generate(torch.tensor([[1, 2, 3]]), max_new_tokens=8, pad_token_id=0).tolist()"
MODEL = {
    "import": "import torch\nfrom transformers import GPT2Config, GPT2LMHeadModel",
    "build": "torch.manual_seed(0)\nmodel = GPT2LMHeadModel(GPT2Config(n_layer=6))\n"
    "opt = torch.optim.AdamW(model.parameters())",
    "train": "model.train()\nfor step in range(3):\n    x = torch.randint(999, (1, 64))\n"
    "    model(x, labels=x).loss.backward()\n    opt.step()\n    opt.zero_grad()",
}


def seconds(kernel: Any, code: str) -> float:
    """Return the time from a request to its reply and its last output."""
    began = time.perf_counter()
    reply = kernel.client.execute_interactive(code, timeout=1800, output_hook=id)["content"]
    assert reply["status"] == "ok", reply
    return time.perf_counter() - began


def typical(kernel: Any, code: str, times: int) -> float:
    """Return the median of `seconds`."""
    return statistics.median(seconds(kernel, code) for _ in range(times))


@contextlib.contextmanager
def project() -> Iterator[tuple[Path, Callable[..., Any]]]:
    """Yield a new directory, and a function that opens a notebook in it."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as top:
        home = Path(top, "home")
        folder = Path(top, "project")
        folder.mkdir()
        os.environ.update(LAKESHORE_HOME=str(home), JUPYTER_DATA_DIR=top, OMP_NUM_THREADS="1")
        os.environ["IPYTHONDIR"] = f"{top}/ipython"  # the files below it are not observed
        with notebooks(folder, home) as notebook:
            yield folder, notebook


def saving(ours: Any, plain: Any) -> Figures:
    """Measure the first save, one after a small change, and glances at each stage of a save."""
    process = ours.process()
    before = peak = process.memory_info().rss
    for label in ("seconds until saved", "seconds until a small change is saved"):
        seconds(ours, "change = object()")
        began = time.perf_counter()
        while ours.survey().n_unsaved:
            peak = max(peak, process.memory_info().rss)
            time.sleep(0.03)
        needed = time.perf_counter() - began
        yield label, needed
    yield "peak memory while saving / memory before", peak / before
    usual = typical(plain, "1 + 1", 9)
    added = []
    for tenth in range(0, 11, 2):
        time.sleep(needed * tenth / 10)
        added.append(seconds(ours, "1 + 1") - usual)
    yield "ms added to a glance during a save, median", 1000 * statistics.median(added)
    yield "ms added to a glance during a save, slowest", 1000 * max(added)


def small(scale: float) -> Figures:
    """Measure the start, and cells that do almost nothing."""
    with project() as (_, notebook):
        kernels = []
        for name in ("python3", "lakeshore"):
            began = time.perf_counter()
            kernels.append(notebook(f"{name}.ipynb", name))
            seconds(kernels[-1], "values = [1]")
            yield f"seconds until {name} has run a cell", time.perf_counter() - began
        plain, ours = kernels
        for code in ("1 + 1", "len(values)", "for n in values: abs(n)"):
            yield f"ms added to `{code}`", 1000 * (typical(ours, code, 100) - typical(plain, code, 100))
        yield from saving(ours, plain)


def everyday(scale: float) -> Figures:
    """Measure a notebook with a table, records, a plot and many files."""
    with project() as (folder, notebook):
        for n in range(int(10_000 * scale)):
            (folder / f"data/{n % 100}").mkdir(parents=True, exist_ok=True)
            (folder / f"data/{n % 100}/{n}.txt").write_text(f"review {n} " * 50)
        seconds(notebook("warm.ipynb", "python3"), EVERYDAY[0])  # so that no kernel reads from a cold disk
        plain = notebook("plain.ipynb", "python3")
        ours = notebook()
        loaded = notebook("loaded.ipynb", "python3")
        seconds(loaded, "%load_ext lakeshore")
        kernels = (plain, loaded, ours)
        for kernel in kernels:
            seconds(kernel, f"rows = {int(1_000_000 * scale)}")
        usual, observed, taken = ({code: seconds(kernel, code) for code in EVERYDAY} for kernel in kernels)
        yield "a plain kernel with the extension / one without", sum(observed.values()) / sum(usual.values())
        yield "time / that of a plain kernel", sum(taken.values()) / sum(usual.values())
        yield "ms added to the slowest glance", 1000 * max(taken[code] - usual[code] for code in GLANCES)
        yield from saving(ours, plain)


def model_seconds(kernel: Any) -> dict[str, float]:
    """Return the time of each cell that uses the model."""
    seconds(kernel, "pass")
    times = {label: seconds(kernel, code) for label, code in MODEL.items()}
    times["generate"] = typical(kernel, GENERATE, 5)
    return times


def model(scale: float) -> Figures:
    """Measure short cells that use a model of 330 MB.

    A virtual machine is slower with memory that it has not used lately, so each measured kernel takes the
    place of one that has just ended. Side by side, even the second of two plain kernels is slower.
    """
    with project() as (_, notebook):
        for name in ("warm.ipynb", "plain.ipynb"):
            with contextlib.closing(notebook(name, "python3")) as plain:
                usual = model_seconds(plain)
        ours = notebook()
        for label, taken in model_seconds(ours).items():
            yield f"{label} / plain", taken / usual[label]
        yield from saving(ours, notebook("small.ipynb", "python3"))
        ours.wait_until_saved()
        yield "generate after a save / plain", seconds(ours, GENERATE) / usual["generate"]


def ssh(scale: float) -> Figures:
    """Measure a small cell on a distant host."""
    if missing():
        print(f"skipped: {missing()}")
        return
    with contextlib.closing(LabMachine()) as lab, project() as (_, notebook):
        os.environ["LAKESHORE_SSH"] = lab.distant_ssh(ROUND_TRIP)
        Spec("lakeshore-gpubox", "gpubox", python=SYSTEM_PYTHON).install()
        usual = typical(notebook("plain.ipynb", "python3"), "len('a')", 21)
        taken = typical(notebook(kernel="lakeshore-gpubox"), "len('a')", 21)
        yield "ms added to a small cell, besides one round trip", 1000 * (taken - usual - ROUND_TRIP)


def main() -> None:
    """Run the stages, and print their figures."""
    stages = {stage.__name__: stage for stage in (small, everyday, model, ssh)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("stages", nargs="*", default=list(stages))
    parser.add_argument("--scale", type=float, default=1, help="the millions of rows in `everyday`")
    parser.add_argument("--rounds", type=int, default=1)
    options = parser.parse_args()
    for name in options.stages:
        rounds = [dict(stages[name](options.scale)) for _ in range(options.rounds)]
        for label in rounds[0]:
            print(f"{name:9} {label:52} {spread([each[label] for each in rounds])}", flush=True)


if __name__ == "__main__":
    main()
