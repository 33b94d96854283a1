"""Whole notebooks as jobs: their parameters, outputs and files, and how their kernels end."""

import contextlib
import json
import os
import pathlib
import re
import signal
import socket
import subprocess
import sys
import tempfile
from fractions import Fraction

import nbformat
import numpy
import pytest
from integration.served import Process
from nbformat.v4 import new_code_cell, new_markdown_cell, new_notebook
from support import postgres_server
from support.job_curves import curves_of
from support.waiting import wait_until

from lakeshore import Dispatch, HttpDispatch, InvocationFailed, SyncQueue, notebook_job, result_of, thunk
from lakeshore.functions.capture import LargeCaptureWarning
from lakeshore.notebook_jobs.carried import IN_ENVELOPE_BYTES, carried_files
from lakeshore.notebook_jobs.job import submits_itself
from lakeshore.notebook_jobs.saved import NoNotebook, read_notebook
from lakeshore.planes.workers import exists

pytestmark = pytest.mark.slow
PYTHON = {"kernelspec": {"name": "python3", "display_name": "Python 3", "language": "python"}}


@pytest.fixture
def make(tmp_path, monkeypatch):
    """Write a notebook of these cells into a folder of its own: texts, or texts with a tag."""
    folder = tmp_path / "project"
    folder.mkdir()
    monkeypatch.chdir(folder)

    def write(*cells, name="train.ipynb", metadata=PYTHON):
        made = [
            new_code_cell(cell)
            if isinstance(cell, str)
            else new_code_cell(cell[0], metadata={"tags": [cell[1]]})
            for cell in cells
        ]
        nbformat.write(new_notebook(cells=[new_markdown_cell("# A title"), *made], metadata=metadata), name)
        return name

    return write


def codes(data):
    """Return the code cells of an executed notebook, which must be valid."""
    notebook = nbformat.reads(data.decode(), as_version=4)
    nbformat.validate(notebook)
    return [cell for cell in notebook.cells if cell.cell_type == "code"]


def printed(data):
    return "".join(
        output.text for cell in codes(data) for output in cell.outputs if output.output_type == "stream"
    )


def logged(q, job):
    return "".join(entry.get("text", "") for entry in q.logs(job))


def run(q, call, **options):
    """Run one job in a thread of this process; return its id."""
    job = q.submit(call)
    with q.worker(retries=0, **options), contextlib.suppress(InvocationFailed):
        q.result(job, timeout=120)
    return job


@pytest.fixture
def q():
    return SyncQueue("notebooks", dispatch=Dispatch(":memory:"))


@pytest.mark.quick
def test_parameters_outputs_and_progress(make, q):
    file = make(
        "import sys",
        ("lr = 0.1\nname = 'a'", "parameters"),
        "for step in range(3):\n    print(step, end=' ')\nprint(lr, name)",
        "lr * 2",
        "from IPython.display import HTML, display\ndisplay(HTML('<b>fat</b>'))",
    )
    job = run(q, notebook_job(file, lr=0.5))
    cells = codes(q.result(job))
    assert [cell.execution_count for cell in cells] == [1, 2, 3, 4, 5, 6]
    assert cells[2].source == "# Parameters\nlr = 0.5" and cells[2].metadata.tags == ["injected-parameters"]
    assert cells[3].outputs[0].text == "0 1 2 0.5 a\n"
    assert cells[4].outputs[0].data == {"text/plain": "1.0"}
    log = list(q.logs(job))
    assert "".join(entry.get("text", "") for entry in log) == "0 1 2 0.5 a\n"
    assert [entry["display"]["text/plain"] for entry in log if "display" in entry][0] == "1.0"
    assert log[-1]["display"]["text/html"] == "<b>fat</b>"
    # what was executed can be run again: the cell of its parameters is replaced
    saved = q.notebook(job, "new/folder/again.ipynb", html=True)
    assert "# Parameters" in pathlib.Path("new/folder/again.html").read_text()
    again = codes(q.result(run(q, notebook_job(saved, lr=0.25))))
    assert [cell.source for cell in again].count("# Parameters\nlr = 0.25") == 1 and len(again) == 6


def test_a_notebook_does_not_submit_itself(make, q, home):
    file = make(
        "%load_ext lakeshore",
        "%lakeshore submit train.ipynb gpu --grid lr=[1, 2]",
        "from lakeshore import notebook_job",
        ("notebook_job('../project/train.ipynb', lr=3)", "raises-exception"),
        "%lakeshore ls",
    )
    cells = codes(q.result(run(q, notebook_job(file))))
    refusal = submits_itself("train.ipynb")
    assert cells[1].outputs[0].text == f"lakeshore: {refusal}\n"
    assert (cells[3].outputs[0].ename, cells[3].outputs[0].evalue) == ("ValueError", refusal)
    assert "no jobs" in cells[4].outputs[0].data["text/plain"].lower()


@pytest.mark.long
def test_figures_are_shown(make, q):
    make("import matplotlib.pyplot as plt\nplt.plot([1, 2]);")
    job = run(q, notebook_job("train.ipynb"), isolation="process")
    assert "image/png" in codes(q.result(job))[0].outputs[0].data
    shown = [entry["display"] for entry in q.logs(job) if "display" in entry]  # beside what matplotlib says
    assert ["image/png" in each for each in shown] == [True]


def test_parameters_are_checked_at_once(make):
    make(("lr = 0.1\nepochs: int = 3", "parameters"))
    with pytest.raises(
        TypeError, match=r"train.ipynb\(\).*epocs.*lr=0.1, epochs: int = 3.*Did you mean 'epochs'"
    ):
        notebook_job("train.ipynb", epocs=4)
    make("lr = 0.1", "print(lr)")
    with pytest.raises(TypeError, match="'lr'.*cell 2 .*tag 'parameters'"):
        notebook_job("train.ipynb", lr=4)
    make("lr = float(lr)", "print(lr)")
    notebook_job("train.ipynb", lr=4)
    with pytest.raises(ValueError, match=r"'none.ipynb'.*No such file"):
        notebook_job("none.ipynb")


def test_values_of_any_type(make, q):
    file = make("print(a, b, type(c).__name__, c.numerator, d)")
    earlier = q.submit(thunk(complex, 1, 2))

    call = notebook_job(file, a=numpy.float64(0.5), b=result_of(earlier), c=Fraction(3, 4), d=float("inf"))
    with q.worker():
        assert printed(q.result(q.submit(call), timeout=120)) == "0.5 (1+2j) Fraction 3 inf\n"


def test_a_failing_cell_leaves_the_notebook(make, q):
    make("print('one')", "1 / 0", "print('never')")
    job = run(q, notebook_job("train.ipynb"))
    with pytest.raises(InvocationFailed, match="division by zero") as failed:
        q.result(job)
    assert failed.value.type == "ZeroDivisionError" and "----> 1 1 / 0" in failed.value.traceback
    cells = codes(read_notebook(q.plane, job))
    assert [cell.execution_count for cell in cells] == [1, 2, None]
    assert cells[1].outputs[0].ename == "ZeroDivisionError" and not cells[2].outputs


def test_a_killed_kernel_is_a_failure_with_its_cause(make, q):
    make("print('one')", "import os, signal\nos.kill(os.getpid(), signal.SIGKILL)")
    job = run(q, notebook_job("train.ipynb"))
    with pytest.raises(InvocationFailed, match="KernelDied: .*SIGKILL.*memory"):
        q.result(job)
    assert printed(read_notebook(q.plane, job)) == "one\n"


@pytest.mark.long
def test_a_kernel_that_is_missing(make, q):
    make("print(1)", metadata={"kernelspec": {"name": "gone", "display_name": "Gone", "language": "python"}})
    job = run(q, notebook_job("train.ipynb"))
    assert printed(q.result(job)) == "1\n"
    assert re.search(f"'gone'.*{re.escape(sys.executable)}", logged(q, job))
    make("print(1)", metadata={"kernelspec": {"name": "ir", "display_name": "R", "language": "R"}})
    with pytest.raises(InvocationFailed, match="NoSuchKernel: .*'ir'.* R.*python3"):
        q.result(run(q, notebook_job("train.ipynb")))


@pytest.mark.long
def test_parameters_of_two_cells_hold_until_an_early_exit(make, q):
    file = make(
        ("width, height = 4, 3\narea = width * height", "parameters"),
        ("self = 'a'\nfolder = None", "parameters"),
        "print(width * height, self, folder.name)",
        "import sys\nsys.exit(0)",
        "print('not reached')",
    )
    job = run(q, notebook_job(file, width=10, self="b", folder=pathlib.Path("a/c")))
    assert printed(q.result(job)) == "30 b c\n"
    assert re.search("cell 2 .*'area'.*'width'", logged(q, job))
    assert "To exit" not in logged(q, job)


@pytest.mark.long
def test_an_exit_with_another_status_is_a_failure(make, q):
    job = run(q, notebook_job(make("raise SystemExit(3)")))
    with pytest.raises(InvocationFailed, match="SystemExit: 3"):
        q.result(job)


@pytest.mark.long
def test_another_host_name_and_a_long_temporary_folder(make, q, tmp_path, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(socket, "gethostname", lambda: "laptop.campus.example")
        call = notebook_job(make("import os\nprint(os.listdir())"))
    (tmp_path / ("scratch" * 15)).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / ("scratch" * 15)))
    assert printed(q.result(run(q, call))) == "['train.ipynb']\n"


@pytest.mark.long
@pytest.mark.parametrize("is_same_machine", [True, False])
def test_a_notebook_with_its_files_knows_its_machine_under_another_host_name(
    make, q, monkeypatch, is_same_machine
):
    call = notebook_job(make("import os\nprint(os.listdir())"))
    call.fn.host = "laptop.campus.example"
    if not is_same_machine:
        monkeypatch.setattr("lakeshore.notebook_jobs.job.machine_id", lambda: "other")
    call.fn = call.fn.with_files({})
    result = q.result(run(q, call))
    assert printed(result) == ("['train.ipynb']\n" if is_same_machine else "[]\n")
    assert b"lakeshore_machine" not in result


@pytest.mark.long
def test_another_kernel_gets_tcp_and_no_options_of_ipykernel(make, q, tmp_path, monkeypatch):
    argv = ["/bin/sh", "-c", 'cp "$1" connection.json; echo $# > count', "sh", "{connection_file}"]
    (tmp_path / "kernels" / "go").mkdir(parents=True)
    spec = {"display_name": "Go", "language": "go"}
    (tmp_path / "kernels" / "go" / "kernel.json").write_text(json.dumps({**spec, "argv": argv}))
    monkeypatch.setenv("JUPYTER_PATH", str(tmp_path))
    run(q, notebook_job(make("1", metadata={"kernelspec": {**spec, "name": "go"}})))
    assert json.loads(pathlib.Path("connection.json").read_text())["transport"] == "tcp"
    assert pathlib.Path("count").read_text() == "1\n"


def sqlite(folder, stack):
    return Dispatch(folder / "dispatch.sqlite")


def postgres(folder, stack):
    from lakeshore.planes.postgres import PostgresDispatch

    return PostgresDispatch(postgres_server.shared_dsn())


def http(folder, stack):
    server = stack.enter_context(Process(folder, "--no-auth", "--log", "off"))
    return HttpDispatch(server.url)


@pytest.mark.variants("http")
@pytest.mark.parametrize("open_plane", [sqlite, postgres, http], ids=lambda each: each.__name__)
def test_files_beside_it_travel_to_other_machines(open_plane, make, tmp_path, home):
    file = make("import mine", "print(mine.text())", "1 / 0")
    os.mkdir("data")
    for name, text in {
        "mine.py": "def text(): return open('data/a.txt').read()",
        "data/a.txt": "hello",
        "other.txt": "not named",
    }.items():
        with open(name, "w") as opened:
            opened.write(text)
    with contextlib.ExitStack() as stack:
        plane = stack.enter_context(contextlib.closing(open_plane(home, stack)))
        q = SyncQueue(f"nb-{open_plane.__name__}", dispatch=plane)
        assert printed(read_notebook(plane, run(q, notebook_job(file), allow_pickled=True))) == "hello\n"
        job = q.submit(notebook_job(file))
        with pytest.raises(NoNotebook, match="queued"):
            read_notebook(plane, job)
        os.rename(tmp_path / "project", tmp_path / "elsewhere")  # as on another machine
        with q.worker(retries=0, allow_pickled=True):
            missing = "FileNotFoundError" if open_plane is sqlite else "division by zero"
            with pytest.raises(InvocationFailed, match=missing):
                q.result(job, timeout=120)
        if open_plane is not sqlite:
            assert printed(read_notebook(plane, job)) == "hello\n"


def test_the_files_that_it_writes_on_another_machine_can_be_fetched(make, tmp_path, home):
    file = make("open('model.txt', 'w').write(open('a.txt').read())")
    pathlib.Path("a.txt").write_text("hello")
    with contextlib.ExitStack() as stack:
        q = SyncQueue("nb", dispatch=stack.enter_context(contextlib.closing(http(home, stack))))
        job = q.submit(notebook_job(file))
        os.rename(tmp_path / "project", tmp_path / "elsewhere")  # as on another machine
        with q.worker(retries=0, allow_pickled=True, root=tmp_path / "worker"):
            q.result(job, timeout=120)
        assert "the job wrote model.txt." in logged(q, job)
        assert q.fetch(job, "model.txt", tmp_path / "fetched.txt").read_text() == "hello"


SLOW = (
    "import os, time\nprint('kernel', os.getpid())",
    (
        "try:\n    os.mkdir(f'sleeping-{os.getpid()}')\n    time.sleep(1000)\n"
        "except KeyboardInterrupt:\n    open('stopped', 'w').close()\n    raise"
    ),
)


@contextlib.contextmanager
def daemon(isolation):
    """Run a worker as a process of its own."""
    command = [sys.executable, "-m", "lakeshore.daemon", "--queue", "nb", "--isolation", isolation]
    process = subprocess.Popen(command, stderr=subprocess.DEVNULL)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def kernel_of(q, job):
    """Return the process of a job's kernel, once the notebook as it is has its output."""

    def find():
        with contextlib.suppress(NoNotebook):
            return printed(read_notebook(q.plane, job))

    return int(wait_until(find, timeout=60).split()[1])


@pytest.mark.long
@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_no_kernel_outlives_its_job(isolation, make, home):
    make(*SLOW)
    q = SyncQueue("nb", dispatch=Dispatch(home / "dispatch.sqlite"))
    job = q.submit(notebook_job("train.ipynb"))
    with daemon(isolation) as worker:
        kernel = kernel_of(q, job)
        worker.kill()
        wait_until(lambda: not exists(kernel))
    assert not os.path.exists("stopped")
    assert printed(read_notebook(q.plane, job)).startswith("kernel")
    with daemon(isolation) as worker:  # it runs again
        second = wait_until(lambda: (pid := kernel_of(q, job)) != kernel and pid, timeout=60)
        wait_until(lambda: os.path.exists(f"sleeping-{second}"), timeout=60)
        q.cancel(job)
        wait_until(lambda: not exists(second))
        assert os.path.exists("stopped")  # it was interrupted first
        job = q.submit(notebook_job("train.ipynb"))
        third = kernel_of(q, job)
        worker.send_signal(signal.SIGTERM)
        worker.send_signal(signal.SIGINT)
        worker.wait(60)
        wait_until(lambda: not exists(third))  # another process kills it once the worker has gone
    assert q.status(job)["state"] == "queued" and q.status(job)["attempt"] == 0


def test_what_travels_has_a_limit(tmp_path):
    (tmp_path / "pack" / "deep").mkdir(parents=True)
    (tmp_path / "pack/deep/__init__.py").write_text("import lone\nopen('small.csv')")
    for name in ("lone.py", "unused.py", "pack/plugin.py", "small.csv", "é.txt"):
        (tmp_path / name).write_text("x")
    with (tmp_path / "big.csv").open("wb") as big:
        big.truncate(IN_ENVELOPE_BYTES + 1)
    code = "import numpy, pack.deep as p\nopen('big.csv'); open(\"é.txt\"); open('/etc/hosts'); open('..')"
    with pytest.warns(LargeCaptureWarning, match="big.csv.*10.0 MiB"):
        taken = carried_files(tmp_path, [code], {}, stores_content=False)
    assert sorted(taken) == ["lone.py", "pack/deep/__init__.py", "pack/plugin.py", "small.csv", "é.txt"]


@pytest.mark.long
def test_a_long_line_is_saved(make, q):
    job = run(q, notebook_job(make(r"print('x' * 1_000_000); print('a\rb\rc')")))
    assert printed(q.result(job)) == "x" * 1_000_000 + "\nc\n"


@pytest.mark.long
def test_a_text_that_is_too_long_for_a_path_names_no_file(tmp_path):
    assert carried_files(tmp_path, [f"prompt = '{'語' * 100}'"], {}, stores_content=True) == {}


@pytest.mark.long
def test_a_file_that_a_parameter_names_as_a_path_or_in_a_list_travels(make):
    for name in "abc":
        pathlib.Path(name).touch()
    call = notebook_job(make("pass"), one=pathlib.Path("a"), more=["b"])
    assert sorted(call.fn.with_files(call.kwargs).files) == ["a", "b"]


@pytest.mark.long
def test_a_time_of_numpy_stays_a_time(make, q):
    job = run(q, notebook_job(make("print(day)"), day=numpy.datetime64("2020-01-02", "ns")))
    assert printed(q.result(job)).startswith("2020-01-02")


@pytest.mark.parametrize("cells", ["null", "[1]", "[{}]", '[{"source": ""}]'])
def test_a_damaged_notebook_is_refused(tmp_path, cells):
    file = tmp_path / "damaged.ipynb"
    file.write_text(f'{{"nbformat": 4, "cells": {cells}}}')
    with pytest.raises(ValueError, match="damaged.ipynb.*malformed"):
        notebook_job(file)


@pytest.mark.long
def test_a_notebook_with_a_byte_order_mark_and_no_metadata_runs(tmp_path, q):
    file = tmp_path / "written.ipynb"
    cell = '{"cell_type": "code", "source": "print(7)"}'
    file.write_text(f'{{"nbformat": 4, "nbformat_minor": 4, "cells": [{cell}]}}', "utf-8-sig")
    assert printed(q.result(run(q, notebook_job(file)))) == "7\n"


def test_a_notebook_reports_metrics_and_leaves_no_trace_of_that(make, q):
    file = make(
        "from tqdm.notebook import tqdm\nbar = tqdm(total=4)\nbar.set_postfix(acc=0.5)\nprint('loss=0.25')",
        name="guessed.ipynb",
    )
    found = curves_of(q.plane, run(q, notebook_job(file)))
    assert {key: curve.points for key, curve in found.items()} == {"acc": [0.5], "loss": [0.25]}
    file = make(
        "import threading\nfrom lakeshore import run\nfor n in range(3000):\n    run.log(loss=-n, step=n)",
        "thread = threading.Thread(target=lambda: run.log(acc=0.5))\nthread.start()\nthread.join()",
    )
    job = run(q, notebook_job(file))
    assert q.table(job)[["loss", "acc"]].values.tolist() == [[-2999, 0.5]]
    assert [(cell.execution_count, cell.outputs) for cell in codes(q.result(job))] == [(1, []), (2, [])]


@pytest.mark.long
@pytest.mark.parametrize("open_plane", [postgres, http], ids=lambda each: each.__name__)
def test_curves_continue_from_a_checkpoint_on_other_planes(open_plane, tmp_path, home):
    def train():
        from lakeshore import run

        for step in range(run.resume(0), 4):
            print(f"step {step}: loss={run.attempt}")
            if step == 2 and run.attempt == 1:
                raise ValueError
            run.checkpoint(step + 1)

    with contextlib.ExitStack() as stack:
        q = SyncQueue("curves", dispatch=open_plane(tmp_path, stack))
        stack.callback(q.plane.close)
        job = q.submit(thunk(train))
        with q.worker(retries=1, backoff=0, allow_pickled=True):
            q.result(job, timeout=120)
        assert curves_of(q.plane, job)["loss"].points == [1, 1, 2, 2]
        assert q.table(job).loss.tolist() == [2]
