"""The README's examples, reuse and recovery on a Mac, in a folder that Dropbox or iCloud synchronizes."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support import simulated_macos
from support.cells import RUN
from support.guide import RUN_CELL
from support.notebook import notebooks
from support.projects import project
from support.resuming import ALWAYS

from tests.repository.test_docs import cells, checked

ROOT = Path(__file__).parents[3]
DROPBOX = "Library/CloudStorage/Dropbox"
ICLOUD = "Library/Mobile Documents/com~apple~CloudDocs/[2026] Thèse\u00a0finale"
CRASHING = """\
import os
for i in range(6):
    with open("log.txt", "a") as log:
        print(i, file=log)
    if i == 3 and not os.path.exists(MARK):
        os.mkfifo(MARK)
        os.kill(os.getpid(), 9)
"""


@pytest.fixture
def user(tmp_path, monkeypatch):
    """The home directory of new processes, which take lakeshore's macOS paths."""
    folder = tmp_path / "ada"
    for name in (DROPBOX, ICLOUD):
        (folder / name).mkdir(parents=True)
    (folder / "Dropbox").symlink_to(DROPBOX)
    for name, value in (simulated_macos.variables(tmp_path) | {"HOME": str(folder)}).items():
        monkeypatch.setenv(name, value)
    return folder


def test_the_examples_of_the_readme(user):
    pytest.importorskip("sklearn")
    with project(user / "Dropbox") as start:
        kernel = start()
        assert kernel.ok("from lakeshore.tracking import inotify", "inotify.of_process() is None") == "True"
        kernel.ok(*map(checked, cells(ROOT / "README.md")))
        assert kernel.literal(RUN_CELL, "round(weight, 1)") == 3.0


@pytest.mark.long
def test_a_cell_reads_the_edited_file_and_resumes_without_repeating_a_line(user, tmp_path):
    with project(user / ICLOUD) as start:
        for text, total in (("1 2 3", "6"), ("10 20 30", "60")):
            kernel = start(**ALWAYS)
            (kernel.folder / "prices.txt").write_text(text)
            cell = "total = sum(map(int, open('prices.txt').read().split()))"
            assert kernel.ok(RUN + cell, "total") == total
        kernel.ok(f"MARK = {str(tmp_path / 'mark')!r}", RUN + CRASHING)
        assert (kernel.folder / "log.txt").read_text().split() == list("012345")


def test_a_kernel_does_not_repeat_a_cell_that_has_written(user, tmp_path, home):
    folder = user / "Dropbox/thesis"
    folder.mkdir()
    with notebooks(folder, home) as open_notebook:
        nb = open_notebook()
        nb.ok(f"MARK = {str(tmp_path / 'mark')!r}")
        nb.wait_until_saved()
        nb.run(CRASHING)
        assert nb.ok("MARK") == repr(str(tmp_path / "mark"))
    assert (folder / "log.txt").read_text().split() in (list("0123"), list("012345"))


@pytest.mark.long
@pytest.mark.parametrize(
    "tests",
    [
        "integration/cli/test_cli_store.py::test_demo_needs_nothing_and_leaves_nothing",
        "kernel/test_far_link.py::test_an_idle_kernel_frees_its_gpu_unless_it_would_lose_variables",
        "notebook/test_kernel_worker.py",
        "notebook/test_submit_workers.py",
        "notebook/test_changed_data.py",
        "notebook/test_grid.py",
        "kernel/test_saving.py",
        "kernel/test_undo.py",
        "kernel/test_recovery.py",
    ],
)
def test_other_suites(user, tests):
    """They run in their short forms, with all temporary directories in Dropbox."""
    variables = {name: value for name, value in os.environ.items() if name != "LONG_TESTS"}
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        f"--basetemp={user / DROPBOX / 'tests'}",
        f"tests/{tests}",
    ]
    subprocess.run(command, cwd=ROOT, env=variables, check=True)
