"""A job in a child process imports what was submitted, whatever has happened there or on disk since."""

import os
import py_compile
import time
from pathlib import Path

import pytest

from lakeshore import Dispatch, SyncQueue, WorkerThread, thunk
from lakeshore.worker.loop import Worker
from lakeshore.worker.options import WorkerOptions

pytestmark = pytest.mark.slow

CELL = """
def rate():
    import rates
    return rates.RATE

def add_to_path(entry):
    import os, sys
    sys.path.append(entry)
    return os.getpid(), sys.path.count(entry)
"""


class Hosted(Dispatch):
    """A plane whose jobs list their files, as for a connected host. Its workers read the originals."""

    def placement(self):
        return {"machine": None, "directory": None}


@pytest.fixture
def cell(tmp_path, home, monkeypatch):
    """The names that `CELL` defines, in an empty project."""
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.syspath_prepend(tmp_path / "project")
    names = {"__name__": "__main__"}
    exec(CELL, names)
    return names


def results(q, ids):
    Worker(q, WorkerOptions.checked(isolation="process", retries=0), on_idle=Worker.drain).run()
    return [q.result(id, timeout=60) for id in ids]


def test_the_bytecode_of_a_later_edit_does_not_replace_the_submitted_source(q, cell):
    Path("rates.py").write_text("RATE = 1")
    id = q.submit(thunk(cell["rate"]))
    Path("rates.py").write_text("RATE = 22")
    bytecode = py_compile.compile(str(Path("rates.py").absolute()), doraise=True)
    os.utime(bytecode, (time.time() + 60,) * 2)  # the times of files are coarse
    assert results(q, [id]) == [1]


def test_the_import_path_of_a_job_does_not_reach_the_next(q, cell, tmp_path):
    ids = [q.submit(thunk(cell["add_to_path"], str(tmp_path / "src"))) for _ in range(2)]
    pids, counts = zip(*results(q, ids), strict=True)
    assert pids[0] == pids[1]
    assert counts == (1, 1)


def test_a_module_is_imported_again_when_the_sent_files_change(cell, tmp_path):
    Path("rates.py").write_text("import pathlib\nRATE = pathlib.Path('rate.txt').read_text()")
    with Hosted(tmp_path / "jobs.sqlite") as plane:
        q = SyncQueue("gpu", dispatch=plane)
        with WorkerThread(q, isolation="process"):
            for rate in "1", "22":
                Path("rate.txt").write_text(rate)
                assert q.call(thunk(cell["rate"]), timeout=60) == rate
