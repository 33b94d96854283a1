"""Daemons on the test's home."""

import os
import subprocess
import sys

import pytest

from lakeshore import Dispatch, SyncQueue


class Daemons:
    """Starts daemons on one home, and leaves none behind."""

    def __init__(self, home, folder):
        self.home, self.folder, self.started = home, folder, []

    def __call__(self, *flags, queue="gpu", setup="", **environment):
        main = "import runpy; runpy.run_module('lakeshore.daemon', run_name='__main__')"
        program = ("-c", setup + main) if setup else ("-m", "lakeshore.daemon")
        process = subprocess.Popen(
            [sys.executable, *program, "--queue", queue, *flags],
            cwd=self.folder,
            env={**os.environ, "LAKESHORE_HOME": str(self.home), **environment},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.started.append(process)
        return process

    def once(self, *flags, **options):
        process = self("--once", *flags, **options)
        out, _ = process.communicate(timeout=60)
        return process.returncode, out

    def end(self):
        for process in self.started:
            if process.poll() is None:
                process.kill()
            process.communicate()


@pytest.fixture
def daemon(home, tmp_path):
    folder = tmp_path / "elsewhere"
    folder.mkdir()
    daemons = Daemons(home, folder)
    yield daemons
    daemons.end()


@pytest.fixture
def plane(home):
    plane = Dispatch(str(home / "dispatch.sqlite"))
    yield plane
    plane.close()


@pytest.fixture
def q(plane):
    return SyncQueue("gpu", dispatch=plane)
