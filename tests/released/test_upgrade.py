"""``pip install -U`` replaces the previous release, also under its running workers, agents and kernels."""

import contextlib
import json
import subprocess
import sys

import pytest
from released.releases import RELEASES, ROOT, unpacked
from support.cells import GATE
from support.lab_machine import LabMachine, install, needs_sshd
from support.notebook import notebooks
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


def uv(*arguments):
    from uv import find_uv_bin

    subprocess.run([find_uv_bin(), "--quiet", *arguments], check=True)


@pytest.fixture(scope="module")
def previous(tmp_path_factory):
    """The files of the previous release."""
    return unpacked(PREVIOUS.commit, tmp_path_factory.mktemp("previous"))


@pytest.fixture(scope="module")
def wheels(previous, tmp_path_factory):
    """The wheels of the previous release and of this tree."""
    built = []
    for source in (previous, ROOT):
        folder = tmp_path_factory.mktemp("wheel")
        uv("build", "--wheel", "--python", sys.executable, "--out-dir", folder, source)
        built += folder.glob("*.whl")
    return built


class Laptop:
    """An environment that has the previous release until `upgrade` is called."""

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
        assert self.run("lakeshore", "--version").split() == ["lakeshore", __version__]


@pytest.fixture
def laptop(wheels, tmp_path, home, monkeypatch):
    if sys.version_info >= (3, 14):
        pytest.skip("the kernel of the previous release does not start on this Python")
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
    assert laptop.run(*in_shell) == f"{OLD}\n"  # through the old relay, and then through a new one
    running.close()
    assert laptop.run(*in_shell) == f"{OLD}\n"
    running = notebook("running.ipynb")
    assert running.ok(VERSION) == OLD
    # The old process loads the support for these libraries from the new files.
    seen = running.run("import numpy, sqlite3\nweights, db = numpy.arange(4), sqlite3.connect(':memory:')")
    running.wait_until_saved()
    assert (seen.text, running.survey().missing) == ("", {})
    running.kill()  # the old keeper starts the new code
    assert (running.ok(CHECK), running.ok(VERSION)) == (CHECKED, NEW)
    assert running.ok("int(weights.sum()), db.execute('select 1').fetchall()") == "(6, [(1,)])"


def test_running_workers_finish_their_jobs_and_run_new_ones(laptop, kernel, folder):
    old = kernel()
    old.ok("%lakeshore worker start busy --detach", "%lakeshore worker start idle --detach")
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
    # An idle worker has started the process for its next job before the upgrade.
    for queue, version in (("", NEW), ("idle", OLD)):
        cell = f"%%lakeshore run {queue}\nversion, lr, n = {VERSION}, config.lr, next(ids)"
        assert new.ok(cell, "version, lr") == f"({version}, 0.25)"
    job = "lakeshore.thunk(lambda: (next(ids), config))"
    assert new.ok(f"q = lakeshore.SyncQueue('used')\nq.result(q.submit({job}))") == "(7, Config(lr=0.25))"
    (folder / "go").touch()
    assert new.ok(f"[lakeshore.SyncQueue('busy').result(id) for id in {ids}]") == RESULTS
    assert (folder / "attempts").read_text() == "."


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


IMPORT_OVER_THE_RELEASE = """
import ast, importlib, pathlib, sys
old, new, *roots = sys.argv[1:]
sys.path.insert(0, old)
for root in roots:
    importlib.import_module(f"lakeshore.{root}")
late = {("lakeshore.cells.job",)} if "worker.child" in roots else set()
for name, module in list(sys.modules.items()):
    if name.partition(".")[0] == "lakeshore":
        for node in ast.walk(ast.parse(pathlib.Path(module.__file__).read_text("utf-8"))):
            for inner in ast.walk(node) if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)) else ():
                if isinstance(inner, ast.ImportFrom) and inner.module.startswith("lakeshore"):
                    late.add((inner.module, *(alias.name for alias in inner.names)))
        if hasattr(module, "__path__"):
            module.__path__[:] = [path.replace(old, new) for path in module.__path__]
if "lakeshore.cells.parcel" in sys.modules:
    for path in pathlib.Path(new).glob("lakeshore/integrations/**/[!_]*.py"):
        late.add((".".join(path.relative_to(new).with_suffix("").parts),))
for name, *attributes in sorted(late):
    try:
        exec(f"from {name} import {', '.join(attributes)}" if attributes else f"import {name}", {})
    except Exception as error:
        if not isinstance(error, ImportError) or "lakeshore" in str(error):
            print(name, repr(error))
"""


@pytest.mark.parametrize(
    "roots",
    [
        "worker.child",
        "worker.child cells.job",
        "daemon worker.loop worker.children.process",
        "kernel.host.job worker.child",
        "kernel.process.main kernel.process.kernel",
        "kernel.client.main",
    ],
)
def test_a_running_process_of_the_release_can_import_the_rest_from_the_new_files(roots, previous):
    """A job that pickles its result after an upgrade only then imports the module for that.

    If this fails, move the new name out of the module that the process has loaded, into a new module.
    """
    command = [sys.executable, "-P", "-c", IMPORT_OVER_THE_RELEASE, previous, ROOT, *roots.split()]
    assert subprocess.check_output(command, text=True) == ""
