"""The programs of a job on a kernel's worker survive a cell's interrupt, and end with a cancellation."""

import textwrap

import psutil
import pytest
from support.cells import GATE
from support.projects import project
from support.waiting import wait_until

SET_UP = """
import multiprocessing, os, pathlib, subprocess, time
import lakeshore
here = pathlib.Path.cwd()
def pause():
    (here / 'paused').touch()
    while not (here / 'resume').exists():
        time.sleep(0.002)
"""
SUBMISSIONS = {
    "magic": "%%lakeshore submit gpu\njob = work()",
    "api": "job = lakeshore.SyncQueue('gpu').submit(lakeshore.thunk(work))",
}
WAIT = "touch {0}; until [ -e resume ]; do sleep 0.05; done"


@pytest.fixture
def k(tmp_path):
    with project(tmp_path) as start:
        kernel = start()
        kernel.ok(SET_UP, "%lakeshore worker start gpu")
        yield kernel


def begin(k, body, way):
    k.ok(f"def work():\n{textwrap.indent(body, '    ')}", SUBMISSIONS[way])
    k.wait_for("paused")


def finish(k):
    """Let a job finish, and return its log."""
    k.ok("(here / 'resume').touch()\nvalue = %lakeshore result job --timeout 80")
    return k.ok("%lakeshore logs job")


@pytest.mark.parametrize("way", SUBMISSIONS)
def test_an_interrupt_spares_the_programs_of_a_job(k, way):
    methods = ("fork", "spawn", "forkserver")
    body = f"""
print('began')
wait = {WAIT!r}.format
programs = [
    subprocess.Popen(wait('popen'), shell=True),
    subprocess.Popen(wait('posix'), shell=True, close_fds=False),
    subprocess.Popen(wait('session'), shell=True, preexec_fn=os.setsid),
]
processes = [
    multiprocessing.get_context(name).Process(target=subprocess.check_call, args=[['sh', '-c', wait(name)]])
    for name in {methods}
]
for each in processes:
    each.start()
codes = [os.system(wait('paused'))] + [each.wait() for each in programs]
return codes + [each.join() or each.exitcode for each in processes]
"""
    begin(k, body, way)
    for name in ("popen", "posix", "session", *methods):
        k.wait_for(name)
    cell = k.send(GATE)
    k.wait_for("started")
    k.interrupt()
    assert k.wait(cell).status == "error"
    assert finish(k).count("began") == 1
    assert k.literal("value") == [0] * 7


def is_over(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.parametrize("end", ["close", "shut_down"])
def test_programs_of_a_thread_end_with_a_cancel_and_with_the_kernel(k, tmp_path, end):
    def start_program():
        begin(k, "(here / 'pid').write_text(str(subprocess.Popen(['sleep', '600']).pid))\npause()", "api")
        (tmp_path / "project/paused").unlink()
        return psutil.Process(int((tmp_path / "project/pid").read_text()))

    of_succeeded = start_program()
    finish(k)
    (tmp_path / "project/resume").unlink()
    of_cancelled = start_program()
    k.ok("%lakeshore cancel job")
    wait_until(lambda: is_over(of_cancelled))
    of_running = start_program()
    assert not is_over(of_succeeded)
    getattr(k, end)()
    wait_until(lambda: is_over(of_succeeded) and is_over(of_running))
