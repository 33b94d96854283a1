"""``pip install -U`` replaces the previous release or this one, under running workers, agents and kernels."""

import contextlib
import json
import shutil
import subprocess
import sys

import psutil
import pytest
from released.releases import RELEASES, ROOT, unpacked
from support.cells import GATE
from support.lab_machine import LabMachine, install, needs_sshd
from support.notebook import notebooks
from support.processes import processes_of
from support.projects import kernel_with_extension
from support.waiting import wait_until

from lakeshore import __version__

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]
PREVIOUS = RELEASES[-1]
OLD = repr(PREVIOUS.version)
NEW = repr(__version__)
VERSION = "__import__('lakeshore').__version__"
VARIABLES = """
import dataclasses, itertools
@dataclasses.dataclass
class Config:
    lr: float
config, ids, tags = Config(0.25), itertools.count(5), {'a', 'b'}
squares = (n * n for n in range(2, 9))
"""
CHECK = "config, next(ids), sorted(tags), next(squares)"
CHECKED = "(Config(lr=0.25), 5, ['a', 'b'], 4)"
SUBMIT = """
import lakeshore, os, time, types
def wait_for(folder):
    with open(f'{folder}/attempts', 'a') as file:
        file.write('.')
    while not os.path.exists(f'{folder}/go'):
        time.sleep(0.05)
    return types.SimpleNamespace(text='waited')
running = str(q.submit(lakeshore.thunk(wait_for, folder)))
queued = str(q.submit(lakeshore.thunk(lambda: 'was queued')))
running, queued
"""
RESULTS = "[namespace(text='waited'), 'was queued']"


LATER = "99.0.0"
USE_EVERYTHING = """
import numpy, subprocess, sys
masked = numpy.ma.masked_less([1.0, 2.0, 3.0], 2)
def train(steps):
    for step in range(steps):
        yield {"step": step, "loss": 1 / (step + 1)}
    return float(masked.sum()), __import__('lakeshore').__version__
"""
SLEEP_IN_A_PROGRAM = """%%lakeshore submit guarded
import subprocess
def sleep():
    subprocess.run("echo $$ > pid; mv pid program; exec sleep 1200", shell=True, start_new_session=True)
sleep()
"""
READ_IN_A_PROGRAM = """%%lakeshore run detached
text = subprocess.check_output([sys.executable, '-c', 'print(open("da" + "ta").read())'], text=True).strip()
"""


def uv(*arguments):
    from uv import find_uv_bin

    subprocess.run([find_uv_bin(), "--quiet", *arguments], check=True)


@pytest.fixture(scope="module")
def previous(tmp_path_factory):
    """The files of the previous release."""
    return unpacked(PREVIOUS.commit, tmp_path_factory.mktemp("previous"))


def wheel_of(source, folder):
    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", folder]
    subprocess.run(build, cwd=source, check=True, capture_output=True)
    (wheel,) = folder.glob("*.whl")
    return wheel


@pytest.fixture(scope="module")
def this_wheel(tmp_path_factory):
    return wheel_of(ROOT, tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module")
def from_previous(previous, this_wheel, tmp_path_factory):
    """The wheels of the previous release and of this tree."""
    return wheel_of(previous, tmp_path_factory.mktemp("wheel")), this_wheel


@pytest.fixture(scope="module")
def to_later(this_wheel, tmp_path_factory):
    """The wheels of this tree and of a later version, in which every package is in another directory."""
    tree = tmp_path_factory.mktemp("later")
    for name in ("README.md", "LICENSE", "hatch_build.py"):
        shutil.copy(ROOT / name, tree)
    for name in ("lakeshore", "widgets/lakeshore_widgets"):
        shutil.copytree(ROOT / name, tree / name, ignore=shutil.ignore_patterns("__pycache__"))
    moved = "lakeshore/moved/lakeshore"
    for package in list(tree.glob("lakeshore/*/__init__.py")):
        shutil.move(package.parent, tree / moved / package.parent.name)
    project = (ROOT / "pyproject.toml").read_text("utf-8")
    (tree / "pyproject.toml").write_text(project.replace("lakeshore/kernel/", f"{moved}/kernel/"), "utf-8")
    # The modules keep their names, as those in stored pickles must. Only the new processes can find them.
    top = (ROOT / "lakeshore/__init__.py").read_text("utf-8")
    finding = f"import sys\n__path__.append(__path__[0] + '/../{moved}')\n"
    (tree / "lakeshore/__init__.py").write_text(top.replace("import sys\n", finding), "utf-8")
    (tree / "lakeshore/version.py").write_text(f"__version__ = {LATER!r}\n")
    return this_wheel, wheel_of(tree, tmp_path_factory.mktemp("wheel"))


class Laptop:
    """An environment that has the first of two wheels until `upgrade` is called."""

    def __init__(self, folder, wheels):
        self.python = folder / "bin" / "python"
        old, self._new = wheels
        uv("venv", "--seed", "--python", sys.executable, folder)
        install(self.python, old, "numpy")

    def run(self, program, *arguments):
        done = subprocess.run([self.python.with_name(program), *arguments], capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def upgrade(self):
        self.run("pip", "install", "-U", "--no-compile", self._new)
        assert self.run("lakeshore", "--version").split() == ["lakeshore", self._new.name.split("-")[1]]


@pytest.fixture
def laptop(request, tmp_path, home, monkeypatch):
    wheels = request.getfixturevalue(getattr(request, "param", "from_previous"))
    laptop = Laptop(tmp_path / "venv", wheels)
    for name in ("JUPYTER_DATA_DIR", "JUPYTER_PATH"):
        monkeypatch.setenv(name, str(tmp_path / "jupyter"))
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    monkeypatch.delenv("PYTHONPATH", raising=False)
    plain = tmp_path / "jupyter/kernels/python3"
    plain.mkdir(parents=True)
    argv = [str(laptop.python), "-m", "ipykernel_launcher", "-f", "{connection_file}"]
    (plain / "kernel.json").write_text(json.dumps({"argv": argv, "display_name": "", "language": "python"}))
    return laptop


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


@pytest.fixture
def notebook(laptop, folder, home):
    with notebooks(folder, home) as open_notebook:
        yield open_notebook


@pytest.fixture
def kernel(notebook, folder, home):  # the teardown of `notebook` also ends the workers of these kernels
    with contextlib.ExitStack() as stack:
        yield lambda: stack.enter_context(kernel_with_extension(folder, home))


@pytest.fixture
def lab(monkeypatch):
    with contextlib.closing(LabMachine()) as machine:
        monkeypatch.setenv("LAKESHORE_SSH", machine.ssh)
        yield machine


def stop(nb):
    process = nb.process()
    nb.ok("%lakeshore kernel stop")
    wait_until(lambda: not process.is_running())


def test_saved_and_running_kernels_keep_their_variables(laptop, notebook, folder):
    laptop.run("lakeshore", "kernel", "add")
    saved = notebook("saved.ipynb")
    assert saved.ok(VARIABLES, VERSION) == OLD
    stop(saved)
    saved.close()
    running = notebook("running.ipynb")
    running.ok(VARIABLES)
    cell = running.send(GATE)
    wait_until((folder / "started").exists)

    laptop.upgrade()

    saved = notebook("saved.ipynb")
    assert (saved.ok(CHECK), saved.ok(VERSION)) == (CHECKED, NEW)
    (folder / "go").touch()
    assert running.wait(cell).status == "ok"
    in_shell = ("lakeshore", "kernel", "run", running.path, "-c", VERSION)
    assert laptop.run(*in_shell) == f"{OLD}\n"  # through the old relay
    running.close()
    running = notebook("running.ipynb")
    asked = running.run(VERSION)
    assert asked.status == "ok" and OLD in asked.text and "`%lakeshore kernel stop`" in asked.text
    seen = running.run("import numpy, sqlite3\nweights, db = numpy.arange(4), sqlite3.connect(':memory:')")
    running.wait_until_saved()
    assert (seen.text, running.survey().missing) == ("", {})
    stop(running)
    assert (running.ok(CHECK), running.ok(VERSION)) == (CHECKED, NEW)
    assert running.ok("int(weights.sum()), db.execute('select 1').fetchall()") == "(6, [(1,)])"


def test_running_workers_finish_their_jobs_and_leave_new_ones(laptop, kernel, folder):
    old = kernel()
    old.ok("%lakeshore worker start busy --detach")
    old.ok("%lakeshore worker start used --detach")
    old.ok(
        "import lakeshore\nq = lakeshore.SyncQueue('used')\nq.result(q.submit(lakeshore.thunk(lambda: 1)))"
    )
    assert old.ok(f"%%lakeshore run\nversion = {VERSION}", "version") == OLD
    ids = old.ok(f"q, folder = lakeshore.SyncQueue('busy'), {str(folder)!r}", SUBMIT)
    wait_until((folder / "attempts").exists)

    laptop.upgrade()

    old.close()
    new = kernel()
    new.ok("import lakeshore", VARIABLES)
    cell = f"%%lakeshore run\nversion, lr, n = {VERSION}, config.lr, next(ids)"
    assert new.ok(cell, "version, lr") == f"({NEW}, 0.25)"  # an automatic worker is replaced
    new.ok("q = lakeshore.SyncQueue('used')\njob = q.submit(lakeshore.thunk(lambda: (next(ids), config)))")
    wait_until(lambda: "upgrade lakeshore" in new.ok("str(q.why(job))"))
    new.ok("%lakeshore worker stop used", "%lakeshore worker start used --detach")
    assert new.ok("q.result(job, timeout=120)") == "(6, Config(lr=0.25))"
    (folder / "go").touch()
    assert new.ok(f"[lakeshore.SyncQueue('busy').result(id) for id in {ids}]") == RESULTS
    assert (folder / "attempts").read_text() == "."


def test_a_worker_in_a_kernel_finishes_its_job_and_starts_its_first_child_process(laptop, kernel, folder):
    old = kernel()
    old.ok("%lakeshore worker start gpu")
    ids = old.ok(f"import lakeshore\nq, folder = lakeshore.SyncQueue('gpu'), {str(folder)!r}", SUBMIT)
    old.ok("def divide(n):\n    print(n)\n    yield n\n    return 10 // n")
    old.ok("%%lakeshore submit gpu --resume\njobs = [divide(1), divide(0)]")
    wait_until((folder / "attempts").exists)

    laptop.upgrade()

    (folder / "go").touch()
    assert old.ok(f"[q.result(id) for id in {ids}]") == RESULTS
    assert old.ok("q.result(jobs[0], timeout=120)") == "10"
    assert "failed: ZeroDivisionError" in old.run("q.result(jobs[1], timeout=120)").text
    assert (folder / "attempts").read_text() == "."


@pytest.mark.parametrize("laptop", ["to_later"], indirect=True)
def test_running_processes_keep_their_code_although_every_package_moves(
    laptop, notebook, kernel, folder, home
):
    laptop.run("lakeshore", "kernel", "add")
    durable = notebook()
    assert durable.ok(VERSION) == NEW
    old = kernel()
    old.ok("%lakeshore worker start detached --detach", "%lakeshore worker start process --process")
    old.ok("import lakeshore")
    ids = old.ok(f"q, folder = lakeshore.SyncQueue('detached'), {str(folder)!r}", SUBMIT)
    wait_until((folder / "attempts").exists)
    first = kernel()
    first.ok("%%lakeshore run automatic\nx = 1")
    first.ok("%lakeshore worker start guarded", SLEEP_IN_A_PROGRAM)
    wait_until((folder / "program").exists)
    program = psutil.Process(int((folder / "program").read_text()))
    (automatic,) = (each for each in processes_of(home) if "--queue=automatic" in each.cmdline())

    laptop.upgrade()

    (folder / "go").touch()
    assert old.ok(f"[q.result(id) for id in {ids}]") == RESULTS
    assert (folder / "attempts").read_text() == "."
    # The kernel uses most of these features for the first time, and the worker starts new child processes.
    old.ok(USE_EVERYTHING, "%lakeshore worker start thread")
    for flags in ("thread", "process", "detached", "detached --resume"):
        seen = old.run(f"%%lakeshore submit {flags} --wait --result result\ntrain(3)")
        assert (seen.status, old.ok("result")) == ("ok", f"(5.0, {NEW})"), seen.text
    cell = f"%%lakeshore run detached\nfound = float(masked.sum()), {VERSION}"
    assert old.ok(cell, "found") == f"(5.0, {NEW})"
    for text in ("first", "second"):  # the job is not reused, since its program has reported the file
        (folder / "data").write_text(text)
        assert old.ok(READ_IN_A_PROGRAM, "text") == repr(text)

    seen = durable.run(
        f"{VARIABLES}import numpy\nweights = numpy.arange(4)"
    )  # the generator needs a self-check
    durable.wait_until_saved()
    assert (seen.text, durable.survey().missing) == ("", {})
    durable.kill()
    assert (durable.ok(CHECK), durable.ok("int(weights.sum())")) == (CHECKED, "6")

    first.process().kill()  # a shell, which waits for this, then ends the programs of the kernel's jobs
    wait_until(lambda: not program.is_running() or program.status() == psutil.STATUS_ZOMBIE)
    wait_until(lambda: automatic not in processes_of(home))
    new = kernel()
    assert new.ok(f"%%lakeshore run automatic\nversion = {VERSION}", "version") == repr(LATER)


@pytest.mark.long
@needs_sshd
def test_a_prepared_host_gets_the_new_code_and_keeps_its_work(lab, laptop, notebook, kernel, folder):
    laptop.run("lakeshore", "kernel", "add", "gpubox")
    connect = "import lakeshore\nplane = lakeshore.connect('gpubox')\nq = lakeshore.SyncQueue('gpu')"
    old = kernel()
    ids = old.ok(connect, f"folder = {str(lab.home)!r}", SUBMIT)
    running = notebook(kernel="lakeshore-gpubox")
    assert running.ok(VARIABLES, VERSION) == OLD
    cell = running.send(f"import os\nos.chdir({str(lab.home)!r})\n{GATE}\nfinished = True")
    wait_until(lambda: (lab.home / "started").exists() and (lab.home / "attempts").exists())
    (agent,) = lab.agents()

    laptop.upgrade()

    old.close()
    assert notebook("other.ipynb", kernel="lakeshore-gpubox").ok(VERSION) == NEW
    assert agent not in lab.agents()
    (lab.home / "go").touch()
    assert running.wait(cell).status == "ok"
    new = kernel()
    assert new.ok(connect, f"[q.result(id) for id in {ids}]") == RESULTS
    assert (lab.home / "attempts").read_text() == "."
    assert new.ok(f"%%lakeshore run gpu\nversion = {VERSION}", "version") == NEW
    running.close()
    running = notebook(kernel="lakeshore-gpubox")
    address = lab.agent / "kernels" / running.record.id / "address"
    assert address.exists()
    stop(running)
    wait_until(lambda: not address.exists())  # until then, the old keeper would take the next cell
    running.close()
    running = notebook(kernel="lakeshore-gpubox")
    assert (running.ok(CHECK), running.ok(f"finished and {VERSION}")) == (CHECKED, NEW)
