"""Plain kernels with the extension loaded, which start no worker themselves."""

import contextlib
import subprocess

from support.kernel import Kernel
from support.processes import stop_workers


def kernel_with_extension(folder, home, **env):
    kernel = Kernel(folder, home, env=env, stderr=subprocess.DEVNULL)
    kernel.ok("%load_ext lakeshore")
    return kernel


def kill_in(kernel, code):
    """Start a cell, and kill the kernel as soon as its job has run the line `cells.COUNT`."""
    kernel.send(code, allow_stdin=True)
    kernel.wait_for("runs")
    kernel.close()


@contextlib.contextmanager
def project(root, *, reuses=False):
    """Give a function that starts kernels, which share the folder ``root/project`` and a store.

    See `Kernel` for `reuses`.
    """
    started = []
    (root / "project").mkdir()

    def start(**env):
        started.append(kernel_with_extension(root / "project", root / "home", **env))
        started[-1].reuses = reuses
        return started[-1]

    try:
        yield start
    finally:
        for kernel in started:
            kernel.close()
        stop_workers(root / "home")
