"""The notebook's view of snapshots: the status line, `load --now`, and the variables of a killed job."""

import pytest
from support.cells import RUN
from support.far_plane import FAR, FarPlane
from support.projects import project
from support.resuming import ALWAYS, CRASH, RETRIED
from support.waiting import wait_until

pytestmark = pytest.mark.slow

PAUSE = """
import itertools, os, time
def pause():
    os.makedirs("runs", exist_ok=True)
    next(filter(None, (os.path.exists("go") or time.sleep(0.02) for _ in itertools.count())))  # no save point
"""
KILL = "import os, signal\ndef kill(): os.kill(os.getpid(), signal.SIGKILL)"
TRAINING = "for epoch in range(9):\n    model.append(epoch)\n    if epoch == 4: pause()"


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    with project(tmp_path_factory.mktemp("inspect")) as start:
        yield start


@pytest.fixture(scope="module")
def shared(start):
    return start(**ALWAYS)


@pytest.fixture(scope="module")
def other(start):
    return start()


@pytest.fixture
def k(shared):
    shared.ok("%reset -f", "!rm -rf runs go steps", PAUSE, KILL, "model = []; alias = model")
    yield shared
    (shared.folder / "go").touch()
    shared.run("%lakeshore wait _lakeshore")


@pytest.fixture(scope="module")
def far(tmp_path_factory):
    plane = FarPlane(tmp_path_factory.mktemp("far"))
    yield plane
    plane.close()


@pytest.fixture(scope="module")
def laptop(start, far):
    return start(LAKESHORE_URL=far.url, LAKESHORE_LARGE_VARIABLE="1M", **ALWAYS)


def await_status(kernel, text):
    while text not in str(kernel.client.get_iopub_msg(timeout=90)["content"].get("data")):
        pass


def interrupted(kernel, cell, once=None):
    """Run a cell, and detach from it once it has paused and its status line has the text `once`."""

    def interrupt():
        if once is not None:
            await_status(kernel, once)
        kernel.interrupt()

    seen = kernel.run(cell, then=interrupt)
    assert seen.error == "Detached"
    return seen


def test_the_model_can_be_loaded_while_it_trains(k, other):
    cell = RUN.replace("\n", " --name training\n") + TRAINING
    seen = interrupted(k, cell, once=" s ago")
    assert "saved at 20" in seen.text  # this line stays in the notebook
    assert " ago" not in seen.text.rpartition("detached, running")[2]

    seen = other.run("%lakeshore load training model --now")
    assert "s ago, line " in seen.text
    assert other.ok("model") == "[0, 1, 2, 3]"
    other.ok("import lakeshore", "job = lakeshore.SyncQueue('q').plane.invocations('q')[0]['id']")
    assert other.ok("await lakeshore.Queue('q').variables(job, 'epoch', now=True)") == "{'epoch': 4}"
    assert "now=True" in other.run("lakeshore.SyncQueue('q').variables(job)").text
    for command in ("show training", "stream training --text", "status"):
        assert "s ago" in k.run(f"%lakeshore {command}").text.partition("saved ")[2], command

    assert k.ok("%lakeshore load training --now", "model, alias") == "([0, 1, 2, 3], [])"
    seen = k.run(cell, then=(k.folder / "go").touch, once="attached to job")
    assert "attached to job" in seen.text
    assert k.ok("model == list(range(9))") == "True"
    assert other.ok("%lakeshore load training --now", "len(model)") == "9"


@pytest.mark.long
def test_a_cell_attaches_to_its_interrupted_job_whose_result_was_loaded(k):
    cell = RUN + TRAINING + "\nloaded = True"
    interrupted(k, cell)
    (k.folder / "go").touch()
    k.ok("%lakeshore load _lakeshore")
    seen = k.run(cell, answer="y")
    assert "differ now" not in seen.text
    assert "attached to job" in seen.text
    assert k.ok("len(model)") == "9"


@pytest.mark.long
def test_a_cell_warns_of_a_second_job_if_a_loaded_variable_was_changed(k):
    interrupted(k, RUN + TRAINING + "\ndone = True")
    k.ok("first = _lakeshore", "%lakeshore load first --now", "model.clear(); model.append(-1)")
    seen = k.run(RUN + TRAINING + "\ndone = True", then=(k.folder / "go").touch, once="a new job")
    assert "differ now: `model`" in seen.text
    assert k.ok("model[:2]") == "[-1, 0]"


def test_the_variables_of_a_script_can_be_loaded_while_it_runs(k, other):
    (k.folder / "train.py").write_text(f"{PAUSE}\nmodel = []\ndef size(): return len(model)\n{TRAINING}")
    other.ok("%reset -f")
    interrupted(k, RUN.replace("\n", " --name script\n") + "%run train.py", once=" s ago")
    wait_until(
        lambda: other.ok("%lakeshore load script --now", "globals().get('model')") == "[0, 1, 2, 3]", 60
    )
    assert other.ok("size()") == "4"


def test_a_job_without_snapshots_says_why(k):
    interrupted(k, f"%%lakeshore run q --no-resume\n{TRAINING}\nis_saved = False")
    assert "--no-resume" in k.run("%lakeshore load _lakeshore --now").text.partition("has no snapshot")[2]


@pytest.mark.long
def test_the_status_line_names_an_obstacle_once(k):
    seen = interrupted(k, f"{RUN}import sqlite3\ndb = sqlite3.connect(':memory:')\n{TRAINING}", once="`db`")
    assert seen.text.rpartition("detached, running")[2].count("`db`") == 1


def test_a_bad_interval_is_rejected_before_a_job_is_stored(k):
    count = "len(__import__('lakeshore').SyncQueue('q').plane.invocations('q'))"
    before = k.ok(count, "%env LAKESHORE_SNAPSHOT_EVERY=often", count)
    seen = k.run(RUN + "never = 1")
    assert k.ok("%env LAKESHORE_SNAPSHOT_EVERY=0", count) == before
    assert "LAKESHORE_SNAPSHOT_EVERY='often'" in seen.text


@pytest.mark.long
def test_the_note_of_a_resumed_cell_appears_also_in_a_later_kernel(k, other):
    loop = "for step in range(3):\n    reached(step, 1)"
    k.ok(CRASH)
    seen = k.run(RETRIED + loop)
    assert "resumed at line" in seen.text
    other.ok(CRASH)
    seen = other.run(f"%%lakeshore run q --attach {k.ok('_lakeshore')}\n{loop}")
    assert "resumed at line" in seen.text


@pytest.mark.long
def test_a_cell_attaches_to_its_killed_job_once_that_is_requeued(k):
    cell = RUN + TRAINING.replace("pause()", "os.path.exists('go') or kill()") + "\nrequeued = True"
    k.ok("import os")
    assert k.run(cell).error == "InvocationFailed"
    (k.folder / "go").touch()
    k.ok("%lakeshore requeue _lakeshore --resume")
    k.ok("%lakeshore wait _lakeshore")
    text = k.run(cell, answer="y").text
    assert "attached to job" in text and "differ now" not in text
    assert k.ok("model == list(range(9))") == "True"


def test_a_job_that_is_killed_for_good_leaves_the_variables_of_its_snapshot(k, other):
    files = "log = open('log.txt', 'w'); logs = [log]\n"
    seen = k.run(RUN + files + TRAINING.replace("pause()", "kill()"))
    assert seen.error == "InvocationFailed"
    assert "the notebook has those of its snapshot of 20" in seen.text
    assert "`log` could not be returned" in seen.text
    assert "`logs` lacks" in seen.text
    assert k.ok("alias, epoch, 'log' in dir()") == "([0, 1, 2, 3], 4, False)"
    assert other.ok(f"%lakeshore load {k.ok('_lakeshore')}", "model") == "[0, 1, 2, 3]"


@pytest.mark.long
def test_a_job_that_waits_to_resume_says_so_and_has_variables_if_it_is_cancelled(k, other):
    def cancel_between_attempts():
        other.ok("%lakeshore pause q")
        (k.folder / "go").touch()
        await_status(k, "and will resume")
        assert other.ok("%lakeshore load waiting --now", "model") == "[0, 1, 2, 3]"
        other.ok("%lakeshore cancel waiting", "%lakeshore resume q")

    cell = f"%%lakeshore run q --retries 1 --name waiting\n{TRAINING}; kill()"
    assert k.run(cell, then=cancel_between_attempts).error == "InvocationCancelled"
    assert k.ok("alias") == "[0, 1, 2, 3]"


@pytest.mark.long
def test_a_snapshot_replaces_the_held_groups_that_it_has_dissolved(k):
    k.ok("%env LAKESHORE_LARGE_VARIABLE=100K")
    k.ok(RUN + "big = [bytearray(200_000)]; part = big[0]; spare = [part]")
    seen = k.run(RUN + "del spare\nfor n in range(5):\n    big[0][0] = n\n    if n == 3: kill()")
    assert seen.error == "InvocationFailed"
    k.ok("del __import__('os').environ['LAKESHORE_LARGE_VARIABLE']")
    assert k.ok(RUN + "part[0], part is big[0]") == "(2, True)"
    assert k.ok("part[0], part is big[0], 'spare' in dir()") == "(2, True, False)"


@pytest.mark.long
def test_a_large_snapshot_crosses_the_link_only_on_request(laptop, far):
    laptop.ok(KILL, FAR + "big = bytearray(3_000_000)")
    far.n_bytes = 0
    seen = laptop.run(FAR + "for n in range(5):\n    big[0] = n\n    if n == 3: kill()")
    assert "run %lakeshore load" in seen.text
    assert far.n_bytes < 1_000_000
    assert laptop.ok("killed = _lakeshore", FAR + "big[0]") == "0"
    assert laptop.ok("%lakeshore load killed", "big[0], n") == "(2, 3)"


@pytest.mark.long
def test_snapshots_that_are_replaced_while_they_are_read_stay_whole(laptop):
    laptop.ok("!rm -rf runs go")
    interrupted(
        laptop,
        FAR + "import os, numpy as np\nlayers = [np.zeros(200_000) for _ in range(4)]\nstep = 0\n"
        "while not os.path.exists('go'):\n"
        "    step, layers = step + 1, [np.full(200_000, step + 1 + n / 4) for n in range(4)]\n"
        "    os.makedirs('runs', exist_ok=True)",
    )
    steps = set()

    def has_advanced():
        laptop.ok("%lakeshore load _lakeshore --now")
        assert laptop.ok("[int(layer[-1]) for layer in layers] == [step] * 4") == "True"
        steps.add(laptop.ok("step"))
        return len(steps) == 3

    try:
        wait_until(has_advanced)
    finally:
        (laptop.folder / "go").touch()
