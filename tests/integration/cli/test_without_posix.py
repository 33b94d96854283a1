"""The features that work on Windows, tested in a process without the names that Python lacks there.

This does not replace a test on Windows: files, sockets and processes still behave as on this system.
"""

import re
import subprocess
import sys
from pathlib import Path

import pytest

README = Path(__file__).parents[3] / "README.md"

WITHOUT_POSIX = """
# These choose their implementation when they are imported.
import asyncio, concurrent.futures.thread, ctypes, getpass, mmap, multiprocessing, os, random, select, shutil
import signal, socket, ssl, subprocess, sys, sysconfig, tempfile, time, uuid, webbrowser, zoneinfo
import apsw, httpcore, httpx, ipywidgets, numpy, psutil, typer, uvicorn, uvicorn.loops.auto
from IPython.core.interactiveshell import InteractiveShell

shell = InteractiveShell.instance()
sysconfig.get_config_vars()
user = os.getuid()
for module, names in {
    os: "fork register_at_fork killpg getuid geteuid getgid getpgid setsid mkfifo pread pwrite fchmod "
    "sysconf statvfs uname sched_getaffinity pidfd_open fdatasync "
    "O_NOFOLLOW O_NONBLOCK O_CLOEXEC O_NOCTTY O_DIRECTORY",
    signal: "SIGKILL SIGHUP SIGUSR1 SIGALRM SIGPIPE pthread_sigmask pthread_kill setitimer",
    select: "poll",
    socket: "AF_UNIX MSG_DONTWAIT",
    mmap: "MAP_PRIVATE MAP_SHARED PROT_READ PROT_WRITE",
    time: "clock_gettime tzset",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
sys.modules.update(dict.fromkeys(["fcntl", "termios", "resource", "pwd", "grp"]))
shutil.disk_usage = lambda path: type("Usage", (), {"free": 2**40, "total": 2**40})  # it used statvfs
shutil._winapi = type("Api", (), {"NeedCurrentDirectoryForExePath": bool})  # `which` asks it since 3.12
sys.platform = "win32"

from lakeshore.base import posix

# A job that takes some seconds imports this module for its stacks, and uses neither of the two.
sys.modules.update(_winapi=os, msvcrt=os)
import lakeshore.worker.children.polling
del sys.modules["_winapi"], sys.modules["msvcrt"]

# Windows has a temporary directory for each user, whereas all users of this machine share /tmp.
posix.private_folder = lambda name, make=posix.private_folder: make(f"{name}-{user}")
"""

SCENARIO = """
assert answer == 1024
from lakeshore import Dispatch, HttpDispatch, LakeshoreError, run
from lakeshore.cli.app import run as command


def use(q):
    def double(array):
        run.checkpoint(1)
        yield "half"
        return array * 2

    def write():
        run.write("note.txt").write_text("written")
        return "note.txt"

    job, file = q.submit(thunk(double, numpy.ones(2**19))), q.submit(thunk(write))
    with q.worker(allow_pickled=True):
        assert list(q.stream(job)) == ["half"]
        assert q.result(job).sum() == 2**20
        assert q.result(file) == "note.txt"


def refusal(call):
    try:
        call()
    except LakeshoreError as error:
        return str(error)


use(q)
use(SyncQueue("gpu", dispatch=HttpDispatch(sys.argv[1])))


def fit():
    yield {"loss": 0.125}


with q.worker():
    q.result(job := q.submit(thunk(fit)))
# A notebook's worker starts processes, which only the tests under Wine can do as on Windows.
shell.run_line_magic("load_ext", "lakeshore")
shell.run_cell_magic("lakeshore", "submit gpu", "def wait():\\n    pass\\n\\nwait()")
for line in (f"stream {job}", "ls", "cancel --all --queue gpu", "worker status"):
    shell.run_line_magic("lakeshore", line)
for words in ("ls", "workers", "doctor", "backup copy.sqlite"):
    assert command(words.split()) == 0, words

for line in ("worker start gpu --process", "worker start gpu --detach"):
    shell.run_cell(f"%lakeshore {line}")
shell.run_cell("%%lakeshore run other\\nx = 1")
for words in ("worker start gpu", "worker once gpu", "worker stop"):
    try:
        assert command(words.split()) != 0
    except SystemExit as exit:
        assert exit.code

from lakeshore import connect

assert "WSL" in refusal(lambda: connect("localhost"))
for line in ("connect localhost", "kernel add localhost"):
    shell.run_cell(f"%lakeshore {line}")
    assert command(line.split()) != 0
assert command(["ls", "--plane", "ssh://localhost"]) != 0
"""


@pytest.mark.quick
def test_submitting_panels_the_client_and_the_thread_worker_need_no_posix(home, tmp_path):
    from lakeshore import Dispatch
    from lakeshore.server import Options, create_app
    from lakeshore.server.run import background

    example = re.search(r"```python\n(.*?)```", README.read_text(), re.DOTALL)[1]
    with (
        Dispatch(tmp_path / "served.sqlite") as store,
        background(create_app(store, Options(auth=False))) as url,
    ):
        command = [sys.executable, "-c", WITHOUT_POSIX + example + SCENARIO, url]
        done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, timeout=240)
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    assert "0.125" in output
    assert sum("WSL" in line for line in output.splitlines()) == 11, output
    assert "Traceback" not in output, output
