"""Unchanged cells continue after their job is killed."""

import contextlib
import re

import pytest
from support.cells import RUN
from support.far_plane import FAR, FarPlane
from support.projects import project
from support.resuming import ALWAYS, CRASH, RETRIED, forget_steps, same_as_plain, times_run


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    with project(tmp_path_factory.mktemp("resume")) as start:
        yield start(**ALWAYS)


@pytest.fixture(scope="module")
def far_notebook(tmp_path_factory):
    plane = FarPlane(tmp_path_factory.mktemp("far"))
    with contextlib.closing(plane), project(tmp_path_factory.mktemp("near")) as start:
        yield start(LAKESHORE_URL=plane.url, LAKESHORE_LARGE_VARIABLE="1M", **ALWAYS)


START = """
import random, numpy as np
random.seed(1)
np.random.seed(1)
weights, losses = np.zeros(3), []
view = weights[1:]
"""


@pytest.mark.quick
def test_a_loop_continues_in_place(notebook):
    loop = """
reached("before")
for epoch in range(10):
    weights += np.random.rand(3) * random.random()
    losses.append(float(weights.sum()))
    reached(epoch, 8)
"""
    seen = same_as_plain(notebook, START, loop, "losses, view.tolist(), random.random()")
    assert [times_run(notebook, step) for step in ("before", 7, 8, 9)] == [1, 1, 2, 1]
    assert "resumed at line" in seen.text


def test_a_function_continues_with_its_locals_and_closures(notebook):
    start = f"""{START}
def fit(weights, epochs=5):
    reached("before")
    total = 0
    def add(amount):
        nonlocal total
        total += amount
    history = []
    for epoch in range(epochs):
        for batch in range(3):
            weights += np.random.rand(3)
            add(weights.sum())
            reached((epoch, batch), (1, 1), (3, 2))
        history.append(float(total))
    return history
"""
    same_as_plain(notebook, start, "%%time\nlosses += fit(weights)", "losses, view.tolist()")
    assert [times_run(notebook, step) for step in ("before", (1, 0), (1, 1), (3, 2))] == [1, 1, 2, 2]


@pytest.mark.long
def test_blocks_are_continued_and_left_once(notebook):
    pytest.importorskip("torch")
    start = """
import torch
torch.manual_seed(0)
model, seen = torch.nn.Linear(2, 2), []
"""
    cell = """
try:
    with torch.no_grad(), torch.autocast("cpu", dtype=torch.bfloat16):
        step = 0
        while step < 4:
            out = model(torch.rand(2))
            seen.append((out.dtype, out.requires_grad, out.tolist()))
            reached(step, 2)
            step += 1
finally:
    seen.append(torch.is_grad_enabled())
"""
    same_as_plain(notebook, start, cell, "seen")
    assert times_run(notebook, 1) == 1


@pytest.mark.long
def test_a_function_of_the_users_module_resumes(notebook):
    (notebook.folder / "engine.py").write_text(
        "def train(n, report):\n    total = 0\n    for i in range(n):\n        total += i\n"
        "        report(i, 3)\n    return total"
    )
    cell = "from engine import train\n%time first = train(2, max)\n%time total = train(5, reached)"
    seen = same_as_plain(notebook, "", cell, "first, total")
    assert times_run(notebook, 2) == 1
    assert "resumed at line 4" in seen.text


@pytest.mark.long
@pytest.mark.parametrize("keep", ["", "--keep none"])
def test_held_variables_stay_shared_with_those_that_the_cell_does_not_read(far_notebook, keep):
    notebook = far_notebook
    notebook.ok("%reset -f", CRASH, "import numpy as np\nbox = {}")
    forget_steps(notebook)
    notebook.ok(FAR + "big = np.zeros(500_000)\nunread, replaced = big[:2], big[2:4]\nbox['tail'] = big[-1:]")
    notebook.ok(FAR.replace("\n", f" {keep}\n") + "other = np.ones(500_000)")
    assert "unread" in notebook.run("%lakeshore status").text
    loop = "for i in range(4):\n    big += other\n    reached(i, 2)\nreplaced = 7"
    notebook.ok(FAR.replace("\n", " --retries 1\n") + loop)
    assert [times_run(notebook, step) for step in (1, 2)] == [1, 2]
    notebook.ok(FAR + "big[0] = 9\nbig[-1] = 7 + other[0]")
    assert notebook.ok("unread.tolist(), box['tail'].tolist(), replaced") == "([9.0, 4.0], [8.0], 7)"


def test_an_obstacle_is_named_and_the_restart_says_why(notebook):
    cell = "server = socket.socket()\nfor i in range(3):\n    reached(i, 1)\nserver.close()\ndel server"
    seen = same_as_plain(notebook, "import socket", cell, "i")
    assert "`server` cannot be saved" in seen.text
    assert times_run(notebook, 0) == 2


def test_a_snapshot_that_cannot_be_loaded_restarts_the_cell_with_the_reason(notebook):
    start = """
class Fragile:
    def __reduce__(self):
        return int, ("no number",)
counts = []
"""
    cell = "fragile = Fragile()\nfor i in range(3):\n    counts.append(i)\n    reached(i, 1)\ndel fragile"
    seen = same_as_plain(notebook, start, cell, "counts")
    assert "started again from its first line, because `fragile` could not be loaded" in seen.text


@pytest.mark.long
def test_a_snapshot_that_the_store_has_lost_restarts_the_cell_with_the_reason(notebook):
    start = """
import lakeshore, pathlib
counts = []
def contents():
    return set(pathlib.Path(os.environ["LAKESHORE_HOME"]).rglob("[0-9a-f]" * 32 + "*-[0-9]*"))
def lose_snapshot():
    if lakeshore.run.invocation_id and lakeshore.run.attempt == 1:
        os.system(f"rm -f {' '.join(map(str, contents() - earlier))}")
"""
    cell = """
earlier = contents()
for i in range(3):
    counts.append(i)
    i == 1 and (lose_snapshot(), reached("lost", "lost"))
"""
    seen = same_as_plain(notebook, start, cell, "counts")
    assert "started again from its first line, because its snapshot could not be loaded" in seen.text


def test_without_resuming_the_cell_starts_again(notebook):
    header = RETRIED.replace("\n", " --no-resume\n")
    same_as_plain(notebook, "", "for i in range(3):\n    reached(i, 1)", "i", header)
    assert times_run(notebook, 0) == 2


@pytest.mark.long
def test_a_cell_with_checkpoints_keeps_its_own_logic(notebook):
    cell = """
import lakeshore
reached("before")
for i in range(lakeshore.run.resume(0), 4):
    reached(i, 2)
    lakeshore.run.checkpoint(i + 1)
"""
    seen = same_as_plain(notebook, "", cell, "i")
    assert [times_run(notebook, step) for step in ("before", 1, 2)] == [2, 1, 2]
    assert "resumed" not in seen.text


def test_a_snapshot_writes_only_what_has_changed_and_replaces_the_one_before(notebook):
    # A lambda has no save points. Elsewhere, a snapshot within the comprehension could replace a listed file.
    start = f"""
import pathlib, numpy as np
home = pathlib.Path({str(notebook.home)!r})
stats = lambda: [path.stat() for path in home.rglob("*") if path.is_file()]
"""
    cell = """
frozen, moving, stamps = np.random.rand(500_000), np.random.rand(500_000), []
for i in range(5):
    moving += 1
    stamps.append({stat.st_mtime_ns for stat in stats() if stat.st_size == frozen.nbytes})
"""
    notebook.ok(start, RUN + cell)
    assert (
        notebook.ok("[len(each) for each in stamps], len(set.intersection(*stamps))")
        == "([2, 2, 2, 2, 2], 1)"
    )


@pytest.mark.long
def test_closed_resources_and_a_tee_are_no_obstacles_and_a_timer_is_mentioned(notebook):
    start = """
import sys, time
from concurrent.futures import ThreadPoolExecutor
class Tee:
    def __init__(self, path):
        self.file, self.out = open(path, "w"), sys.stdout
    def write(self, text):
        self.file.write(text)
        self.out.write(text)
    def flush(self):
        self.file.flush()
def score(n):
    for i in range(n):
        with ThreadPoolExecutor(1) as inner:
            print(inner.submit(abs, i).result())
        reached(i, 1, 3)
"""
    cell = """
began = time.time()
with ThreadPoolExecutor(1) as pool:
    n = pool.submit(abs, -4).result()
sys.stdout = tee = Tee("tee.log")
score(n)
sys.stdout = tee.out
tee.file.close()
"""
    seen = same_as_plain(notebook, start, cell, "open('tee.log').read()")
    assert [times_run(notebook, step) for step in (0, 2)] == [1, 1], seen.text
    assert "timers and deadlines also count" in seen.text


@pytest.mark.long
def test_what_ordinary_pickles_would_change_stays_as_it_is(notebook):
    start = """
import types, numpy as np, pandas as pd
pd.DataFrame({"a": range(7)}).to_csv("chunks.csv")
class Config(dict):
    def __init__(self, **values):
        super().__init__(**values)
        self.__dict__ = self
class History(dict):
    def __setitem__(self, key, value):
        super().__setitem__(key, [*self.get(key, ()), value])
given, seen = Config(n=0), []
"""
    cell = """
config, history, counts = Config(lr=1.0), History(), {np.nan: 0}
data = np.arange(4.0)
masked, proxy = np.ma.array(data, mask=data > 2), types.MappingProxyType(counts)
for i, chunk in enumerate(pd.read_csv("chunks.csv", chunksize=2)):
    config.lr /= 2
    given.n += 1
    history["loss"] = i
    counts[np.nan] += 1
    data += 1
    seen.append(repr((config["lr"], given["n"], history, proxy, masked.sum(), chunk.a.to_dict())))
    reached(i, 1)
del proxy
"""
    seen = same_as_plain(notebook, start, cell, "seen, given.n, given['n']")
    assert times_run(notebook, 0) == 1, seen.text


@pytest.mark.long
def test_a_snapshot_does_not_repeat_a_warning_and_an_error_shows_its_own_line(notebook):
    seen = notebook.run(
        RUN + "import warnings\nfor i in range(4):\n    warnings.warn('careful')\n    1 / (3 - i)"
    )
    assert seen.text.count("UserWarning: careful") == 1
    assert "----> 5" in re.sub(r"\x1b\[[\d;]*m", "", seen.text)


@pytest.mark.long
def test_an_edit_of_a_module_does_not_reach_a_job_that_resumes(notebook):
    source = "def run(edit, reached):\n    total = 0\n    for i in range(4):\n        total += i\n"
    source += "        edit(i)\n        reached(i, 2)\n    return total"
    (notebook.folder / "edited.py").write_text(source)
    new = source.replace("+= i", "+= 10 * i")
    edit = f"def edit(i):\n    if i == 1: open('edited.py', 'w').write({new!r})"
    forget_steps(notebook)
    notebook.ok(CRASH, edit, "import edited", RETRIED + "total = edited.run(edit, reached)")
    assert (notebook.ok("total"), times_run(notebook, 1), times_run(notebook, 2)) == ("6", 1, 2)
    assert notebook.ok("import importlib; importlib.reload(edited)", RUN + "edited.run(abs, max)") == "60"
