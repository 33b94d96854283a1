"""Cells whose worker is stopped by a SIGTERM to all of its processes."""

import sys
import time

import psutil
import pytest
from support.cells import RUN
from support.projects import project

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="needs signals")


@pytest.fixture
def notebook(tmp_path):
    with project(tmp_path) as start:
        yield start(LAKESHORE_SNAPSHOT_EVERY="0")


def signal_all(notebook):
    """Signal the deepest processes first, as SLURM does, but slowly."""
    job = psutil.Process(int((notebook.folder / "runs").readlink().name))
    worker = job.parent()
    for process in job.children(recursive=True):
        process.terminate()
    time.sleep(0.2)
    job.terminate()
    worker.terminate()


def test_a_killed_script_runs_again_and_an_undisturbed_loop_repeats_nothing(notebook):
    # Directories record what has run, because a resumed cell's files are restored.
    (notebook.folder / "train.sh").write_text(
        "mkdir began-$1-$$\n"
        'if [ $1 = 2 ] && [ ! -e runs ]; then mkdir "$2"; ln -s "$2" runs; exec sleep 600; fi\n'
        "mkdir done-$1\n"
    )
    scripts = """
pid = os.getpid()
finished = []
for seed in (1, 2, 3):
    !exec sh train.sh {seed} {pid}
    finished.append(os.path.exists(f"done-{seed}"))
"""
    notebook.ok("import os, time\nfrom lakeshore import run")
    seen = notebook.run(RUN + scripts, then=lambda: signal_all(notebook))
    assert seen.error is None, seen.text
    assert notebook.ok("finished") == "[True, True, True]"
    assert [len(list(notebook.folder.glob(f"began-{seed}-*"))) for seed in (1, 2, 3)] == [1, 2, 1]

    (notebook.folder / "runs").unlink()
    loop = """
pids = []
for step in range(4):
    os.mkdir(f"step-{step}")
    pids.append(os.getpid())
    if step == 1:
        time.sleep(1.1)
        os.mkdir(str(os.getpid()))
        os.symlink(str(os.getpid()), "runs")
        next(filter(None, (time.sleep(0.01) or run.stopping for _ in iter(int, 1))))  # it has no save point
"""
    seen = notebook.run(RUN + loop, then=lambda: signal_all(notebook))
    assert seen.error is None, seen.text
    assert notebook.ok("[pid == pids[0] for pid in pids]") == "[True, True, False, False]"
    assert "died" not in seen.text
