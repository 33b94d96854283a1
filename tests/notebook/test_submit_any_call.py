"""``job = anything(...)`` under ``%%lakeshore submit`` gives a job that the magics find as ``job``."""

import contextlib

import pytest
from support.resumed_calls import notes_of
from support.resuming import ALWAYS, CRASH, n_crashes, times_run
from support.submitting import Submitter

pytestmark = pytest.mark.slow

LOOP = "total = 0\nfor step in range(n):\n    reached(step, *crash_at)\n    total += step\n"
BODY = "".join(f"    {line}\n" for line in LOOP.splitlines())
TRAINING = f"{CRASH}\ndef size(): return 5\ndef fit(n, *crash_at):\n{BODY}    return total\n"
TRAINER = f"""{CRASH}
class Trainer:
    def fit(self, n, *crash_at):
        self.total = 0
        for step in range(n):
            reached(step, *crash_at)
            self.total += step
        return self.total
    __call__ = fit
    def steps(self, n, *crash_at):
        for step in range(n):
            reached(step, *crash_at)
            yield step
        return 10
trainer = Trainer()
"""
COMMAND = f"""
class Command:
    def __init__(self, callback):
        self.callback = callback
    def __call__(self, arguments):
        return self.callback(*arguments)
@Command
def main(n, *crash_at):
{BODY}    return total
"""
FILES = {"lab/training.py": TRAINING, "train.py": f"{CRASH}\nn, crash_at = 5, ()\n{LOOP}"}


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    with contextlib.closing(Submitter(tmp_path_factory.mktemp("any"), "thread", **ALWAYS)) as started:
        yield started


def submit(notebook, cell, flags=""):
    notebook.ok(f"%%lakeshore submit q -q {flags}\n{cell}")


@pytest.mark.parametrize("place", ["earlier", "same"])
@pytest.mark.parametrize(
    ("statement", "module"),
    [("from lab import training", "training"), ("import lab.training", "lab.training")],
    ids=["from", "import"],
)
def test_a_sweep_of_an_editable_package_has_a_job_for_each_call(notebook, statement, module, place):
    notebook.enter(FILES, statement if place == "earlier" else "pass")
    submit(notebook, f"{statement if place == 'same' else ''}\njob = [{module}.fit(n) for n in (3, 4)]")
    assert notebook.result() == [3, 6]
    assert len(notebook.kernel.value("job")) == 2


def test_a_call_of_an_editable_package_resumes(notebook):
    notebook.enter(FILES)
    submit(notebook, "from lab import training\njob = training.fit(5, 3)", "--resume")
    assert notebook.result() == 10
    assert notebook.ok("q.result(job)") == "10"
    assert (n_crashes(notebook), times_run(notebook, 0)) == (1, 1)


@pytest.mark.parametrize("call", ["training.fit(training.size())", "fit(size())", "own(training.size())"])
def test_nested_calls_of_an_editable_package_are_not_refused(notebook, call):
    imports = "from lab import training\nfrom lab.training import fit, size"
    notebook.enter(FILES, imports, "def own(n): return fit(n)")
    submit(notebook, f"job = {call}")
    assert notebook.result() == 10


CELLS = {
    "method": "job = trainer.fit(5)",
    "callable object": "job = trainer(5)",
    "annotated": "job: int = Trainer().fit(5)",
    "item of a call": "job = {'total': trainer.fit(5)}['total']",
    "command": "job = main([5])",
    "command of this cell": f"{COMMAND}\njob = main([5])",
    "runpy": "import runpy\njob = runpy.run_path('train.py')['total']",
    "%run": "%run train.py\njob = total",
}


@pytest.mark.parametrize("name", CELLS)
def test_any_call_is_found_under_its_variable(notebook, name):
    notebook.enter(FILES, TRAINER, COMMAND, "total = None")
    for flags in ("", "--resume"):
        submit(notebook, CELLS[name], flags)
        assert notebook.result() == 10
        assert notebook.kernel.value("_lakeshore")[-6:] in notebook.kernel.run("%lakeshore show job").text


def test_a_script_before_a_call_is_said_to_run_in_the_kernel(notebook):
    notebook.enter(FILES, "def report(total): return total")
    seen = notebook.kernel.run("%%lakeshore submit q --text\n%run train.py\njob = report(total)")
    assert "runs in the kernel, including %run on line 2" in seen.text
    assert notebook.result() == 10


def test_a_whole_cell_leaves_the_notebooks_variable_unchanged(notebook):
    notebook.enter({}, TRAINER, "total = 'of the notebook'")
    submit(notebook, "total = trainer.fit(5)", "--cell")
    assert notebook.result("total") == 10
    assert notebook.kernel.run("total").text.endswith("'of the notebook'")
    notebook.ok("%lakeshore load total")
    assert notebook.kernel.value("(total, trainer.total)") == (10, 10)


def test_the_newest_submission_decides_which_job_a_name_means(notebook):
    notebook.enter({}, TRAINER, "def one(): return 1")
    submit(notebook, "job = one()")
    notebook.ok("first = job")
    submit(notebook, "job = trainer.fit(5)")
    assert notebook.result() == 10
    notebook.ok("%lakeshore delete job")
    assert notebook.result("first") == 1
    assert "not a job" in notebook.kernel.run("%lakeshore result job").text
    submit(notebook, "job = one()")
    assert notebook.result() == 1


def test_a_queued_method_is_cancelled_by_its_variable(notebook):
    notebook.enter({}, TRAINER)
    submit(notebook, "job = trainer.fit(5)", "--delay 1h")
    notebook.ok("%lakeshore cancel job")
    assert notebook.kernel.value("q.status(_lakeshore)['state']") == "cancelled"


def test_a_method_resumes_and_stores_what_it_has_changed(notebook):
    notebook.enter({}, TRAINER, "rates = [0.1]")
    submit(notebook, "reached('before')\nn = 4 + len(rates)\njob = trainer.fit(n, 3)", "--resume --cell")
    notebook.ok("rates = [0.2]", "%lakeshore load job", "found = job, n, trainer.total, rates")
    assert notebook.kernel.value("found") == (10, 5, 10, [0.2])
    assert (n_crashes(notebook), times_run(notebook, "before"), times_run(notebook, 0)) == (1, 1, 1)
    assert "the cell resumed" in notes_of(notebook, "_lakeshore")


def test_a_method_that_yields_resumes_its_stream(notebook):
    notebook.enter({}, TRAINER)
    submit(notebook, "job = trainer.steps(5, 3)", "--resume")
    assert notebook.result() == 10
    assert notebook.kernel.value("list(q.stream(_lakeshore))") == [0, 1, 2, 3, 4]
    assert (n_crashes(notebook), times_run(notebook, 0)) == (1, 1)


def test_a_whole_cell_resumes_in_its_own_loops_and_functions(notebook):
    notebook.enter(
        {}, TRAINER, "import random\nrandom.seed(7)\nexpected = [random.random() for _ in 'abcde']"
    )
    cell = """
def draw(n):
    drawn = []
    for step in range(n):
        reached(step, 3)
        drawn.append(random.random())
    return drawn
values = draw(5)
numbers = trainer.steps(2)
for number in numbers:
    values.append(number)
values"""
    notebook.ok("random.seed(7)")
    submit(notebook, cell, "--resume -o job")
    assert notebook.result() == [*notebook.kernel.value("expected"), 0, 1]
    assert (n_crashes(notebook), times_run(notebook, 2)) == (1, 1)
