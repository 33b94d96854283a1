"""An interrupted cell whose project was renamed, moved or copied."""

import contextlib
import os
import shutil
import subprocess
import sys

import pytest
from support.projects import kernel_with_extension, project
from support.waiting import wait_until

from lakeshore import Dispatch

CELL = """%%lakeshore run
import os, time
for n in range(6):
    if n == 3:
        open(os.environ['SIGNALS'] + '/reached', 'w').close()
        while not os.path.exists(os.environ['SIGNALS'] + '/go'):
            time.sleep(0.05)
    with open('rows.txt', 'a') as file:
        file.write(str(n))"""


class Project:
    def __init__(self, root, stack):
        stack.enter_context(project(root))
        self.root, self.stack = root, stack
        self.old, self.new = root / "project", root / "thesis"

    def kernel(self, folder):
        env = {"LAKESHORE_SNAPSHOT_EVERY": "0", "SIGNALS": str(self.root)}
        return self.stack.enter_context(kernel_with_extension(folder, self.root / "home", **env))

    def command(self, *words, cwd=None, **variables):
        env = {**os.environ, "LAKESHORE_HOME": str(self.root / "home"), **variables}
        subprocess.run([sys.executable, "-m", "lakeshore.cli", *words], env=env, cwd=cwd, check=True)

    def interrupt(self, cell=CELL, *, stops_worker=True):
        kernel = self.kernel(self.old)
        kernel.send(cell)
        wait_until((self.root / "reached").exists)
        kernel.close()
        if stops_worker:
            self.command("worker", "stop", "--now")
            (self.root / "go").touch()
        store = str(self.root / "home" / "dispatch.sqlite")
        self.plane = self.stack.enter_context(contextlib.closing(Dispatch(store)))
        self.id = self.plane.invocations()[-1]["id"]

    def ending(self):
        wait_until(lambda: self.plane.get(self.id)["finished_at"])
        return self.plane.get(self.id)

    def rows(self):
        found = self.root.rglob("rows.txt")
        return {file.parent: file.read_text() for file in found if "job-files" not in file.parts}


@pytest.fixture
def p(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Project(tmp_path, stack)


@pytest.mark.variants("renamed")
@pytest.mark.parametrize("how", ["renamed", "moved to another disk", "replaced"])
def test_the_cell_starts_again_and_its_earlier_job_writes_nowhere(p, how):
    p.interrupt()
    if how == "moved to another disk":
        shutil.copytree(p.old, p.new)
        shutil.rmtree(p.old)
    else:
        p.old.rename(p.new)
    if how == "replaced":
        p.old.mkdir()
    p.kernel(p.new).ok(CELL)
    assert "DirectoryGone" in p.ending()["error"]
    assert p.rows() == {p.new: "012012345"}


@pytest.mark.long
def test_a_refused_job_resumes_once_its_directory_is_back(p):
    p.interrupt()
    p.old.rename(p.new)
    p.command("worker", "start", "--queue", "default", "--once", cwd=p.new)
    assert "DirectoryGone" in p.ending()["error"]
    p.new.rename(p.old)
    p.kernel(p.old).ok(f"%lakeshore requeue {p.id} --resume", CELL.replace("run", "run --attach", 1))
    assert p.rows() == {p.old: "012345"}


@pytest.mark.long
def test_a_job_that_has_kept_running_can_be_followed(p):
    p.interrupt(stops_worker=False)
    p.old.rename(p.new)
    kernel = p.kernel(p.new)
    (p.root / "go").touch()
    assert kernel.ok(CELL.replace("run", f"run --attach {p.id}", 1), "n") == "5"
    assert p.rows() == {p.new: "012345"}


@pytest.mark.long
def test_a_copy_is_another_project(p):
    p.interrupt()
    shutil.copytree(p.old, p.new)
    p.kernel(p.new).ok(CELL)
    assert p.ending()["state"] == "succeeded"
    assert p.rows() == {p.old: "012345", p.new: "012012345"}


@pytest.mark.long
def test_a_worker_of_another_account_runs_the_job(p):
    p.interrupt()
    shutil.rmtree(p.old)
    p.new.mkdir()
    p.command(
        "worker", "start", "--queue", "default", "--once", cwd=p.new, HOME=str(p.new), SIGNALS=str(p.root)
    )
    assert p.ending()["state"] == "succeeded"
