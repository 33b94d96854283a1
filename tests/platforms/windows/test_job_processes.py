"""Each submitted job on Windows has a process of its own. Most tests share a kernel, which starts slowly."""

import pytest
from support.waiting import wait_until
from support.windows_python import WindowsKernel, needs_windows, run_python

pytestmark = needs_windows

START = """
%load_ext lakeshore
import atexit, ctypes, faulthandler, os, socket, subprocess, sys, threading, time
from pathlib import Path
import numpy as np
from lakeshore import SyncQueue, run
socket.setdefaulttimeout(0.5)
os.mkdir("site-packages")
Path("site-packages/library.py").write_text("import os; open(f'imported by {os.getpid()}', 'w').close()")
sys.path.append(os.path.abspath("site-packages"))
import library
q = SyncQueue("gpu")
%lakeshore worker start gpu
"""
SLEEPER = """
def start_sleeper():
    return subprocess.Popen([sys.executable, "-c", "import time; time.sleep(300)"]).pid

def sleep(name):
    Path(name).write_text(f"{os.getpid()}, {start_sleeper()}")
    try:
        time.sleep(300)
    finally:
        Path(name + ".cleaned").touch()
"""
LOG = "''.join(item.get('text', '') for item in q.logs(job))"
RESULT = "q.result(job, timeout=200)"


@pytest.fixture(scope="module")
def kernel(tmp_path_factory):
    with WindowsKernel(tmp_path_factory.mktemp("windows") / "проект é") as kernel:
        kernel.ok(START, SLEEPER)
        yield kernel


def submit(kernel, *lines, flags=""):
    body = "".join(f"    {line}\n" for line in lines)
    kernel.ok(f"%%lakeshore submit gpu {flags}\ndef work():\n{body}\njob = work()")


def result_of(kernel, *lines):
    submit(kernel, *lines)
    return kernel.value(RESULT)


def pids_in(kernel, name):
    file = kernel.folder / name
    wait_until(lambda: file.exists() and file.read_text(), kernel.timeout)
    return [int(pid) for pid in file.read_text().split(",")]


def is_running(kernel, pid):
    return kernel.literal(f"__import__('psutil').pid_exists({pid})")


def wait_for_end(kernel, pids):
    wait_until(lambda: not any(is_running(kernel, pid) for pid in pids))


def test_a_job_has_the_main_thread_of_a_new_process(kernel):
    lines = (
        "seen = os.environ.get('LEFT'), hasattr(sys, 'left'), threading.current_thread().name",
        "os.environ['LEFT'] = sys.left = 'x'",
        "return os.getpid(), seen",
    )
    pids, seen = zip(*(result_of(kernel, *lines) for _ in range(2)), strict=True)
    assert len({*pids, kernel.literal("os.getpid()")}) == 3
    assert seen == ((None, False, "MainThread"),) * 2
    assert kernel.literal("'LEFT' in os.environ") is False


def test_output_and_large_values_arrive(kernel):
    kernel.ok("data = os.urandom(2**23)")
    lines = ("print('é 数')", "os.system('echo program')", "run.progress(1, 2)", "yield 1", "yield data")
    result_of(kernel, *lines, "print('x' * 2**21)", "print('last')")
    assert kernel.literal("list(q.stream(job)) == [1, data]") is True
    log = kernel.literal(LOG)
    assert log.startswith("é 数\nprogram")
    assert log.endswith("x\nlast\n")


def test_a_job_has_no_terminal(kernel):
    assert result_of(kernel, "return sys.stdin.isatty(), sys.stdin.read()") == (False, "")


@pytest.mark.parametrize(("is_utf8", "shown"), [("0", "\\u6570"), ("1", "数")])
def test_a_program_prints_any_character(kernel, is_utf8, shown):
    kernel.ok(f"os.environ['PYTHONUTF8'] = {is_utf8!r}")
    try:
        assert result_of(kernel, "return subprocess.call([sys.executable, '-c', 'print(chr(0x6570))'])") == 0
    finally:
        kernel.ok("del os.environ['PYTHONUTF8']")
    assert kernel.literal(LOG).strip() == shown


def test_a_job_ends_as_a_script_does(kernel):
    result_of(
        kernel,
        "threading.Timer(1, Path('from thread').touch).start()",
        "atexit.register(Path('from handler').touch)",
    )
    assert (kernel.folder / "from thread").exists()
    assert (kernel.folder / "from handler").exists()


def test_a_program_outlives_only_a_job_that_succeeds(kernel):
    kept = result_of(kernel, "return start_sleeper()")
    submit(kernel, "Path('failed').write_text(str(start_sleeper()))", "raise ValueError")
    wait_for_end(kernel, pids_in(kernel, "failed"))
    assert is_running(kernel, kept)
    kernel.ok(f"os.kill({kept}, 9)")


@pytest.mark.parametrize("stop", ["cancel", "interrupt"])
def test_a_stopped_job_cleans_up_and_ends_with_its_programs(kernel, stop):
    submit(kernel, f"sleep({stop!r})")
    pids = pids_in(kernel, stop)
    kernel.ok(f"q.{stop}(job)")
    wait_for_end(kernel, pids)
    assert (kernel.folder / f"{stop}.cleaned").exists()


def test_a_timeout_ends_a_call_of_compiled_code(kernel):
    submit(kernel, "ctypes.PyDLL('kernel32').Sleep(300_000)", flags="--timeout 2 --retries 0")
    seen = kernel.run(RESULT)
    assert seen.error is not None
    assert "timeout" in seen.text.lower()
    assert result_of(kernel, "return 7") == 7


def test_a_killed_job_runs_again_from_its_checkpoint(kernel):
    submit(kernel, "if saved := run.resume(None): return saved", "run.checkpoint(7)", "sleep('killed')")
    pid, program = pids_in(kernel, "killed")
    kernel.ok(f"os.kill({pid}, 9)")
    assert kernel.literal(RESULT) == 7
    wait_for_end(kernel, [program])


def test_a_crash_is_reported_after_the_last_value(kernel):
    submit(kernel, "print('before')", "yield 1", "faulthandler._read_null()", flags="--retries 0")
    text = kernel.run(RESULT).text
    assert "crashed with the status 0xC0000005" in text
    assert "before" in text
    assert kernel.literal("next(iter(q.stream(job)))") == 1


def test_a_job_that_should_resume_runs_without_snapshots(kernel):
    submit(kernel, "return sum(range(4))", flags="--resume")
    assert kernel.literal(RESULT) == 6


def test_an_idle_process_imports_the_libraries_of_the_notebook(kernel):
    earlier = [kernel.literal("os.getpid()"), result_of(kernel, "return library.os.getpid()")]

    def spares():
        pids = {int(file.name.split()[-1]) for file in kernel.folder.glob("imported by *")} - {*earlier}
        return {pid for pid in pids if is_running(kernel, pid)}  # the others have run earlier jobs

    wait_until(spares, kernel.timeout)
    waiting = spares()
    assert result_of(kernel, "return library.os.getpid()") in waiting


def test_a_job_and_its_programs_end_with_the_kernel(kernel, tmp_path):
    with WindowsKernel(tmp_path / "project") as other:
        other.ok(START, SLEEPER)
        lines = ("Path('pids').write_text(f'{os.getpid()}, {start_sleeper()}')",)
        submit(other, *lines, "ctypes.PyDLL('kernel32').Sleep(300_000)")  # which holds the GIL
        pids = pids_in(other, "pids")
        other.send("os._exit(1)")
        wait_for_end(kernel, pids)


IN_ENVIRONMENT = """
import os, psutil, sys
from lakeshore import SyncQueue, thunk
q = SyncQueue("gpu")
with q.worker(isolation="process"):
    parent, prefix = q.call(thunk(lambda: (psutil.Process().ppid(), sys.prefix)), timeout=200)
print("child", parent == os.getpid(), prefix == sys.prefix != sys.base_prefix)
"""


def test_the_child_in_a_virtual_environment_is_no_launcher(tmp_path):
    folder = tmp_path / "project"
    folder.mkdir()
    (folder / "script.py").write_text(IN_ENVIRONMENT)
    # The packages may be in another virtual environment, which --system-site-packages would not include.
    start = """import os, subprocess, sys, venv
venv.create("env")
variables = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
subprocess.run([os.path.abspath("env/Scripts/python.exe"), "script.py"], env=variables)"""
    _, output = run_python(folder, "-c", start)
    assert "child True True" in output
