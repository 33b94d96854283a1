"""A pytest plugin that connects kernels through Unix sockets instead of TCP ports.

jupyter_client chooses free ports, and the kernel binds them about a second later. If another process takes
one of them in between, the kernel dies or hangs. Tests that run in parallel open many ports.
"""

import itertools
import os
import tempfile

import pytest
from jupyter_client import AsyncKernelManager, KernelManager


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop():
    """Configure every plain kernel manager, including those that nbclient and nbval create."""
    if os.name != "posix":
        return (yield)
    original, numbers = KernelManager.__init__, itertools.count()

    def init(self, **options):
        original(self, **options)
        if type(self) in (KernelManager, AsyncKernelManager):  # lakeshore's own subclass chooses for itself
            self.transport, self.ip = "ipc", os.path.join(folder, str(next(numbers)))

    with tempfile.TemporaryDirectory(prefix="kernels-") as folder, pytest.MonkeyPatch.context() as patch:
        patch.setattr(KernelManager, "__init__", init)
        return (yield)
