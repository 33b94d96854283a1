"""``%%lakeshore submit --resume`` gives the result and the stream of a direct call, despite crashes."""

import contextlib
import importlib.util
import re

import pytest
from support.job_curves import curves_of
from support.long_form import LONG
from support.resumed_calls import DIRECTLY, assert_same_despite_kills, notes_of, queue_of, same_as_direct
from support.resuming import ALWAYS, CRASH, WAIT_UNSAVED, times_run
from support.stored_texts import assert_not_stored
from support.submitting import Submitter
from support.waiting import wait_until

pytestmark = pytest.mark.slow
NEWEST = "[row['id'] for row in q.invocations(limit=1)]"


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    root = tmp_path_factory.mktemp("resume")
    with contextlib.closing(Submitter(root, "thread", one_folder=True, **ALWAYS)) as started:
        yield started


FUNCTIONS = {
    "function": """
def train(n):
    random.seed(7)
    total = 0
    for step in range(n):
        reached(step, 3)
        total += random.random()
    return total
""",
    "generator": """
def train(n):
    random.seed(7)
    total = 0
    for step in range(n):
        total += random.random()
        yield {"step": step, "loss": total}
        reached(step, 3)
    return total
""",
    "generator that yields only at its end": """
def epoch(n):
    losses = []
    for step in range(n):
        reached(step, 3)
        losses.append(random.random())
    return losses
def train(n):
    random.seed(7)
    losses = epoch(n)
    yield losses
""",
    "yield from": """
def steps(n):
    for step in range(n):
        reached(step, 3)
        yield random.random()
    return "inner"
def train(n):
    random.seed(7)
    result = yield from steps(n)
    return result * 2
""",
    "decorated generator": """
import functools
def logged(function):
    @functools.wraps(function)
    def wrapper(*args):
        return function(*args)
    return wrapper
@logged
def train(n):
    random.seed(7)
    for step in range(n):
        reached(step, 3)
        yield random.random()
""",
    "class and globals": """
try:
    import math
except ImportError:
    pass
history = []
class Model:
    count = 0
    def __init__(self):
        self.__weight = 1.0
    def fit(self, n):
        for step in range(n):
            reached(step, 3)
            self.__weight += math.sin(random.random())
            Model.count += 1
            history.append(self.__weight)
        return isinstance(self, Model), Model.count, history[-n:]
def train(n):
    random.seed(7)
    return Model().fit(n)
""",
    "comprehension": """
def score(step):
    reached(step, 3)
    __import__("time").sleep(0.1)
    return random.random()
def train(n):
    random.seed(7)
    scores = [score(step) for step in range(n)]
    return scores
""",
}


@pytest.mark.parametrize("kind", FUNCTIONS)
def test_a_call_repeats_only_the_interrupted_step(notebook, kind):
    notebook.enter({}, "import random")
    notes = same_as_direct(notebook, "train(6)", set_up=FUNCTIONS[kind])
    assert [times_run(notebook, step) for step in range(6)] == [1, 1, 1, 2, 1, 1]
    assert re.fullmatch(
        "the job resumed from its snapshot of [^;]*; the job ran again, because[^;]*;[^;]*", notes
    )


PACKAGE = {
    "__init__.py": "",
    "model.py": """
import random
CALLS = 0
SEEN = []
class Model:
    def __init__(self):
        self.weight = 0.0
    def step(self):
        global CALLS
        CALLS += 1
        self.weight += random.random()
        SEEN.append(CALLS)
""",
    "training.py": """
from . import model
def train(net, n, reached):
    model.random.seed(1)
    for step in range(n):
        reached(step, 3)
        net.step()
        yield net.weight
    return isinstance(net, model.Model), model.CALLS, model.SEEN
""",
}


@pytest.mark.parametrize("package", ["project", "lab"], ids=["beside the notebook", "editable"])
def test_a_package_keeps_its_state(notebook, package):
    notebook.enter(
        {f"{package}/{name}": text for name, text in PACKAGE.items()},
        f"from {package} import model\nfrom {package}.training import train",
    )
    reset = "model.CALLS = 10; model.SEEN.clear()"
    same_as_direct(notebook, "train(model.Model(), 6, reached)", set_up=reset)
    assert times_run(notebook, 2) == 1


HOOKS = """
SCALE = 1
class Hook:
    def begin(self, local, names):
        self.local, self.names = local, names
def fit(n, reached):
    global SCALE
    SCALE, hook = 1, Hook()
    hook.begin(locals(), globals())
    total = 0
    for step in range(n):
        reached(step, 3)
        SCALE += 1
        total += hook.names["SCALE"] * hook.local["n"]
    return total, sorted(hook.local), hook.names is globals()
"""


def test_a_callback_keeps_the_namespaces_of_its_caller(notebook):
    notebook.enter({"hooks.py": HOOKS}, "from hooks import fit")
    same_as_direct(notebook, "fit(6, reached)")
    assert times_run(notebook, 0) == 1


def test_two_functions_that_share_a_module_resume_in_one_process(notebook):
    fit = "def fit(reached, crash_at):\n for step in range(4):\n  reached(step, crash_at)\n return step"
    notebook.enter({"fitting.py": fit}, CRASH, "from fitting import fit")
    notebook.ok("def trial():\n    return fit(reached, None)", "def real():\n    return fit(reached, 2)")
    assert notebook.call("trial()", flags="-q --resume") == 3
    same_as_direct(notebook, "real()")
    assert [times_run(notebook, step) for step in range(4)] == [1, 1, 2, 1]


def test_the_files_of_numpy_return_to_their_versions_at_the_snapshot(notebook):
    function = """
import numpy
def train():
    numpy.save("sum.npy", numpy.zeros(2))
    numpy.savez("sum.npz", total=numpy.zeros(2))
    for step in range(4):
        numpy.save("sum.npy", numpy.load("sum.npy") + 1)
        numpy.save("sum.npy", numpy.load("sum.npy") + 1)
        numpy.savez("sum.npz", total=numpy.load("sum.npz")["total"] + 1)
        numpy.savez("sum.npz", total=numpy.load("sum.npz")["total"] + 1)
        reached(step, 2)
    return numpy.load("sum.npy").tolist(), numpy.load("sum.npz")["total"].tolist()
"""
    notebook.enter({})
    assert "may have" not in same_as_direct(notebook, "train()", set_up=function)
    assert times_run(notebook, 1) == 1


def test_a_retry_after_an_exception_starts_from_the_beginning(notebook):
    notebook.enter({}, CRASH, DIRECTLY)
    notebook.ok(
        """
def train():
    from lakeshore import run
    is_first = run.attempt == 1
    for step in range(4):
        reached(step)
        with open("log.txt", "a") as log:
            log.write(f"{step} ")
        if step == 2 and is_first:
            raise ValueError("the state is bad")
        yield step
    return "done"
"""
    )
    notebook.submit("train()", flags="-q --resume --retries 1")
    assert notebook.result() == "done"
    assert notebook.kernel.value("of_job(job)") == ([0, 1, 2, 3], "done")
    assert [times_run(notebook, step) for step in range(4)] == [2, 2, 2, 1]
    assert (notebook.folder / "log.txt").read_text() == "0 1 2 0 1 2 3 ", "as without --resume"
    assert notes_of(notebook) == ""


def test_a_job_that_has_failed_for_good_can_still_continue(notebook):
    notebook.enter({}, CRASH, DIRECTLY)
    notebook.ok(
        """
def train():
    for step in range(4):
        reached(step)
        if step == 2:
            os.stat("data.txt")
        yield step
"""
    )
    notebook.submit("train()", flags="-q --resume")
    failed = notebook.kernel.run("q.result(job, timeout=60)")
    assert "FileNotFoundError" in failed.text
    assert re.findall('File ".*", line .*, in (.*)', notebook.kernel.value("q.status(job)['traceback']")) == [
        "train"
    ]
    (notebook.folder / "data.txt").touch()
    notebook.ok("%lakeshore requeue job --resume")
    assert notebook.kernel.value("of_job(job)") == ([0, 1, 2, 3], None)
    assert [times_run(notebook, step) for step in range(4)] == [1, 1, 2, 1]


def test_an_open_reader_sees_each_value_once_if_the_crash_precedes_the_first_snapshot(notebook):
    notebook.enter({}, FUNCTIONS["generator"], "import random")
    notebook.ok("%env LAKESHORE_SNAPSHOT_EVERY=3600")
    try:
        notes = same_as_direct(notebook, "train(6)", flags="--retries 1")
    finally:
        notebook.ok("%env LAKESHORE_SNAPSHOT_EVERY=0")
    assert times_run(notebook, 0) == 2
    assert "the job started again from its first line, because it had no snapshot" in notes


def test_a_finished_job_names_the_obstacle_that_made_it_start_again(notebook):
    source = (
        "def train():\n    link = socket.socket()\n    for n in range(4): reached(n, 3)\n    link.close()"
    )
    notebook.enter({}, "import socket", source)
    notes = same_as_direct(notebook, "train()", flags="--retries 1")
    assert "started again from its first line, because it could not be saved" in notes and "socket" in notes


def test_output_curves_keys_and_files_continue(notebook):
    notebook.enter({}, "import json\nfrom pathlib import Path\nfrom lakeshore import run")
    notebook.ok(
        CRASH,
        """
def train():
    Path("state.json").write_text("[]")
    for step in range(5):
        print("step", step)
        run.log({"accuracy": step / 10})
        with open("log.txt", "a") as log:
            log.write(f"{step} ")
        Path("state.json").write_text(json.dumps([*json.loads(Path("state.json").read_text()), step]))
        Path(run.write(f"part-{step}")).write_text(str(step))
        yield f"part-{step}"
        reached(step, 1, 3)
""",
    )
    assert notebook.call("train()", flags="-q --resume") == [f"part-{step}" for step in range(5)]
    assert re.findall("step .", notebook.log()) == [f"step {step}" for step in range(5)]
    assert (notebook.folder / "log.txt").read_text() == "0 1 2 3 4 "
    assert (notebook.folder / "state.json").read_text() == "[0, 1, 2, 3, 4]"
    with contextlib.closing(queue_of(notebook).plane) as plane:
        assert len(curves_of(plane, notebook.kernel.value("job"))["accuracy"].points) == 5
    panel = notebook.kernel.run("%lakeshore stream job --text").text
    assert "the job resumed from its snapshot" in panel


def test_a_job_keeps_what_another_job_has_written_since_its_crash(notebook):
    notebook.enter({}, CRASH, "from pathlib import Path")
    notebook.ok(
        """
def train():
    Path("best.txt").write_text("the first version")
    for step in range(2):
        if step == 1 and not os.path.exists("steps/crashed at 1"):
            Path("best.txt").write_text("the lost version")
            with open("all.txt", "a") as log:
                log.write("lost ")
            # Another process stands for a job of the same sweep that runs at the same time.
            os.system("sleep 0.05; sh other.sh")
        reached(step, 1)
""",
    )
    other = "printf other > best.txt; printf 'other ' >> all.txt; printf other > its-own.txt"
    notebook.write({"other.sh": other, "all.txt": "old "})
    notebook.call("train()", flags="-q --resume")
    assert (notebook.folder / "best.txt").read_text() == "other"
    assert (notebook.folder / "all.txt").read_text() == "old lost other "
    assert re.search("another process may have written to .*all.txt.*best.txt", notes_of(notebook))
    assert re.search("its-own.txt.*Files that only other jobs write are not affected", notes_of(notebook))


CHANGING = """
early, late, passed, read, best = [], [], {"steps": []}, [1], None
steps = passed["steps"]
def train(argument):
    global best
    early.append(read[0])
    best = "early"
    for step in range(6):
        reached(step, *crashes)
        argument["steps"].append(step)
    late.append(2)
"""


@pytest.mark.parametrize("crashes", [(), (3,), (2, 4)])
def test_load_gives_the_changes_of_all_attempts(notebook, crashes):
    notebook.enter({}, CRASH, CHANGING, f"crashes = {crashes}")
    notebook.submit("train(passed)", flags="-q --resume")
    notebook.ok("read = 'newer'", "%lakeshore load job")
    assert [times_run(notebook, step) for step in range(6)] == [1 + (step in crashes) for step in range(6)]
    assert notebook.kernel.value("(early, late, read, best)") == ([1], [2], "newer", "early")
    assert notebook.kernel.value("(steps, steps is passed['steps'])") == (list(range(6)), True)


def test_a_function_with_its_own_checkpoints_keeps_them(notebook):
    notebook.enter({}, CRASH, DIRECTLY)
    notebook.ok(
        """
def train():
    from lakeshore import run
    for step in range(run.resume(0), 5):
        reached(step, 3)
        yield step
        run.checkpoint(step + 1)
"""
    )
    notebook.submit("train()", flags="-q --resume --retries 1")
    assert notebook.kernel.value("of_job(job)") == ([0, 1, 2, 3, 4], None)
    assert [times_run(notebook, step) for step in range(5)] == [1, 1, 1, 2, 1]


def test_a_snapshot_that_cannot_be_loaded_repeats_no_value(notebook):
    notebook.enter({}, CRASH, DIRECTLY)
    function = """
class Fragile:
    def __init__(self):
        self.step = 0
    def __setstate__(self, state):
        raise OSError("the device is gone")
def train():
    state = Fragile()
    for step in range(5):
        reached(step, 3)
        yield step
"""
    notes = same_as_direct(notebook, "train()", set_up=function)
    assert "the job started again from its first line, because `" in notes and "the device is gone" in notes


def test_the_panel_names_an_obstacle_while_the_job_runs(notebook):
    notebook.enter({}, "import socket")
    notebook.ok(
        """
def train(rate):
    connection = socket.socket()
    for step in range(2):
        yield step
    wait_for("finish")
"""
    )
    for call in ("train(1)", "[train(rate) for rate in (1, 2)]"):
        notebook.submit(call, flags="-q --resume")
        try:
            wait_until(lambda: "`connection` in `train` cannot be saved" in _panel(notebook))
        finally:
            (notebook.folder / "finish").touch()
        notebook.result()
        (notebook.folder / "finish").unlink()


def _panel(notebook):
    return notebook.kernel.run("%lakeshore stream job --text").text


@pytest.mark.parametrize(
    ("flags", "cell", "fix"),
    [
        ("--ranks 2", "def f(): pass\njob = f()", "run.checkpoint"),
        ("", "async def f(): pass\njob = f()", "is async"),
        ("", "for n in range(3):\n    yield n", "Put the code into a function"),
    ],
    ids=["ranks", "async", "cell that yields"],
)
def test_what_cannot_resume_is_refused_before_it_is_stored(notebook, flags, cell, fix):
    notebook.enter({})
    before = notebook.ok(NEWEST)
    seen = notebook.kernel.run(f"%%lakeshore submit q --resume {flags}\n{cell}")
    assert seen.status == "error" and fix in seen.text
    assert notebook.ok(NEWEST) == before


def test_a_job_stores_only_the_definitions_of_its_cells(notebook):
    notebook.enter({}, CRASH + "API_KEY = 'tulip-7-unused'\n" + FUNCTIONS["function"], "import random")
    notebook.call("train(2)", flags="-q --resume")
    envelope = notebook.kernel.value("q.plane.envelope(job)")
    assert b"total += random.random()" in envelope and b"tulip-7" not in envelope


README = """
import time

def train(steps, lr):
    weight = 0.0
    for step in range(1, steps + 1):
        error = weight - 3.0
        weight -= lr * 2 * error
        time.sleep(0.03)
        yield {"step": step, "total": steps, "loss": error**2, "weight": weight}
    return weight
"""


@pytest.mark.parametrize("seed", range(6 if LONG else 1))
@pytest.mark.parametrize("rates", [[0.03], [0.01, 0.02, 0.03, 0.04]], ids=["one job", "sweep"])
def test_workers_that_are_killed_at_random_change_no_result_and_no_stream(tmp_path, rates, seed):
    steps = 100 // len(rates)
    with contextlib.closing(Submitter(tmp_path, "own", LAKESHORE_SNAPSHOT_EVERY="0.2")) as notebook:
        notebook.enter({}, DIRECTLY)
        notebook.ok(f"%%lakeshore submit q --resume -q{README}jobs = [train({steps}, lr) for lr in {rates}]")
        expected = notebook.kernel.value(f"[directly(train({steps}, lr)) for lr in {rates}]")
        assert_same_despite_kills(notebook, notebook.kernel.value("jobs"), expected, seed)


def test_a_job_on_a_thread_worker_continues_after_a_restart_of_the_kernel(tmp_path):
    with contextlib.closing(Submitter(tmp_path, "thread", **ALWAYS)) as notebook:
        notebook.enter({}, CRASH, DIRECTLY, WAIT_UNSAVED)
        notebook.ok(
            """
def train():
    for step in range(4):
        reached(step)
        if step == 2:
            wait_for("go")
        yield step
"""
        )
        notebook.submit("train()", flags="-q --resume")
        job = notebook.kernel.value("job")
        wait_until(lambda: times_run(notebook, 2))
        notebook.kernel.restart()
        (notebook.folder / "go").touch()
        notebook.ok("%load_ext lakeshore", "%lakeshore worker start q", "from lakeshore import SyncQueue")
        assert notebook.kernel.value(f"list(SyncQueue('q').stream({job!r}, timeout=120))") == [0, 1, 2, 3]
        assert [times_run(notebook, step) for step in range(4)] == [1, 1, 2, 1]


# This comes last, since it imports PyTorch, which slows each later job of the notebook.
@pytest.mark.skipif(importlib.util.find_spec("tensorboardX") is None, reason="tensorboardX is not installed")
def test_a_writer_of_tensorboardx_logs_each_step_once(notebook):
    notebook.enter(
        {},
        """
import shutil, tensorboardX
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
def train():
    writer = tensorboardX.SummaryWriter("runs")
    for step in range(6):
        writer.add_scalar("loss", 6 - step, step)
        reached(step, 3)
    writer.close()
    return [event.step for event in EventAccumulator("runs").Reload().Scalars("loss")]
""",
    )
    same_as_direct(
        notebook, "train()", set_up="shutil.rmtree('runs', ignore_errors=True)", flags="--retries 1"
    )
    assert times_run(notebook, 0) == 1


def test_a_resumed_job_gets_its_credentials_again_and_nothing_stores_or_shows_them(notebook):
    function = """
os.environ.update(HF_TOKEN="hf_" + "hush1" * 5, DB_PASSWORD="hush" + "-2")
os.environ["DB"] = "pg://me:" + "hush3" * 2 + "@db"
state = {}
def train(key):
    token, login = os.environ["HF_TOKEN"], [f"me:{os.environ['DB_PASSWORD']}", os.environ["DB"]]
    state["header"] = f"Bearer {token}"
    for step in range(4):
        reached(step, 2)
    return token == key, len(login[0]), login[1] == os.environ["DB"], typed.startswith("open")
"""
    notebook.enter({})
    notebook.kernel.run("import getpass; typed = getpass.getpass()", answer="opensesame")
    same_as_direct(notebook, "train(os.environ['HF_TOKEN'])", set_up=function)
    assert times_run(notebook, 0) == 1
    fail = "def ask(key): raise OSError(f'403 for url: /v1?key={key}')\njob = ask(os.environ['HF_TOKEN'])"
    shown = notebook.kernel.run(f"%%lakeshore submit {notebook.queue} --wait --text\n{fail}").text
    assert "403 for url" in shown and "hush1" not in shown
    notebook.ok("del os.environ['HF_TOKEN'], os.environ['DB_PASSWORD'], os.environ['DB']")
    secrets = "hush1hush1", "hush-2", "hush3hush3", "opensesame"
    assert_not_stored(notebook.root / "home", *secrets, control="403 for url")
