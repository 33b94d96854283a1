"""A cell that has resumed has one output and one curve."""

import re
import subprocess
import sys

import pytest
from support.cells import RUN
from support.projects import project
from support.resuming import ALWAYS, CRASH, RETRIED, times_run

from lakeshore import Dispatch
from lakeshore.operations.find import full_id
from lakeshore.operations.metrics import JobMetrics


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    with project(tmp_path_factory.mktemp("resumed_output")) as start:
        yield start


def left_in_cell(seen):
    """Return the printed text and the displays that a front end shows once the cell has finished."""
    text, displays = "", {}
    for kind, content in seen.outputs:
        id = content.get("transient", {}).get("display_id")
        if kind == "clear_output":
            text, displays = "", {}
        elif kind == "stream":
            text += content["text"]
        elif kind == "display_data" or id in displays:
            displays[id or len(displays)] = content["data"]["text/plain"]
    return text, list(displays.values())


TRAINING = """
import time
from IPython.display import display
print("preparing")
handle = display("no epochs", display_id=True)
for epoch in range(5):
    print(f"epoch {epoch}", end="")
    display(epoch)
    if epoch == 3 and not os.path.exists("raised"):
        os.mkdir("raised")
        handle.update("about to raise")
        print(" raising", file=sys.stderr)
        time.sleep(0.3)
        raise OSError("once")
    if epoch == 1:
        time.sleep(0.3)  # the notebook shows the line that is about to be lost
    reached(epoch, 1)
    print(f" loss {1 / (epoch + 1):.2f}")
    handle.update(f"{epoch + 1} epochs")
"""
PRINTED = "preparing\n" + "".join(f"epoch {n} loss {1 / (n + 1):.2f}\n" for n in range(5))


def test_each_line_and_point_appears_once_after_a_kill_and_an_error(start):
    cell = RETRIED.replace(" --fresh", "") + TRAINING
    expected = PRINTED, ["'5 epochs'", "0", "1", "2", "3", "4"]
    notebook = start(**ALWAYS)
    notebook.ok(CRASH)
    seen = notebook.run(cell)
    assert seen.error is None, seen.text
    assert "raising" in seen.text
    assert left_in_cell(seen) == expected

    restarted = start(**ALWAYS)
    restarted.ok(CRASH)
    attached = restarted.run(cell, answer="y")
    assert "attached to job" in attached.text
    assert left_in_cell(attached) == expected

    job = re.search(r"job ([0-9A-Z]{8})\b", seen.text)[1]
    store = notebook.home / "dispatch.sqlite"
    command = [sys.executable, "-m", "lakeshore.cli", "logs", job, "--plane", str(store)]
    logs = subprocess.run(command, capture_output=True, text=True, check=True)
    assert logs.stdout.count("epoch ") == 5
    assert logs.stderr == ""
    with Dispatch(store) as plane:
        metrics = JobMetrics(plane, full_id(plane, job))
        metrics.poll()
    assert metrics.curves["loss"].places == [0, 1, 2, 3, 4]


@pytest.mark.long
def test_a_cell_that_starts_again_shows_only_its_new_output(start):
    cell = """
class Fragile:
    def __reduce__(self):
        return int, ("not a number",)
fragile = Fragile()
for epoch in range(3):
    print(epoch)
    reached(f"fragile {epoch}", "fragile 1")
del fragile
"""
    notebook = start(**ALWAYS)
    notebook.ok(CRASH)
    seen = notebook.run(RETRIED + cell)
    assert "started again" in seen.text
    assert left_in_cell(seen) == ("0\n1\n2\n", [])


@pytest.mark.long
def test_a_cell_resumes_after_a_crash_of_its_process_unless_the_crash_repeats(start):
    cell = """
for step in range(4):
    print(step)
    if step == 2 and not os.path.exists("repaired"):
        os.kill(os.getpid(), signal.SIGSEGV)
    reached(f"crash {step}", "crash 1")
"""
    notebook = start(**ALWAYS)
    notebook.ok(CRASH)
    seen = notebook.run(RUN + cell)
    assert seen.error == "InvocationFailed"
    assert "the job ran again, because its process was killed by SIGSEGV" in seen.text
    assert [times_run(notebook, f"crash {step}") for step in range(3)] == [1, 2, 0]

    (notebook.folder / "repaired").mkdir()
    notebook.ok(re.search(r"%lakeshore requeue \w+ --resume", seen.text)[0])
    job = re.search(r"job ([0-9A-Z]{8})\b", seen.text)[1]
    seen = notebook.run(RUN.replace("\n", f" --attach {job}\n") + cell)
    assert seen.error is None, seen.text
    assert left_in_cell(seen) == ("0\n1\n2\n3\n", [])
