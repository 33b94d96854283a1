"""`submit` never reports success for a generator that did not run."""

from __future__ import annotations

import gc
import sys
from pathlib import Path
from typing import Any

import pytest

from lakeshore import SyncQueue
from lakeshore.errors import InvocationFailed

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")

TRAIN = """def train(steps, lr=0.1):
    losses = []
    for step in range(steps):
        losses.append(step)
        yield {"step": step}
    return len(losses)
"""
OTHERS = """import asyncio, contextlib, functools, logging, time
from lakeshore import SyncQueue
q = SyncQueue("gpu")
earlier = []
async def fetch(n): return n
async def rows(n):
    for row in range(n):
        yield row
def count(items): return len(list(items))
def count_global(): return len(list(g))
def make(n): return train(n)
def traced(function):
    return functools.wraps(function)(lambda *args: function(*args))
def eager(function):
    return lambda *args: list(function(*args))
class Trainer:
    def fit(self, steps):
        yield from range(steps)
    def count(self, steps):
        return (yield from range(steps)) or steps
    def stream(self, items): return count(items)
    def display(self, items): return count(items)
    def append(self, items): return count(items)
trainer = Trainer()
"""


@pytest.fixture(params=["", TRAIN], ids=["earlier", "own"])
def header(nb: Any, request: pytest.FixtureRequest) -> Any:
    """The start of a cell that finds `train` in the notebook, or defines it."""
    nb(OTHERS + ("" if request.param else TRAIN))
    yield f"%%lakeshore submit gpu -q\n{request.param}"
    gc.collect()  # while the warnings about coroutines are ignored


@pytest.mark.parametrize(
    "cell",
    [
        "inv = train(3)\nprint(inv)",
        "inv = train(3); print('job', inv[:8])",
        "inv: str = train(3)\nprint(f'job {inv}')\nstarted = time.time()",
        "inv = train(3)\nprint('submitted')",
        "losses = train(3)\nprint('job %s' % losses)",
        "inv = train(3)\nearlier.append(inv)\nlogging.info('job %s', inv)",
        "inv = train(3)\nearlier.append(inv)",
        "inv = train(3)\ndisplay(q.stream(inv))",
        "inv = train(3)\nfrom IPython.display import display\ndisplay(SyncQueue('gpu').status(inv))",
        "inv = train(3)\nother = SyncQueue('gpu')\nother.status(id=inv)",
        "inv = train(3)\n%lakeshore show inv",
        "inv = train(3)\nprint(inv, await asyncio.sleep(0))",
        "first = next(train(1))\ninv = train(3)\nprint(inv)",
        "fast = functools.partial(train, lr=1)\ninv = fast(3)\nprint(inv)",
        "train(3)\nprint('done')",
        "inv = train(3)\ntime.sleep(0)",
        "inv = fetch(3)\nprint(inv)",
        "inv = trainer.count(3)\nprint(inv)",
        "trainer.count(3)",
        "!true\ninv = train(3)\ninv",
    ],
)
def test_the_call_is_submitted(nb: Any, header: str, cell: str) -> None:
    nb(header + cell)
    assert nb.result(nb.names["_lakeshore"]) == 3


def test_later_lines_run_in_the_kernel_with_the_id(nb: Any, header: str) -> None:
    cell = nb.run(f"{header}inv = train(3)\nprint(inv)\nstate = q.status(inv)['state']\nf'{{state}}!'")
    assert cell.out.startswith(f"{nb.names['inv']}\n")
    assert nb.names["state"] == "queued"
    assert "'queued!'" in cell.out
    nb(f"{header}dry = train(3)\nprint(dry)".replace("-q", "--dry-run", 1))
    assert len(nb.plane.invocations()) == 1


@pytest.mark.parametrize("calls", ["[train(n) for n in (2, 3)]", "train(2), train(3)"])
def test_later_lines_get_the_ids_of_a_sweep(nb: Any, header: str, calls: str) -> None:
    cell = nb.run(f"{header}jobs = {calls}\nfor job in jobs:\n    print(q.status(job)['state'])")
    assert cell.out.startswith("queued\nqueued\n")
    assert [nb.result(job) for job in nb.names["jobs"]] == [2, 3]


@pytest.mark.parametrize(
    "cell",
    [
        "jobs = []\nfor lr in (1, 2):\n    jobs.append(train(5, lr))",
        "for lr in (1, 2):\n    earlier.append((lr, train(5, lr)))\n    print('submitted', lr)",
        "jobs = {}\nfor lr in (1, 2):\n    jobs[lr] = train(5, lr)\njobs",
        "for lr in (1, 2):\n    train(5, lr)",
        "a = train(1)\nb = train(2)",
        "a, b = train(1), train(2)",
        "a = train(1)\nb = rows(2)",
        "inv = train(1)\nstarted = time.time()",
        "for lr in (1, 2):\n    inv = train(5, lr)\n    earlier.append(inv)",
        "a = train(1)\nb = rows(2)\nprint(a, b)",
        "inv = train(1)\nprint(inv)\ncount([])",
        "inv = train(1)\nprint(inv)\nfor epoch in range(3): pass",
        "if __name__ == '__main__':\n    inv = train(3)",
        "with contextlib.nullcontext():\n    fetch(3)",
        "print(train(3))",
        "def main():\n    train(3)\nmain()",
        "%time inv = train(3)",
        "for steps in (1, 2):\n    trainer.fit(steps)",
        "a = trainer.fit(1)\nb = trainer.fit(2)",
    ],
)
def test_a_cell_without_a_single_meaning_is_refused(nb: Any, header: str, cell: str) -> None:
    assert "`job = " in nb.refused(f"{header}has_run = True\n{cell}")
    assert "has_run" not in nb.names


@pytest.mark.parametrize("start", [" --cell\n", "\n%%time\n"])
def test_a_whole_cell_is_not_split(nb: Any, start: str) -> None:
    text = f"%%lakeshore submit gpu{start}{TRAIN}inv = train(3)\nprint(inv)"
    assert f"line {text.count(chr(10))}: train(...)" in nb.refused(text)


@pytest.mark.parametrize("cell", ["Trainer().fit(3)", "traced(rows)(3)", "traced(fetch)(3)"])
def test_the_job_fails_if_only_running_it_can_tell(nb: Any, cell: str) -> None:
    nb(OTHERS)
    nb(f"%%lakeshore submit gpu -q --retries 2\n{cell}")
    assert nb.drain() == 1
    with pytest.raises(InvocationFailed, match="did not run"):
        nb.result(nb.names["_lakeshore"])


@pytest.mark.parametrize(
    "cell",
    [
        "g = train(3)\nprint(g)\nn = 0\nfor _ in g: n += 1\nn",
        "g = train(3)\nh = g\nprint(g)\nlen(list(h))",
        "g = train(3)\nprint(next(g))\n3",
        "a, b, c = train(3)\nprint(a)\n3",
        "g = train(3)\nprint(g, *g)\n3",
        "g = train(3)\nprint(g)\nn = count(g)\nn",
        "g = train(3)\nprint(g)\nn = count_global()\nn",
        "def inner(): return len(list(g))\ng = train(3)\nprint(g)\ninner() + 0",
        "g = train(3)\nprint(g)\nsum(1 for _ in g)",
        "g = train(3)\nprint(g)\nlen(eval('list(g)'))",
        "g = train(3)\ntrainer.stream(g)",
        "g = train(3)\ntrainer.display(g)",
        "def display(items): return len(list(items))\ng = train(3)\ndisplay(g) + 0",
        "gs = [train(3), train(1)]\nprint(gs)\nlen(list(gs[0]))",
        "gs = []\ngs.append(train(3))\nfor g in gs:\n    n = len(list(g))\nn",
        "c = fetch(3)\nprint(c)\nawait c",
        "len([row async for row in rows(3)])",
        "print(train(1))\nlen(list(train(3)))",
        "spare = train(1)\ntotal = 0\nfor n in (1, 2):\n    total += n\nint(total)",
        "spare = train(1)\nint(count('abc'))",
        "total = 1 + 2\nspare = train(1)\nprint(total)\ntotal",
        "spares = [train(1)]\n1 + 2",
        "g = train(1)\nif False:\n    list(g)\n3",
        "@eager\ndef whole(n):\n    yield n\nwhole(3)\n3",
        "kept = {}\nkept.setdefault('a', trainer.fit(3))\nlen(list(kept['a']))",
        "import pathlib\nprint(pathlib.Path().rglob('*'))\n3",
        "rows = []\nrows[:] = train(3)\nprint(rows)\nlen(rows)",
        "trainer.append(train(3))\nprint(trainer)\n3",
        "gs = [train(3), train(1)]\ngs.pop()\nlen(list(gs[0]))",
        "def unused():\n    train(1)\n3",
    ],
)
def test_other_cells_run_as_a_whole(nb: Any, header: str, cell: str) -> None:
    assert "the whole cell" in nb.run(header.replace("-q", "--dry-run", 1) + cell).out


def test_a_spare_generator_is_named_in_the_log(nb: Any) -> None:
    nb(f"%%lakeshore submit gpu -q\n{TRAIN}spare = train(1)\n1 + 2")
    nb.drain()
    log = SyncQueue("gpu", dispatch=nb.plane).logs(nb.names["_lakeshore"])
    assert "`spare`" in "".join(each.get("text", "") for each in log)


def test_the_kernel_imports_a_module_only_to_submit_its_generator(
    nb: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "experiment.py").write_text(f"{TRAIN}def score(): return 1")
    monkeypatch.syspath_prepend(tmp_path)
    nb("%%lakeshore submit other -q\nfrom experiment import score, absent\nabsent()\nn = score()\nprint(n)")
    assert "experiment" not in sys.modules
    try:
        nb("%%lakeshore submit gpu -q\nfrom experiment import train\ninv = train(3)\nprint(inv)")
        assert nb.result(nb.names["inv"]) == 3
    finally:
        sys.modules.pop("experiment", None)
