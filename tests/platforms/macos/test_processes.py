"""What lakeshore finds out about processes on macOS, which has no /proc."""

import os
import subprocess
import sys

import psutil
import pytest
from support import simulated_macos

from lakeshore.kernel.saving import image

SLEEP = [sys.executable, "-c", "import sys; sys.stdin.read()"]


def on_macos(tmp_path, code, **variables):
    variables = os.environ | simulated_macos.variables(tmp_path) | variables
    subprocess.run([sys.executable, "-c", code], env=variables, check=True, timeout=120)


@pytest.mark.parametrize("zone", ["Etc/GMT+12", "NPT-5:45"])
def test_workers_and_agents_are_found_in_any_time_zone(tmp_path, zone):
    code = """
import os, subprocess, time
from lakeshore.agent.ownership import Owner
from lakeshore.base.processes import identity

pid = os.getpid()
assert not identity.has_ended(pid, time.time())
assert identity.has_ended(pid, time.time() - 600), "a reused id must be noticed"
# This is how earlier releases have made the mark.
text = subprocess.check_output(["/bin/ps", "-o", "lstart=", "-p", str(pid)], env={"LC_ALL": "C"}, text=True)
earlier = time.mktime(time.strptime(text.strip(), "%a %b %d %H:%M:%S %Y"))
for mark, is_same in (identity.start_mark(pid), True), (earlier, True), (earlier - 100, False):
    assert Owner(None, "", "", "", "", pid, str(mark), 0.0, 0).has_process == is_same
"""
    on_macos(tmp_path, code, TZ=zone)


def test_a_zombie_has_exited(tmp_path):
    code = """
import subprocess, time
from lakeshore.base.processes import identity

with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
    assert identity.exists(child.pid)
    child.stdin.close()
    deadline = time.monotonic() + 60
    while identity.exists(child.pid):
        assert time.monotonic() < deadline
        time.sleep(0.01)
"""
    on_macos(tmp_path, code)


@pytest.fixture
def program():
    variables = os.environ | {"JPY_PARENT_PID": str(os.getppid())}
    with subprocess.Popen(SLEEP, stdin=subprocess.PIPE, env=variables, start_new_session=True) as started:
        yield started


@pytest.mark.parametrize("method", ["environ", "cmdline", "name"])
def test_an_error_of_psutil_does_not_fail_a_save(program, monkeypatch, method):
    def fail(*_):
        raise SystemError("returned a result with an exception set")

    monkeypatch.setattr(psutil.Process, method, fail)
    image.without_newest(image.running_programs())


def test_a_save_reads_no_variables_of_processes_that_are_older_than_the_kernel(program, monkeypatch):
    environ, read = psutil.Process.environ, []
    monkeypatch.setattr(psutil.Process, "environ", lambda self: read.append(self) or environ(self))
    assert any(f"(process {program.pid})" in subject for subject in image.running_programs())
    assert min(each.create_time() for each in read) >= psutil.Process().create_time()
