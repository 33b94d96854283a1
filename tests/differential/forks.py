"""Kernels, workers and job processes that start in milliseconds, as forks of a process with all imports.

That process must have no threads, so it never uses the libraries that it has imported.
"""

import contextlib
import gc
import importlib
import itertools
import os
import pickle
import pkgutil
import signal
import subprocess
import sys
import tempfile
import traceback
import types
from dataclasses import dataclass, field

import numpy as np
from IPython.core.interactiveshell import InteractiveShell
from support.waiting import wait_until
from traitlets.config import Config

from lakeshore import Dispatch, daemon
from lakeshore.worker import child
from lakeshore.worker.children import process, spawned

RUN = "%%lakeshore run q\n"
_LIBRARIES = (
    "duckdb", "h5py", "pandas", "pandas.io.formats.csvs", "pandas.core.arrays.arrow.extension_types",
    "pyarrow.dataset", "pyarrow.parquet", "pyarrow.pandas_compat", "safetensors.numpy", "sqlite3", "psutil",
    "polars", "multiprocessing.pool", "multiprocessing.popen_fork", "multiprocessing.synchronize",
)  # fmt: skip
_PACKAGES = ("cell_jobs", "cells", "magics", "notebook", "planes.sqlite", "shipping", "tracking", "worker")
_SECONDS = 120


def import_everything():
    for name in _LIBRARIES:
        importlib.import_module(name)
    for name in _PACKAGES:
        package = importlib.import_module(f"lakeshore.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            with contextlib.suppress(ImportError):  # it needs an optional library
                importlib.import_module(module.name)
    sys.dont_write_bytecode = False  # a user's project has __pycache__ folders
    gc.freeze()


def in_fork(function, *arguments):
    """Return the result of a call in another process."""
    with tempfile.TemporaryFile() as answer:
        pid = _start(lambda: os.write(answer.fileno(), pickle.dumps(function(*arguments))))
        _, status = os.waitpid(pid, 0)
        assert status == 0, f"{function.__name__} ended with the status {status}"
        answer.seek(0)
        return pickle.load(answer)


def _start(function):
    sys.stdout.flush()
    pid = os.fork()
    if not pid:
        signal.alarm(_SECONDS)
        _run_and_exit(function)
    return pid


def _run_and_exit(function):
    try:
        np.random.set_state(np.random.RandomState().get_state())  # `random` does this by itself
        function()
    except BaseException:  # noqa: BLE001 - a fork must never return to its parent's code
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


@contextlib.contextmanager
def worker(home, n_kernels):
    """Run a worker for the kernels that start in the block."""
    home.mkdir(mode=0o700)
    os.environ["LAKESHORE_HOME"] = str(home)
    pid = _start(lambda: _work(home, n_kernels))
    try:
        yield
    finally:
        os.kill(pid, signal.SIGKILL)  # its children end with it
        os.waitpid(pid, 0)


def _work(home, n_kernels):
    os.chdir(home)
    _redirect_output(os.open("worker.log", os.O_WRONLY | os.O_CREAT))
    # The children are forked now, before the worker has threads or a store.
    spawned.subprocess = types.SimpleNamespace(Popen=_fork_child, PIPE=subprocess.PIPE)
    children = [spawned.Spawned() for _ in range(n_kernels)]

    def next_child(*arguments, **options):
        if not children:
            raise OSError("no child is left")
        return children.pop()

    spawned.Spawned = process.Spawned = next_child
    daemon.main(["q"])


def _fork_child(command, *, pass_fds, **options):
    parent = os.getpid()

    def serve():
        kept = [2, *sorted(pass_fds), 1024]
        # This also closes the pipe on which `Popen` waits for the `exec` that never comes.
        for low, high in itertools.pairwise(kept):
            os.closerange(low + 1, high)
        gc.enable()
        descriptor, grants, hang_up = pass_fds
        child.main(descriptor, grants, parent, hang_up)

    return subprocess.Popen(command, pass_fds=pass_fds, preexec_fn=lambda: _run_and_exit(serve), **options)


def _redirect_output(descriptor):
    os.dup2(descriptor, 1)
    os.dup2(descriptor, 2)


@dataclass
class Session:
    """What one kernel has done: the id of each job, the text of each value, and its output."""

    jobs: list[str] = field(default_factory=list)
    values: dict[str, str] = field(default_factory=dict)
    has_failed: bool = False
    output: str = ""


def run_all(folder, cells, expressions, *, is_plain):
    """Run the cells in a new kernel, and evaluate the expressions. A plain kernel ignores the magic."""
    return in_fork(_run_all, folder, cells, expressions, is_plain)


def _run_all(folder, cells, expressions, is_plain):
    os.chdir(folder)
    sys.path.insert(0, "")
    config = Config()
    config.HistoryManager.enabled = False
    config.InteractiveShell.colors = "nocolor"
    shell = InteractiveShell.instance(config=config)
    if is_plain:
        cells = [cell.removeprefix(RUN) for cell in cells]
    else:
        with contextlib.closing(Dispatch(f"{os.environ['LAKESHORE_HOME']}/dispatch.sqlite")) as plane:
            wait_until(lambda: plane.workers("q"))  # or else the first cell would start another one
        cells = ["%load_ext lakeshore", *cells]
    session = Session()
    with tempfile.TemporaryFile("w+") as output:
        _redirect_output(output.fileno())
        for cell in [*cells, f"report = [{', '.join(expressions)}]"]:
            if not shell.run_cell(cell, store_history=True).success:
                session.has_failed = True
                break
            if cell.startswith(RUN.strip()):
                session.jobs.append(shell.user_ns["_lakeshore"])
        session.values = dict(zip(expressions, map(repr, shell.user_ns.get("report", ())), strict=False))
        sys.stdout.flush()
        output.seek(0)
        session.output = output.read()
    return session
