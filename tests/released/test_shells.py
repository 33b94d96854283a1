"""A release's queued job still runs on its ranks, and ``kernel run`` continues its stopped kernel.

``shells.tar.gz`` has a store with a call of ``place(10)`` on two ranks::

    def place(scale):
        return int(os.environ["RANK"]), scale * int(os.environ["WORLD_SIZE"])

It also has a notebook whose kernel ran ``rows = [1, 2]`` as a cell, and ``rows.append(3)`` from a shell.
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from released.stores import EIGHTH, NINTH, SEVENTH, runs_stored_functions
from support.notebook import notebooks

from lakeshore import Dispatch, SyncQueue, run_worker

pytestmark = [pytest.mark.slow, runs_stored_functions]


@pytest.fixture
def project(release, home):
    """A kernel belongs to the path of its notebook, so the archive is unpacked where it was made."""
    folder = Path("/tmp/lakeshore-released-shells")
    folder.mkdir(exist_ok=True)
    unpack = ["tar", "-xmf", release / "shells.tar.gz", "--no-same-owner"]
    subprocess.run([*unpack, "-C", folder, "project", "ranks.sqlite"], check=True)
    subprocess.run([*unpack, "-C", home, "--strip-components=1", "home"], check=True)
    with notebooks(folder / "project", home):  # its exit ends the kernel and the worker
        yield folder / "project"
    shutil.rmtree(folder)


def run_in_kernel(project, code):
    command = [sys.executable, "-m", "lakeshore.cli", "kernel", "run", "train.ipynb", "--json", "-c", code]
    done = subprocess.run(command, cwd=project, capture_output=True, text=True)
    reply = json.loads(done.stdout)
    error = reply["error"] and reply["error"]["name"]
    return f"> {code} {done.returncode} {reply['status']} {reply['result']} {error}"


@pytest.mark.variants("1aec0384")
@pytest.mark.parametrize("release", [SEVENTH, EIGHTH, NINTH], ids=lambda folder: folder.name)
def test_released_ranks_run_and_a_shell_continues_the_kernel(release, project):
    with Dispatch(str(project.parent / "ranks.sqlite")) as plane:
        q = SyncQueue("gpu", dispatch=plane)
        run_worker(q, once=True)
        result = q.result((project / "job.txt").read_text("utf-8"))
    today = [f"> ranks: {list(result)}"]
    today += [run_in_kernel(project, code) for code in ("sum(rows)", "rows[9]")]
    assert today == (release / "shells.txt").read_text("utf-8").splitlines()
