"""`%lakeshore auto` in a real kernel: each cell is a job, and behaves as it does in a plain kernel."""

import shutil

import pytest
from support.cells import HOLD
from support.projects import project
from support.standins import STANDINS

from lakeshore import Dispatch, wire

AUTO = "%lakeshore auto q"
LOCAL = "%%lakeshore local\n"
PATIENT = "import lakeshore.cell_jobs.client.status as status; status.SHORT_SECONDS = {}"
"""A cell that sets how long a short cell may take, so that the tests do not depend on the machine's load."""


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with project(tmp_path_factory.mktemp("auto")) as start:
        yield start()


@pytest.fixture
def k(shared, tmp_path):
    """The one kernel of this module, with `auto` on, in a new folder."""
    shared.ok("%lakeshore auto off", "%reset -f", PATIENT.format(600))
    shared.ok(f"import os; os.chdir({str(tmp_path)!r}); kernel = os.getpid()", AUTO)
    shared.folder = tmp_path
    return shared


def send(k, code, **flags):
    seen = k.run(code, **flags)
    assert seen.status == "ok"
    return seen.reply


@pytest.mark.quick
def test_cells_run_as_jobs_until_auto_is_off(k):
    assert k.ok("pid = os.getpid()", "pid == kernel") == "False"
    assert k.ok(LOCAL + "os.getpid() == kernel") == "True"
    assert k.ok("os.getpid() == kernel") == "False"
    assert k.ok("%lakeshore auto off", "os.getpid() == kernel") == "True"


def test_short_cells_show_what_a_plain_kernel_shows(k):
    cells = [
        "print('a')\ndisplay(1)\n6 * 7",
        "_ + 1",
        "1;",
        "%%capture out\nprint('hidden')",
        "out.stdout",
        "%%bash\necho shell",
        "import asyncio\nawait asyncio.sleep(0, 5)",
        "%%writefile written.py\nvalue = 3",
        "1\n%env AUTO_TEST=set\nimport written\nwritten.value, os.environ['AUTO_TEST']",
        "\n\nx = 1\nIn[-1], Out[max(Out)]",
    ]

    def shown():
        outputs = [k.run(cell) for cell in cells]
        (k.folder / "written.py").unlink()
        return [(seen.error, seen.text, seen.value) for seen in outputs]

    under_auto = shown()
    k.ok("%lakeshore auto off")
    assert under_auto == shown()


def test_errors_have_the_lines_of_the_cell(k):
    k.ok("%colors nocolor")
    for cell in ("x = 1\ny = 2\n1 / 0", "x = 1\n%env AUTO_TEST=1\n1 / 0\n%env AUTO_TEST=2"):
        seen = k.run(cell)
        assert seen.error == "ZeroDivisionError"
        assert "-> 3" in seen.text and "failed on this machine (" in seen.text
    assert k.ok("os.environ['AUTO_TEST']") == "'1'"
    for cell in ("x = 2\nx = (", "x = 2\nreturn x"):
        seen = k.run(cell)
        assert seen.error in ("SyntaxError", "_IncompleteInputError")  # as in a plain cell since Python 3.13
        assert "line 2" in seen.text
    assert k.ok("x") == "1"


def test_the_job_records_the_users_cell(k):
    k.ok("x = 1  # mine")
    job = k.ok(LOCAL + "_lakeshore").strip("'")
    with Dispatch(k.home / "dispatch.sqlite") as plane:
        assert wire.Envelope.from_bytes(plane.envelope(job)).cfg["origin"]["source"] == "x = 1  # mine"


def test_a_long_cell_shows_where_it_runs(k):
    k.ok(LOCAL + PATIENT.format(0))
    assert "succeeded on this machine (" in k.run("x = 1").text


def test_a_cell_that_awaits_can_be_interrupted(k):
    seen = k.run("import asyncio\nawait asyncio.sleep(0)\n" + HOLD, then=k.interrupt)
    (k.folder / "go").touch()
    assert seen.error == "Detached"


def test_prompts_and_variables_of_the_kernel(k):
    k.ok("from getpass import getpass\nask = getpass")
    assert k.run("ask('word? '), os.getpid() == kernel", answer="typed").value == "('typed', True)"
    k.ok(LOCAL + "import threading\nlock = threading.Lock()\ndef is_free(): return not lock.locked()")
    for cell in ("free = not lock.locked()", "free = is_free()"):
        seen = k.run(f"{cell}\nfree, os.getpid() == kernel")
        assert seen.value == "(True, True)"
        assert seen.text.count("lakeshore:") == 1 and "`lock`" in seen.text


def test_only_the_cells_of_a_client_are_redirected(k):
    send(k, "inspected = os.getpid()", store_history=False)  # as VS Code runs its own code
    reply = send(k, "silent = os.getpid()", silent=True, user_expressions={"here": "os.getpid() == kernel"})
    assert reply["user_expressions"]["here"]["data"]["text/plain"] == "True"
    send(k, AUTO, store_history=False)  # as nbval runs all cells
    send(k, "cell = os.getpid()", store_history=False)
    assert k.ok("inspected == silent == kernel != cell") == "True"


@pytest.mark.long
def test_a_whole_notebook_runs_on_the_workers_gpu(tmp_path):
    pytest.importorskip("torch")
    with project(tmp_path) as start:
        k = start()
        shutil.copy(STANDINS / "standin.py", k.folder)
        k.ok(
            f"%unload_ext lakeshore\n%load_ext lakeshore\n{AUTO}\nimport torch, standin\n"
            "device = 'gpu' if torch.accelerator.is_available() else 'cpu'",
            "model = torch.nn.Linear(4, 2).to(device)",
        )
        assert k.ok("model(torch.ones(4).to(device)).device.type") == "'gpu'"
        assert "succeeded on this machine (GPU)" in k.run("%%lakeshore run q\npass").text
        assert k.ok("%lakeshore auto off", "model.weight.device.type") == "'cpu'"
