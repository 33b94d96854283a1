"""When an attempt ends without success, the programs that it has started end too, and no others do."""

import contextlib
import os
import signal
import sys

import psutil
import pytest
from support import simulated_macos
from support.started_programs import N_SERVERS, N_WAYS, Programs, is_running
from support.waiting import wait_until

from lakeshore import Dispatch, SyncQueue, run, thunk

pytestmark = pytest.mark.slow


@pytest.fixture
def programs(daemon):
    with contextlib.closing(Programs(daemon.folder)) as started:
        yield started


@pytest.fixture
def work(q):
    """Return a function that submits statements as a job. Their `tag` is different for each attempt."""

    def job(tag, code):
        import importlib

        exec(code, {**vars(importlib.import_module("ways")), "tag": f"{tag}{run.fence}", "sys": sys})
        return os.getpid()

    return lambda tag, code, to=q, id=None, **options: to.submit(
        thunk(job, tag, code).with_options(**options), id=id
    )


def alive_at_start(tag):
    """Return code that fails if a program with this tag is still running."""
    return f"""
import glob, psutil
for path in glob.glob("{tag}*.pid"):
    pid = int(open(path).read())
    assert not psutil.pid_exists(pid) or psutil.Process(pid).status() == "zombie", path
"""


def then_check(code):
    return f"if tag.endswith('1'):\n    {code}\nelse:\n    exec({alive_at_start('job1')!r})"


def system_variables(system, tmp_path):
    return simulated_macos.variables(tmp_path) if system == "macos" else {}


@pytest.mark.variants("process-linux", "inline-linux")
@pytest.mark.parametrize(
    ("isolation", "system"),
    [("process", "linux"), ("inline", "linux"), ("process", "macos")],
)
def test_cancel_ends_the_programs_of_that_job_only(q, daemon, programs, work, tmp_path, isolation, system):
    daemon("--isolation", isolation, **system_variables(system, tmp_path))
    q.result(work("kept", "start_servers(tag)"), timeout=60)
    id = work("job", "start_all(tag)\nwhile True: time.sleep(0.05)")
    programs.started("job", N_WAYS)
    q.cancel(id)
    programs.ended("job")
    # The fork server and the resource tracker of a process that is used again still work.
    code = "with multiprocessing.get_context('forkserver').Pool(1) as pool: pool.apply(os.getpid)"
    q.result(work("next", code), timeout=60)
    assert programs.running("job") == []
    assert (programs.folder / "job1-polite.cleaned").exists()
    assert (programs.folder / "job1-forking-late.pid").exists()
    assert len(programs.running("kept")) == N_SERVERS


@pytest.mark.variants("process")
@pytest.mark.parametrize("isolation", ["process", pytest.param("inline", marks=pytest.mark.long)])
def test_a_job_that_waits_in_c_code_is_retried_alone_after_its_time_limit(
    q, daemon, programs, work, isolation
):
    daemon("--isolation", isolation)
    system = "ctypes.CDLL(None).system(b'sh wait.sh job1')"
    code = then_check(system if isolation == "process" else "os.system('sh wait.sh job1')")
    # The limit also applies to the retry, whose imports take seconds on a busy machine.
    q.result(work("job", code, timeout=15, retries=1), timeout=120)
    assert (programs.folder / "job1.pid").exists()


def test_a_failed_job_leaves_nothing_and_a_stopped_worker_leaves_the_servers(q, daemon, programs, work):
    worker = daemon("--isolation", "process")
    q.result(work("kept", "start_servers(tag)"), timeout=60)
    work("job", "start_servers(tag)\nwhile not os.path.exists('go'): time.sleep(0.05)\n1 / 0", retries=0)
    programs.started("job", N_SERVERS)
    (programs.folder / "go").touch()
    programs.ended("job")
    worker.terminate()
    worker.wait(60)
    assert len(programs.running("kept")) == N_SERVERS


@pytest.mark.variants("process-linux")
@pytest.mark.parametrize(
    ("isolation", "system"),
    [("process", "linux"), ("process", "macos"), pytest.param("inline", "linux", marks=pytest.mark.long)],
)
def test_the_programs_end_with_a_killed_worker(q, daemon, programs, work, tmp_path, isolation, system):
    worker = daemon("--isolation", isolation, **system_variables(system, tmp_path))
    process = psutil.Process(q.result(work("kept", "start_servers(tag)"), timeout=60))
    work("job", "start_all(tag)\ntime.sleep(600)")
    programs.started("job", N_WAYS)
    worker.kill()
    programs.ended("job")
    wait_until(lambda: not is_running(process))
    assert (programs.folder / "job1-polite.cleaned").exists()
    assert len(programs.running("kept")) == N_SERVERS


def test_the_next_attempt_ends_what_is_left_of_its_own_job(q, daemon, programs, work, tmp_path):
    """The first worker is frozen, so it loses its lease. Another store has a job with the same id."""
    launch = "subprocess.run([sys.executable, 'launch.py', tag])"
    with contextlib.closing(Dispatch(str(tmp_path / "other.sqlite"))) as other:
        work("other", launch, to=SyncQueue("gpu", dispatch=other), id="same")
    daemon("--file", str(tmp_path / "other.sqlite"))
    first = daemon("--isolation", "process", "--lease", "2")
    id = work("job", then_check(launch), id="same")
    programs.started("job", 2)
    programs.started("other", 2)

    def suspend(transaction):
        """Run inside a write, so that the worker is not suspended with the store's lock."""
        first.send_signal(signal.SIGSTOP)
        wait_until(lambda: psutil.Process(first.pid).status() == psutil.STATUS_STOPPED)

    q.plane._write(suspend)
    daemon()
    q.result(id, timeout=60)
    assert len(programs.running("other")) == 2


def test_a_worker_that_a_cancelled_job_has_started_continues(q, plane, daemon, programs, work):
    daemon("--isolation", "process")
    start = f"{sys.executable} -m lakeshore.daemon --queue inner --isolation process & echo $! >worker.pid"
    id = work("job", f"os.system({start!r})\nsubprocess.run(['sh', 'wait.sh', tag])")
    work("inner", "subprocess.run(['sh', 'wait.sh', tag])", to=SyncQueue("inner", dispatch=plane))
    programs.started("inner", 1)
    q.cancel(id)
    q.result(work("next", ""), timeout=60)
    assert programs.running("") == ["inner1", "worker"]
