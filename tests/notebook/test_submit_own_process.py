"""Each job of the magic has a new process, and ends as a script does."""

import contextlib
import gzip
import os
import random
import signal
import sys
import zipfile

import pytest
from support.editable import write
from support.processes import alive
from support.submitting import Submitter
from support.waiting import wait_until

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="see tests/platforms/windows")

IN_BACKGROUND = """
import concurrent.futures, threading, time
def write(name, gate=None):
    with open(name, "w") as file:
        print("first half", file=file, flush=True)
        wait_for(gate) if gate else time.sleep(0.7)
        # In a script, no pool takes work once the main thread has ended.
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            pool.submit(print, "second half", file=file)
def in_pool(name):  # like `async_save` of torch.distributed.checkpoint
    pool = concurrent.futures.ThreadPoolExecutor(1)
    pool.submit(write, name)
    pool.shutdown(wait=False)
def in_thread(name, gate=None):
    threading.Thread(target=write, args=[name, gate], name="saver").start()
    return "the model"
"""
WHOLE = "first half\nsecond half\n"
PAUSE = """
def pause(name):
    with open(name, "w") as file:
        print(os.getpid(), file=file)
    wait_for("go")
"""


@pytest.fixture(scope="module")
def nb(tmp_path_factory):
    with contextlib.closing(Submitter(tmp_path_factory.mktemp("own-process"), "thread")) as submitter:
        yield submitter


def state_of(nb, name="job"):
    return nb.kernel.value(f"q.plane.get({name})['state']")


def paused(nb, name="paused"):
    """Return the process of the job that has called `pause`."""
    file = nb.folder / name
    wait_until(lambda: file.exists() and file.read_text().endswith("\n"), timeout=60)
    return int(file.read_text())


def test_each_job_runs_on_the_main_thread_of_a_process_that_has_exited_when_it_succeeds(nb):
    nb.enter({}, "import threading\ndef where(): return os.getpid(), threading.current_thread().name")
    places = nb.call("[where() for _ in range(3)]")
    pids = {pid for pid, _ in places}
    assert [name for _, name in places] == ["MainThread"] * 3
    assert len(pids - {nb.kernel.value("os.getpid()")}) == 3
    assert not any(map(alive, pids))


def test_a_call_of_the_python_api_still_runs_in_the_kernel(nb):
    nb.enter({})
    assert nb.kernel.value("q.call(thunk(os.getpid)) == os.getpid()")


def test_a_cell_does_not_change_the_numbers_of_a_seeded_job(nb):
    pytest.importorskip("numpy")
    train = (
        "def train():\n    np.random.seed(0)\n    pause('paused')\n    return int(np.random.randint(10**6))"
    )
    nb.enter({}, "import numpy as np", PAUSE, train)
    nb.submit("train()")
    paused(nb)
    nb.ok("np.random.rand(); open('go', 'w').close()")
    assert nb.result() == 985772


def test_queued_jobs_have_the_environment_of_their_submission(nb):
    nb.enter({}, "def fold(): return os.environ.get('FOLD')")
    with nb.busy():
        nb.submit("fold()", "before")
        for name in "ab":
            nb.ok(f"%env FOLD={name}")
            nb.submit("fold()", name)
        nb.ok("del os.environ['FOLD']")
        nb.submit("fold()", "after")
        nb.ok("%env FOLD=later")
    assert [nb.result(name) for name in ("before", "a", "b", "after")] == [None, "a", "b", None]
    nb.ok("del os.environ['FOLD']")


def test_a_variable_from_before_the_workers_start_can_be_removed(tmp_path):
    with contextlib.closing(Submitter(tmp_path, "started below")) as nb:
        nb.enter({}, "%env FOLD=1", "%lakeshore worker start q", "del os.environ['FOLD']")
        assert nb.call("(lambda: os.environ.get('FOLD'))()") is None


def test_a_job_finds_the_packages_that_the_kernel_has_added_since_the_workers_start(nb):
    nb.enter({}, "def version(): return added.VERSION")
    nb.call("abs(1)")
    packages = nb.root / "other" / "site-packages"
    write(packages / "added.py", "VERSION = 3")
    write(packages / "added-3.dist-info" / "METADATA", "Metadata-Version: 2.1\nName: added\nVersion: 3\n")
    nb.ok(f"sys.path.append({str(packages)!r})", "import added")
    assert nb.call("version()") == 3


@pytest.mark.parametrize("start", ["in_pool", "in_thread"])
def test_a_file_that_is_written_in_the_background_is_whole_when_the_job_succeeds(nb, start):
    nb.enter({}, IN_BACKGROUND)
    nb.call(f"{start}('model.ckpt')")
    assert (nb.folder / "model.ckpt").read_text() == WHOLE


def test_it_is_also_whole_after_an_error(nb):
    nb.enter({}, IN_BACKGROUND, "def train():\n    in_thread('model.ckpt')\n    1 / 0")
    nb.submit("train()")
    wait_until(lambda: state_of(nb) == "failed")
    assert (nb.folder / "model.ckpt").read_text() == WHOLE


def test_and_in_a_sweep_of_cells(tmp_path):
    with contextlib.closing(Submitter(tmp_path, "automatic")) as nb:
        nb.enter({}, IN_BACKGROUND, "%%lakeshore run --grid lr=1,2\nin_pool(f'{lr}.ckpt')")
        files = [nb.folder / "1.ckpt", nb.folder / "2.ckpt"]
        wait_until(lambda: all(each.exists() and each.read_text() == WHOLE for each in files), timeout=60)


@pytest.mark.parametrize("ending, state", [("interrupt", "succeeded"), ("cancel", "cancelled")])
def test_the_job_names_the_thread_that_it_waits_for(nb, ending, state):
    nb.enter({}, IN_BACKGROUND)
    nb.submit("in_thread('model.ckpt', 'never')")
    assert "waiting for the thread `saver`" in nb.kernel.value("next(iter(q.logs(job)))['text']")
    assert state_of(nb) == "running"
    nb.ok(f"%lakeshore {ending} job")
    wait_until(lambda: state_of(nb) == state)
    if ending == "interrupt":
        assert nb.result() == "the model"
        assert "without waiting for the thread `saver`" in nb.log()
    assert nb.call("abs(-1)") == 1


IDLE = {
    "a pool of threads": "sys.pool = futures.ThreadPoolExecutor(2); sys.pool.submit(abs, 1).result()",
    "a pool of processes": "sys.pool = futures.ProcessPoolExecutor(1); sys.pool.submit(abs, 1).result()",
    "a daemon": "Thread(target=time.sleep, args=[999], daemon=True).start()",
    "a watcher": "Thread(target=main_thread().join).start()",
}


@pytest.mark.parametrize("left", IDLE)
def test_what_does_not_hold_up_a_script_does_not_hold_up_a_job(nb, left):
    imports = "import time\nfrom concurrent import futures\nfrom threading import Thread, main_thread"
    nb.enter({}, imports, f"def train():\n    {IDLE[left]}\n    return 1")
    assert nb.call("train()") == 1
    assert "waiting" not in nb.log()


def test_exit_handlers_run_and_open_files_are_completed_before_the_job_succeeds(nb):
    module = """
import zipfile
def add():
    global archive
    archive = zipfile.ZipFile("a.zip", "w")
    archive.writestr("x", "zip")
"""
    cell = """
import atexit, gzip, pathlib
def train():
    global log
    import archives
    archives.add()
    log = open("log.txt", "w")
    log.write("text")
    sys.archive = archives.zipfile.ZipFile("b.zip", "w")
    sys.archive.writestr("x", "zip")
    sys.packed = gzip.open("log.gz", "wt")
    sys.packed.write("gzip")
    atexit.register(lambda: (print("goodbye"), pathlib.Path("handler.txt").write_text(os.environ["FOLD"])))
"""
    nb.enter({"archives.py": module}, cell, "%env FOLD=3")
    nb.call("train()")
    nb.ok("del os.environ['FOLD']")
    assert [(nb.folder / name).read_text() for name in ("log.txt", "handler.txt")] == ["text", "3"]
    assert gzip.decompress((nb.folder / "log.gz").read_bytes()) == b"gzip"
    for name in ("a.zip", "b.zip"):
        with zipfile.ZipFile(nb.folder / name) as archive:
            assert archive.read("x") == b"zip"
    assert "goodbye" in nb.log()


def test_a_cancelled_job_completes_its_files_too(nb):
    cell = """
import gzip
def train():
    plain, packed = open("log.txt", "w"), gzip.open("log.gz", "wt")
    plain.write("text"), packed.write("gzip")
    pause("paused")
"""
    nb.enter({}, PAUSE, cell)
    nb.submit("train()")
    pid = paused(nb)
    nb.ok("%lakeshore cancel job")
    wait_until(lambda: not alive(pid))
    assert (nb.folder / "log.txt").read_text() == "text"
    assert gzip.decompress((nb.folder / "log.gz").read_bytes()) == b"gzip"


def test_a_job_has_the_time_zone_of_its_notebook(nb):
    nb.enter({}, "import time\nos.environ['TZ'] = 'JST-9'\ntime.tzset()")
    assert nb.call("(lambda: time.localtime(0).tm_hour)()") == 9
    nb.ok("del os.environ['TZ']\ntime.tzset()")


def test_the_output_and_the_exit_handlers_of_c_code_are_completed(nb):
    cell = """
import ctypes, msgpack, shutil
def train():
    ctypes.CDLL(shutil.copy(msgpack._cmsgpack.__file__, "./own.so"))  # a library that could have a handler
    c = ctypes.CDLL(None)
    c.printf(b"from C")
    c.strdup.restype = ctypes.c_void_p
    c.__cxa_atexit(c.unlink, ctypes.c_void_p(c.strdup(os.fsencode(os.path.abspath("lock")))), None)
"""
    nb.enter({"lock": ""}, cell)
    nb.call("train()")
    assert "from C" in nb.log()
    assert not (nb.folder / "lock").exists()


def test_a_program_that_the_job_has_started_goes_on_as_after_a_script(nb):
    script = "while [ ! -e go ]; do sleep 0.05; done; seq 100000 && touch done"
    nb.enter({}, f"import subprocess\ndef upload(): sys.program = subprocess.Popen({script!r}, shell=True)")
    nb.call("upload()")
    (nb.folder / "go").touch()
    wait_until((nb.folder / "done").exists)


def test_an_interrupt_reaches_a_job_that_sets_a_signal_handler_as_lightning_does(nb):
    cell = """
import signal
def train():
    try:
        pause("paused")
    except KeyboardInterrupt:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        return "the model"
"""
    nb.enter({}, PAUSE, cell)
    nb.submit("train()")
    paused(nb)
    nb.ok("%lakeshore interrupt job")
    assert nb.result() == "the model"


ONCE = """
from lakeshore import run
def load(): return os.urandom(8).hex()
def score(is_paused=False):
    model = run.once(load)
    if is_paused:
        try:
            pause("paused")
        except KeyboardInterrupt:
            pass
    return model, os.getpid()
def other_score(): return run.once(load), os.getpid()
def unrelated(): return os.getpid()
"""


def test_only_the_jobs_that_use_run_once_share_its_process(nb):
    nb.enter({}, PAUSE, ONCE)
    first, pid, second = nb.call("[score(), unrelated(), other_score()]")
    assert first == second
    assert pid != first[1]
    nb.submit("score(True)")
    paused(nb)
    nb.ok("%lakeshore interrupt job")
    assert nb.result() == first
    assert not alive(first[1]), "an interrupt may have left anything half done"


def test_a_job_in_that_process_has_flushed_its_files_when_it_succeeds(nb):
    cell = "def write():\n    run.once(load)\n    sys.log = open('log.txt', 'w')\n    sys.log.write('text')"
    nb.enter({}, ONCE, cell)
    nb.call("write()")
    assert (nb.folder / "log.txt").read_text() == "text"


def test_no_job_waits_for_a_thread_of_a_kept_value(nb):
    cell = "import threading\ndef serve(): threading.Thread(target=wait_for, args=['go']).start()"
    nb.enter({}, ONCE, cell)
    assert nb.call("(lambda: run.once(serve) or 1)()") == 1
    (nb.folder / "go").touch()


def test_the_hold_time_ends_that_process(tmp_path):
    with contextlib.closing(Submitter(tmp_path, "thread", LAKESHORE_HOLD="1s")) as nb:
        nb.enter({}, PAUSE, ONCE)
        _, pid = nb.call("score()")
        wait_until(lambda: not alive(pid))


CHANGES = [
    "os.environ['LEFT'] = '1'",
    "os.putenv('LEFT', '2')",
    "os.chdir('/')",
    "os.umask(0o777)",
    "os.nice(1)",
    "sys.path.append('/left')",
    "sys.setrecursionlimit(333)",
    "sys.setswitchinterval(1)",
    "sys.modules['json'] = None",
    "builtins.left = 1",
    "math.pi = 3",
    "decimal.DefaultContext.prec = decimal.getcontext().prec = 3",
    "logging.basicConfig(level=1); logging.disable(5)",
    "warnings.simplefilter('error')",
    "gc.disable()",
    "random.seed(1); random.random = lambda: 0",
    "signal.signal(signal.SIGUSR1, signal.SIG_IGN)",
    "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])",
    "resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))",
    "socket.setdefaulttimeout(9)",
    "multiprocessing.set_start_method('spawn')",
    "threading.Thread(target=time.sleep, args=[999], daemon=True).start()",
    "os.open('/dev/null', os.O_RDONLY)",
    "sys.stdout.close()",
    "settings.VALUES.append(1)",
]
CHANGING = """
import builtins, decimal, gc, logging, math, multiprocessing, random, resource, signal, socket, subprocess
import threading, time, warnings
import settings
def look():
    random.seed(0)
    return repr([
        subprocess.check_output("echo $LEFT", shell=True), os.getcwd(), os.umask(0o022), os.nice(0), sys.path,
        sys.getrecursionlimit(), sys.getswitchinterval(), sys.modules["json"] is None, math.pi,
        hasattr(builtins, "left"), decimal.getcontext().prec, logging.root.level, warnings.filters[0],
        gc.isenabled(), random.random(), signal.getsignal(signal.SIGUSR1), signal.pthread_sigmask(0, []),
        resource.getrlimit(resource.RLIMIT_NOFILE), socket.getdefaulttimeout(), threading.active_count(),
        multiprocessing.get_start_method(True), len(os.listdir("/dev/fd")), sys.stdout.closed,
        logging.root.manager.disable, settings.VALUES,
    ])
def change(numbers, name, ending):
    seen, folder = look(), os.getcwd()
    for number in numbers:
        CHANGES[number]()
    if ending == "raise":
        raise ValueError
    if ending != "return":
        os.chdir(folder)
        os.umask(0o022)
        pause(name)
    return seen
"""


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.variants(first=1)
def test_a_job_gives_the_result_of_a_new_worker_whatever_the_earlier_ones_did(tmp_path, seed):
    chance = random.Random(seed)
    changes = "".join(f"def change_{n}(): {line}\n" for n, line in enumerate(CHANGES))
    table = f"CHANGES = [{', '.join(f'change_{n}' for n in range(len(CHANGES)))}]"
    with contextlib.closing(Submitter(tmp_path, ["thread", "process", "automatic"][seed])) as nb:
        nb.enter({"settings.py": "VALUES = []"}, PAUSE, CHANGING, changes, table)
        expected = nb.call("change([], '', 'return')")
        for n, ending in enumerate(chance.sample(["return", "raise", "interrupt", "cancel", "kill"] * 2, 10)):
            numbers = chance.sample(range(len(CHANGES)), 8)
            nb.submit(f"change({numbers}, 'paused-{n}', {ending!r})", "changer")
            nb.submit("change([], '', 'return')")
            if ending == "return":
                assert nb.result("changer") == expected
            elif ending != "raise":
                pid = paused(nb, f"paused-{n}")
                os.kill(pid, signal.SIGKILL) if ending == "kill" else nb.ok(f"%lakeshore {ending} changer")
            assert nb.result() == expected, (ending, [CHANGES[number] for number in numbers])
