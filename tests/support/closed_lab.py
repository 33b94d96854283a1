"""A lab whose worker cannot use its members' projects, so that their jobs run in copies."""

import contextlib
import os
import shutil
import subprocess
import sys

import pytest

from support.team import CLI, Lab

needs_setpriv = pytest.mark.skipif(
    sys.platform != "linux" or os.geteuid() != 0 or not shutil.which("setpriv"),
    reason="needs root on Linux, to keep a worker out of a directory",
)
_SIGNALS = """import os, time
from pathlib import Path
def signal(name):
    os.close(os.open(os.path.join({folder!r}, name), os.O_CREAT))
def wait_for(name):
    while not os.path.exists(os.path.join({folder!r}, name)):
        time.sleep(0.05)
"""


class ClosedLab(Lab):
    """Cells and their jobs can call ``signal(name)`` and ``wait_for(name)``. Names are per project."""

    def worker(self, queue="gpu"):
        words = ["worker", "start", "--queue", queue, "--allow-pickled", "--grace", "1"]
        command = ["setpriv", "--bounding-set=-dac_override,-dac_read_search", *CLI, *words]
        variables = os.environ | self.env("service") | {"HOME": str(self.home("service"))}
        self.processes.append(subprocess.Popen(command, env=variables, cwd=self.home("service")))
        return self.processes[-1]

    def enter(self, kernel, name, *, mode=0o755):
        """Give a member's kernel a new project, and return its directory."""
        project = self.home("projects") / name
        project.mkdir()
        os.chown(project, 60_001, 60_001)
        project.chmod(mode)
        kernel.ok(_SIGNALS.format(folder=str(self.home(f"signals-{name}"))), f"os.chdir({str(project)!r})")
        return project


@contextlib.contextmanager
def closed_lab(root):
    """Yield a lab with a server and one worker."""
    with pytest.MonkeyPatch.context() as patch, contextlib.closing(ClosedLab(root, patch)) as lab:
        lab.serve()
        lab.worker()
        yield lab
