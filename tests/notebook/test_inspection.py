"""A running call is inspected from a kernel: its stack, its packages and the variables of its snapshot."""

import contextlib
import json

import pytest
from support.kernel import Kernel
from support.resumed_calls import queue_of
from support.resuming import ALWAYS, WAIT_UNSAVED
from support.submitting import Submitter
from support.waiting import wait_until

from lakeshore import DispatchError
from lakeshore.notebook.panels.job_feeds import JobFeed

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    root = tmp_path_factory.mktemp("inspection")
    with contextlib.closing(Submitter(root, "thread", JPY_SESSION_NAME="first.ipynb", **ALWAYS)) as started:
        yield started


@pytest.fixture(scope="module")
def q(notebook):
    queue = queue_of(notebook)
    with contextlib.closing(queue.plane):
        yield queue


@contextlib.contextmanager
def paused(notebook, call, flags="-q --resume"):
    """Submit a call that creates the file `paused`, and then waits for the file `go` during the block."""
    notebook.submit(call, flags=flags)
    try:
        wait_until((notebook.folder / "paused").exists, 120)
        yield notebook.kernel.value("job")
    finally:
        (notebook.folder / "go").touch()
        notebook.kernel.run("%lakeshore result job --timeout 60")


def details_of(feed, part):
    wait_until(lambda: feed.poll() is None or part in feed.parts()["details"](), 60)
    return feed.parts()["details"]()


PAUSE = f"""{WAIT_UNSAVED}
def pause(is_due):
    if is_due:
        os.mkdir("paused"), wait_for("go")
"""


def test_the_stack_and_the_packages_are_in_the_magics_and_the_panel(notebook, q):
    notebook.enter({}, PAUSE, "import numpy\ndef train():\n    pause(numpy.pi < 4)")
    with paused(notebook, "train()", flags="-q") as job:
        text = notebook.kernel.run("%lakeshore stack job").text
        feed = JobFeed(q.plane, job)
        details = details_of(feed, "in train")
        assert (
            "has no snapshot: a job takes snapshots only"
            in notebook.kernel.run("%lakeshore load job --now").text
        )
    assert ", line 3, in train\n    pause(numpy.pi < 4)\n  cell " in text
    assert "pause(numpy.pi &lt; 4)" in details
    version = f"numpy {notebook.kernel.value('numpy.__version__')}"
    assert version in details
    assert version in notebook.kernel.run("%lakeshore show job").text
    assert "on the kernel of first.ipynb" in details
    assert not feed.panel.notes
    wait_until(lambda: feed.poll() and feed.ended, 60)
    assert version in feed.record()
    assert "in train" not in feed.record()


TRAININGS = {
    "function": """
def train(n):
    model = Model()
    for epoch in range(n):
        model.weights.append(epoch), pause(epoch == 3)
    return len(model.weights)
""",
    "helper and closure": """
def fit(model, n):
    def step():
        model.weights.append(epoch), pause(epoch == 3)
    for epoch in range(n):
        step()
    return len(model.weights)
def train(n):
    size = fit(Model(), n)
    return size
""",
    "generator": """
def train(n):
    model = Model()
    for epoch in range(n):
        model.weights.append(epoch), pause(epoch == 3)
        yield epoch
    return len(model.weights)
""",
    "decorator": """
import functools
def logged(function):
    @functools.wraps(function)
    def wrapper(*args):
        n = "of the wrapper"
        return (yield from function(*args))
    return wrapper
@logged
def train(n):
    model = Model()
    for epoch in range(n):
        model.weights.append(epoch), pause(epoch == 3)
        yield epoch
    return len(model.weights)
""",
    "yield from": """
def epochs(n):
    model = Model()
    for epoch in range(n):
        model.weights.append(epoch), pause(epoch == 3)
        yield epoch
    return len(model.weights)
def train(n):
    return (yield from epochs(n))
""",
}
MODEL = "class Model:\n    def __init__(self):\n        self.weights = []"


@pytest.mark.parametrize("name", TRAININGS)
def test_the_local_variables_of_a_snapshot_are_loaded(notebook, name):
    notebook.enter({}, PAUSE, MODEL, TRAININGS[name], "original = train")
    with paused(notebook, "train(5)"):
        shown = notebook.kernel.run("%lakeshore load job --now")
        assert shown.status == "ok", shown.text
        assert "_lakeshore" not in shown.text
        assert notebook.ok("model.weights[:3], n, type(model) is Model, train is original") == (
            "([0, 1, 2], 5, True, True)"
        )
        assert notebook.ok("list(q.variables(job, 'n', now=True).items())") == "[('n', 5)]"
        notebook.ok("model.weights.clear()")
    assert notebook.result() == 5


def test_a_global_is_loaded_only_by_name_and_a_failed_call_keeps_its_snapshot(notebook, q):
    train = """
def train():
    with open("log.txt", "w") as log:
        for epoch in range(5):
            losses.append(epoch), pause(epoch == 3), 1 / (3 - epoch)
"""
    notebook.enter({}, PAUSE, "losses = []", train)
    with paused(notebook, "train()") as job:
        waiting = notebook.kernel.run("%lakeshore load job", once="--now", then=notebook.kernel.interrupt)
        assert "To load that snapshot instead, add --now" in waiting.text
        text = notebook.kernel.run("%lakeshore load job --now").text
        assert "`log` is not available" in text
        assert "own copy of the notebook's losses" in text.replace("`", "")
        assert notebook.ok("losses") == "[]"
        notebook.ok("%lakeshore load job losses --now")
        assert notebook.ok("losses") == "[0, 1, 2]"
        with pytest.raises(DispatchError, match="has no variable 'epok'"):
            q.variables(job, "epok", now=True)
        feed = JobFeed(q.plane, job, offers_load=True)
        wait_until(lambda: feed.poll() is None or feed.has_variables, 60)
    wait_until(lambda: feed.poll() and feed.ended, 60)
    assert (feed.state, feed.has_variables) == ("failed", True)
    click = (
        "from lakeshore.cell_jobs.variables import load_on_click\nload_on_click(get_ipython(), q.plane, job)"
    )
    assert "loaded epoch from job" in notebook.ok("del epoch", click).replace("`", "")


def test_a_job_in_the_kernel_of_another_notebook_says_so(notebook, q):
    notebook.enter({})
    cell = """%%lakeshore submit q -q
def load():
    import os, time
    while not os.path.exists("go"):
        time.sleep(0.05)
job = load()"""
    env = {"JPY_SESSION_NAME": "second.ipynb"}
    with Kernel(notebook.folder, notebook.root / "home", env=env, python=notebook.editable.python) as second:
        second.ok("%load_ext lakeshore", cell)
        feed = JobFeed(q.plane, second.value("job"))
        try:
            details_of(feed, "time.sleep")
        finally:
            (notebook.folder / "go").touch()
        assert "runs in the kernel of first.ipynb" in json.dumps(feed.panel.notes)
        second.ok("%lakeshore result job --timeout 60")


MEET = """
def meet(n):
    import os, time
    os.mkdir(f"met-{os.getpid()}")
    while sum(name.startswith("met-") for name in os.listdir()) < n:
        time.sleep(0.05)
"""


@pytest.mark.parametrize(
    ("flag", "kind"), [("--process", "2 processes"), ("--detach", "2 detached processes")]
)
def test_several_workers_run_jobs_at_once(notebook, flag, kind):
    notebook.enter({}, MEET)
    run = notebook.kernel.run
    assert "--threads" in run("%lakeshore worker start many --workers 2 --threads 2").text
    try:
        assert f"({kind}): running" in run(f"%lakeshore worker start many {flag} --workers 2").text
        notebook.ok("%%lakeshore submit many -q --wait\njobs = [meet(2) for _ in range(2)]")
        wait_until(lambda: f"({kind}): running, 2 executed" in run("%lakeshore worker start many").text, 60)
        assert "already" not in run(f"%lakeshore worker start many {flag} --workers 2").text
        assert "no second one was started. To run 3 jobs" in run(f"%lakeshore worker start many {flag}").text
        assert (
            f"running as {kind} and was not changed" in run("%lakeshore worker start many --workers 4").text
        )
    finally:
        notebook.ok("%lakeshore worker stop many")
