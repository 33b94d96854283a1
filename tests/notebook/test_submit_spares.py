"""A spare imports the notebook's libraries unless a job could notice that, and forks if that is safe."""

import contextlib
import os
import signal
import sys

import pytest
from support.call_situations import SITUATIONS
from support.processes import alive
from support.spares import SparesSubmitter
from support.submitting import Submitter
from support.waiting import wait_until

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="it needs child processes")

LOOK = """
import xarray
def look():
    return xarray.PID, xarray.MODE, xarray.FOLDER, os.environ.get("SET_BY_IMPORT")
"""
SETS_MODE = "import os\nos.environ['MODE'] = 'own'\nimport xarray\n"
MUST_BE_FIRST = (
    "import sys\nif 'xarray' in sys.modules and 'ipykernel' not in sys.modules: raise ImportError\n"
)
FORKS = sys.platform == "linux"
ROW = "__import__('lakeshore').planes.default.default_plane().get(job)"
HIDE_PLAN = "from lakeshore.notebook import preload_plans\npreload_plans._planes.clear()"
SHOW_PLAN = (
    "from lakeshore.notebook import preload_plans\nfrom lakeshore.planes.default import default_plane\n"
    "preload_plans.send_to(default_plane(), 'q')"
)


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    with contextlib.closing(SparesSubmitter(tmp_path_factory.mktemp("spares"))) as submitter:
        yield submitter


@pytest.fixture
def nb(notebook):
    yield notebook
    notebook.extra.unlink(missing_ok=True)
    notebook.ok("import os\nos.environ.pop('MODE', None)", SHOW_PLAN)


def test_the_first_job_and_later_ones_find_the_library_imported_as_for_themselves(nb):
    nb.enter({}, LOOK, "os.environ['MODE'] = 'fast'")
    first = nb.prepared("fast")
    nb.ok(HIDE_PLAN)
    assert nb.call("look()") == (first, "fast", str(nb.folder), "1")
    pid, *rest = nb.call("look()")
    assert rest == ["fast", str(nb.folder), "1"]
    assert (pid == first) == FORKS


def test_a_job_with_other_variables_gets_a_new_process(nb):
    nb.enter({}, LOOK)
    idle = nb.prepared()
    nb.ok(HIDE_PLAN, "os.environ['MODE'] = 'slow'")
    pid, mode, *_ = nb.call("look()")
    assert (pid != idle, mode) == (True, "slow")
    assert nb.kernel.value(f"{ROW}['attempt']") == 1


def test_a_job_in_another_directory_gets_a_new_process(nb):
    nb.enter({"other/file": ""}, LOOK)
    nb.prepared()
    nb.ok(HIDE_PLAN, "os.chdir('other')")
    assert nb.call("look()")[2] == str(nb.folder / "other")


def test_a_module_that_sets_a_variable_before_the_import_comes_first(nb):
    nb.enter({"first.py": SETS_MODE}, "sys.modules.pop('xarray', None)", "import first, xarray")
    nb.ok("del os.environ['MODE']", "def mode(): return xarray.MODE")
    assert nb.call("mode()") == nb.kernel.value("mode()") == "own"


def test_a_job_that_only_reads_variables_keeps_the_prepared_process(nb):
    module = "import os\nRANK = os.environ.get('RANK')\ndef seed(): os.environ['PYTHONHASHSEED'] = '0'\n"
    cell = "import xarray, lab.seeds\ndef run(): return lab.seeds.seed() or os.environ['PATH'] and xarray.PID"
    nb.enter({"lab/seeds.py": module}, cell)
    idle = nb.prepared()
    assert nb.call("run()") == idle


def test_a_library_that_must_come_first_does(nb):
    name = "simulator"
    nb.install(f"{name}.py", MUST_BE_FIRST)
    nb.enter({}, "sys.modules.pop('xarray', None)", f"import {name}, xarray")
    nb.prepared()
    nb.ok(HIDE_PLAN, f"def run():\n    import {name}, xarray\n    return 'ran'")
    assert nb.call("run()") == "ran"


def test_a_job_gets_a_package_that_was_upgraded_meanwhile(nb):
    nb.install("helper_1.py", "VERSION = 1")
    nb.extra.write_text("from helper_1 import VERSION")
    nb.enter({}, "import xarray\ndef version(): return xarray.VERSION")
    nb.prepared()
    (nb.packages / "helper_1.py").unlink()
    nb.install("helper_1.py", "VERSION = 22")
    assert nb.call("version()") == 22


def test_a_module_of_the_project_still_takes_the_place_of_an_installed_one(nb):
    nb.install("helper_2.py", "HOME = 'installed'")
    nb.extra.write_text("from helper_2 import HOME")
    nb.enter({"helper_2.py": "HOME = 'project'"}, "import xarray\ndef home(): return xarray.HOME")
    nb.prepared()
    assert nb.call("home()") == "project"


def test_a_job_waits_for_a_library_that_it_uses(nb):
    gate = nb.root / "import-gate"
    nb.extra.write_text(f"while not os.path.exists({str(gate)!r}): time.sleep(0.01)")
    nb.enter({}, LOOK)
    idle = nb.prepared()
    nb.submit("look()")
    wait_until(lambda: nb.kernel.value(f"{ROW}['state']") == "running")
    gate.touch()
    assert nb.result()[0] == idle


def test_a_job_that_waits_for_an_import_can_be_cancelled(nb):
    nb.extra.write_text("time.sleep(1000)")
    nb.enter({}, LOOK)
    idle = nb.prepared()
    nb.submit("look()")
    wait_until(lambda: nb.kernel.value(f"{ROW}['state']") == "running")
    nb.extra.unlink()
    nb.ok("%lakeshore cancel job")
    wait_until(lambda: not alive(idle))
    assert nb.call("look()")[3] == "1"


def test_an_import_that_ends_the_spare_spares_the_process_with_kept_values(tmp_path):
    with contextlib.closing(SparesSubmitter(tmp_path)) as nb:
        nb.enter({}, "from lakeshore import run\ndef model(): return run.once(os.urandom, 8)")
        nb.call("abs(1)")
        first = nb.call("model()")
        nb.extra.write_text("raise RuntimeError")
        nb.ok("import xarray")
        [[spare, *_]] = wait_until(nb.importers)
        wait_until(lambda: not alive(spare))
        assert nb.call("model()") == first


def test_a_run_cell_gets_a_new_process(nb):
    nb.enter({}, "import xarray")
    idle = nb.prepared()
    nb.ok("%%lakeshore run q\npid = os.getpid()", "%lakeshore release")
    assert nb.kernel.value("pid") != idle


@pytest.mark.variants(every=12)
@pytest.mark.parametrize("name", SITUATIONS)
def test_a_prepared_process_gives_the_result_of_a_direct_call(nb, name):
    files, cell, call, result, then = SITUATIONS[name]
    nb.enter(files, "import xarray", cell)
    nb.prepared()
    assert nb.call(call) == result
    assert nb.kernel.value(then) is True


LEFT_BY_IMPORTS = {
    "nothing": "pass",
    "a thread": "import threading\nthreading.Thread(target=time.sleep, args=[99], daemon=True).start()",
    "a native thread": "import ctypes\nc = ctypes.CDLL(None)\n"
    "c.pthread_create(ctypes.create_string_buffer(8), None, c.pause, None)",
    "an open file": "DATA = open(__file__)",
    "a device": "DRIVER = os.open('/dev/zero', os.O_RDWR)",
}


@pytest.mark.parametrize("left", LEFT_BY_IMPORTS)
def test_a_spare_forks_only_if_its_imports_have_left_nothing_behind(nb, left):
    nb.extra.write_text(LEFT_BY_IMPORTS[left])
    nb.enter({}, "import xarray\ndef pids(): return xarray.PID, os.getpid()")
    for _ in range(2):
        spare = nb.prepared()
        importer, own = nb.call("pids()")
        assert importer == spare
        assert (own != spare) == (FORKS and left == "nothing")


def test_forks_share_only_the_generators_that_have_a_seed(nb):
    pytest.importorskip("numpy")
    nb.extra.write_text(
        "import random, numpy\n"
        "FREE = [random.Random(), numpy.random.default_rng(), numpy.random.RandomState()]\n"
        "FREE += [random, numpy.random]\n"
        "SEEDED = [random.Random(1), numpy.random.default_rng(1), numpy.random.RandomState(1)]"
    )
    nb.enter(
        {}, "import xarray\ndef draw(): return [float(each.random()) for each in xarray.FREE + xarray.SEEDED]"
    )
    nb.prepared()
    first, second = nb.call("[draw(), draw()]")
    assert [a == b for a, b in zip(first, second, strict=True)] == [False] * 5 + [True] * 3


def test_the_temporary_directory_of_a_library_outlasts_a_job(nb):
    nb.extra.write_text("import tempfile\nCACHE = tempfile.TemporaryDirectory()")
    nb.enter({}, "import xarray\ndef exists(): return os.path.isdir(xarray.CACHE.name)")
    nb.prepared()
    assert nb.call("[exists(), exists()]") == [True, True]


def test_a_killed_spare_is_replaced(nb):
    nb.enter({}, LOOK)
    spare = nb.prepared()
    os.kill(spare, signal.SIGKILL)
    assert nb.call("look()")[0] != spare
    assert nb.kernel.value(f"{ROW}['attempt']") == 1


OPENS_GPU = """
from lakeshore.worker.children import gpu_use
gpu_use._DEVICE_FILES += ("/dev/full",)
DRIVER = open("/dev/full")
"""


@pytest.mark.parametrize(
    "extra", ["raise RuntimeError('only a job may see this')", OPENS_GPU], ids=["error", "GPU"]
)
def test_an_import_that_fails_or_opens_a_gpu_is_left_to_the_job(tmp_path, extra):
    if extra == OPENS_GPU and not FORKS:
        pytest.skip("only Linux has device files")
    with contextlib.closing(SparesSubmitter(tmp_path)) as nb:
        nb.extra.write_text(extra)
        nb.enter({}, LOOK, "def pid(): return os.getpid()")
        [[idle, *_]] = wait_until(nb.importers)
        wait_until(lambda: not alive(idle))
        nb.call("pid()")
        nb.extra.unlink()
        assert nb.call("look()")[3] == "1"
        assert len(nb.importers()) == 3, "beside the two jobs, the worker has tried that import again"


@pytest.mark.parametrize("worker", ["thread", "process", "detached"])
@pytest.mark.variants(first=1)
def test_a_worker_that_the_notebook_has_started_learns_of_later_imports(tmp_path, worker):
    with contextlib.closing(Submitter(tmp_path, worker)) as nb:
        log = tmp_path / "imports.log"
        library = f"import os\nprint(os.getpid(), file=open({str(log)!r}, 'a'), flush=True)"
        next((tmp_path / "env").glob("lib/python*/site-packages")).joinpath("xarray.py").write_text(library)
        nb.enter({}, "import xarray\ndef pid(): return xarray.os.getpid()")
        wait_until(lambda: len(log.read_text().split()) == 2)


def test_a_variable_turns_it_off(tmp_path):
    with contextlib.closing(SparesSubmitter(tmp_path, LAKESHORE_PRELOAD="0")) as nb:
        nb.enter({}, "import xarray, time\ndef pid(): return os.getpid()")
        job = nb.call("pid()")
        nb.ok("time.sleep(2)")  # four idle claims
        assert [pid for pid, *_ in nb.importers()] == [job]
