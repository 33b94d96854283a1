"""A job resumes within a script, behind a library's decorator, and within an expression."""

import contextlib

import pytest
from support.resumed_calls import notes_of, same_as_direct
from support.resuming import ALWAYS, CRASH, same_as_plain, times_run
from support.submitting import Submitter

pytestmark = pytest.mark.slow

FIT = """
import click, functools, random, runpy
def fit(n):
    random.seed(7)
    total = 0
    for step in range(n):
        reached(step, 3)
        total += random.random()
    return {"total": total}
"""
COMMAND = """
@click.command()
@click.option("--n", default=1)
def main(n):
    return fit(n)
def train(*words):
    return main(words, "main", standalone_mode=False)
"""
CALLS = {
    "expression": ("def train(n):\n    return fit(n)['total'] / n", "train(5)"),
    "yield": ("def train(n):\n    yield {'n': n, **fit(n)}", "train(5)"),
    "comprehension": ("def train(n):\n    return {k: fit(k) for k in [n]}", "train(5)"),
    "lock": ("import threading\ndef train(n):\n    lock = threading.Lock()\n    return [fit(n)]", "train(5)"),
    "cache": ("train = functools.cache(fit)", "train(5)"),
    "command": (COMMAND, "train('--n', '5')"),
    "runpy": ("def train():\n    return runpy.run_path('script.py')['summary']", "train()"),
}
SCRIPT = f"""{CRASH}
import argparse, dataclasses, logging, random
parser = argparse.ArgumentParser()
parser.add_argument("--n", type=int, default=5)
args = parser.parse_args(None if __name__ == "__main__" else [])

@dataclasses.dataclass
class Step:
    loss: float

def record(loss):
    global n_recorded
    n_recorded += 1
    history.append(Step(loss))
    log.warning("step")

class Counting(logging.Handler):
    def emit(self, record):
        lines.append(record.msg)

def batches():
    for index in range(args.n):
        yield index, n_recorded

lines, log = [], logging.getLogger("script")
log.handlers = [Counting()]
log.propagate = False
random.seed(7)
history, n_recorded, this = [], 0, sys.modules[__name__]
print("started")
for step, n_before in batches():
    reached(step, 3)
    record(random.random() + n_before)
    print("step", step)
is_whole = this.history is history and type(history[0]) is Step and this is sys.modules[__name__]
summary = [each.loss for each in history], lines, is_whole, __name__ == "__main__" and sys.argv[1:]
del this
log.handlers.clear()
"""
EVALUATE = f"""{CRASH}
import json, pathlib
from concurrent.futures import ThreadPoolExecutor
file = pathlib.Path("rows.json")
with ThreadPoolExecutor(1) as pool:
    for answer in pool.map(abs, range(5)):
        reached(answer, 3)
        rows = [*json.loads(file.read_text()), answer] if file.exists() else [answer]
        file.write_text(json.dumps(rows))
file.unlink()
"""


@pytest.fixture(scope="module")
def submitter(tmp_path_factory):
    with contextlib.closing(Submitter(tmp_path_factory.mktemp("entries"), "thread", **ALWAYS)) as started:
        yield started


@pytest.fixture
def notebook(submitter):
    submitter.enter({"script.py": SCRIPT})
    submitter.kernel.folder = submitter.folder
    return submitter


@pytest.mark.parametrize("name", CALLS)
def test_a_submitted_call_resumes(notebook, name):
    definition, call = CALLS[name]
    notes = same_as_direct(notebook, call, set_up=FIT + definition)
    assert times_run(notebook, 0) == 1, notes
    assert "started again" not in notes


@pytest.mark.parametrize(
    "cell",
    [
        "%run script.py --n 6",
        pytest.param("%run -i script.py --n 6", marks=pytest.mark.long),
        pytest.param("%run -m script -- --n 6", marks=pytest.mark.long),
        "def start(ns):\n    %run script.py --n {ns.pop()}\n    return ns\nassert start([5, 6]) == [5]",
    ],
)
def test_a_script_resumes_under_run(notebook, cell):
    result = "summary, sys.argv[-1].endswith('.json'), sys.modules['__main__'].__dict__ is globals()"
    seen = same_as_plain(notebook.kernel, "summary = None", cell, result)
    assert times_run(notebook, 0) == 1, seen.text
    assert seen.text.count("started") == seen.text.count("step 3") == 1, seen.text


def test_a_script_does_not_find_the_results_that_it_has_stored_after_its_snapshot(notebook):
    """No snapshot is taken while a pool runs, so the loop over its results starts again."""
    notebook.write({"evaluate.py": EVALUATE})
    start = "import runpy\ndef evaluate(): return runpy.run_path('evaluate.py')['rows']"
    assert "set aside" in same_as_direct(notebook, "evaluate()", set_up=start)


def test_no_note_says_that_the_running_script_was_skipped(notebook):
    notebook.write({"script.py": SCRIPT})
    start = "import runpy\ndef train():\n    runpy.run_path('script.py')"
    notes = same_as_direct(notebook, "train()", set_up=start)
    assert "resumed from its snapshot" in notes
    assert "runpy" not in notes


def test_a_decorator_that_writes_a_file_starts_again_and_says_so(notebook):
    definition = """
import contextlib
class Logged(contextlib.ContextDecorator):
    def __enter__(self): open("runs.log", "w").close()
    def __exit__(self, *error): pass
train = Logged()(fit)
"""
    same_as_direct(notebook, "train(5)", set_up=FIT + definition, flags="--retries 1")
    assert times_run(notebook, 0) == 2
    assert "cannot safely run twice: it writes a file first" in notes_of(notebook)
