"""`%%lakeshore submit --failed` finishes a sweep with corrected code."""

from contextlib import closing

import pytest
from support.submitting import Submitter

BROKEN = """def f(x, *more):
    if x in BAD:
        raise ValueError(x)
    return VERSION, x
"""
CLASSES = """import dataclasses, numpy
@dataclasses.dataclass
class Model:
    width: int
    tags: frozenset = frozenset("abcdef")
    def fit(self):
        return f(self.width)
def scaled(factor):
    def call():
        return f(factor)
    return call
def run(each):
    if isinstance(each, numpy.ndarray):
        return f(int(each[-1]))
    return each.fit() if hasattr(each, "fit") else each()
def array(last):
    return numpy.append(numpy.zeros(300_000), last)
"""


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with closing(Submitter(tmp_path_factory.mktemp("failed"), "thread")) as submitter:
        yield submitter


@pytest.fixture
def notebook(shared):
    shared.enter({}, BROKEN, "VERSION, BAD = 'old', {2, 4}")
    return shared


def sweep(notebook, body, flags=""):
    """Run a sweep's cell until its jobs have ended, and return what it has shown."""
    seen = notebook.kernel.run(f"%%lakeshore submit q --text -r results --wait 120 {flags}\n{body}")
    assert seen.error in (None, "", "InvocationFailed"), seen.text
    return seen.text


def refusal(notebook, body, flags="--failed", command="submit"):
    n_jobs = notebook.kernel.value("len(q.plane.invocations(limit=1000))")
    seen = notebook.kernel.run(f"%%lakeshore {command} q {flags}\n{body}")
    assert seen.status == "error"
    assert notebook.kernel.value("len(q.plane.invocations(limit=1000))") == n_jobs
    return seen.text


def test_a_changed_list_is_finished_in_two_steps_and_shown_whole(notebook):
    sweep(notebook, "jobs = [f(x) for x in (1, 2, 3, 4)]", "--name digits")
    notebook.ok("VERSION, BAD = 'new', {4}")
    cell = "jobs = [f(x=x) for x in (5, 4, 3, 2, 1)]"
    assert "submitted 3 of 5 calls, and kept 2 jobs" in sweep(notebook, cell, "--failed")
    notebook.ok("VERSION, BAD = 'last', ()")
    assert "5 succeeded" in sweep(notebook, cell, "--failed")
    expected = [("new", 5), ("last", 4), ("old", 3), ("new", 2), ("old", 1)]
    assert notebook.kernel.value("results") == expected
    ids = notebook.kernel.value("jobs")
    assert "submitted nothing" in sweep(notebook, cell, "--failed")
    assert notebook.kernel.value("jobs") == ids
    notebook.ok("del jobs")
    assert notebook.result("digits") == notebook.result("jobs") == expected


def test_only_the_arguments_count_also_after_a_restart(notebook):
    cell = "jobs = {(kind, n): run(make(n)) for kind, make in enumerate((Model, scaled, array)) for n in ns}"
    methods = "methods = [Model(n).fit for n in ns]\nfits = [run(fit) for fit in methods]"
    notebook.ok(CLASSES, "ns = 1, 2")
    sweep(notebook, cell)
    sweep(notebook, methods)
    notebook.kernel.restart()
    corrected = CLASSES.replace("f(self.width)", "f(self.width + 0)")
    notebook.ok(f"%load_ext lakeshore\n%cd {notebook.folder}", "%lakeshore worker start q")
    notebook.ok(BROKEN, corrected, "VERSION, BAD, ns = 'new', (), (3, 2, 1)")
    expected = [("new", 3), ("new", 2), ("old", 1)]
    sweep(notebook, cell, "--failed")
    assert notebook.kernel.value("results") == {(kind, x[1]): x for kind in range(3) for x in expected}
    sweep(notebook, methods, "--failed")
    assert notebook.kernel.value("results") == expected


def test_a_call_draws_the_numbers_of_its_place(notebook):
    cell = """import random
random.seed(1)
def draw(own):
    number = random.random()
    assert number not in BAD
    return number, own.random()
jobs = [draw(random.Random(7)) for _ in range(3)]"""
    sweep(notebook, cell)
    expected = notebook.kernel.value("results")
    notebook.ok(f"BAD = [{expected[1][0]}]")
    sweep(notebook, cell)
    notebook.ok("BAD = ()")
    assert "submitted 1 of 3" in sweep(notebook, cell, "--failed")
    assert notebook.kernel.value("results") == expected


def test_unfinished_jobs_are_kept_and_a_large_grid_stays_whole(notebook):
    cell = "%%lakeshore submit idle --text --name wide -o jobs --grid x=range(104) {}\ndef g(x): pass"
    notebook.ok(cell.format("-q"), "first = jobs", "lost = jobs[:1] + jobs[2:-1]", "%lakeshore cancel lost")
    assert "2 queued or running jobs" in notebook.kernel.run(cell.format("--failed")).text
    same = "[n for n in range(104) if jobs[n] == first[n]]"
    assert notebook.kernel.value(same) == [1, 103]
    notebook.ok("table = %lakeshore table wide", "%lakeshore cancel jobs")
    assert notebook.kernel.value("list(table['x'])") == list(range(104))


def test_refusals(notebook):
    assert "remove --failed" in refusal(notebook, "jobs = [f(1), f(2)]")
    sweep(notebook, "jobs = [f(1), f(2)]")
    assert "remove --failed" in refusal(notebook, "jobs = [f(5), f(6)]")
    assert "remove --failed" in refusal(notebook, "others = [f(1), f(2)]")
    assert "Remove --key" in refusal(notebook, "jobs = [f(1), f(2)]", "--failed --key k")
    for body in ("job = f(2)", "x = 1"):
        assert "finishes a sweep" in refusal(notebook, body)
    assert "submit --failed" in refusal(notebook, "y = x", "--grid x=1,2 --failed", "run")
