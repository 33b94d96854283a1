"""By-value jobs between interpreters: submitted under one Python, taken by a worker of another."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.long_form import LONG
from support.pythons import OTHERS, interpreter

from lakeshore import Dispatch, InvocationFailed, SyncQueue

ROOT = Path(__file__).parents[3]
HERE = sys.version_info.minor
SOME_OTHERS = OTHERS if LONG else OTHERS[:1]

SUBMIT = """
import pathlib, sys
from lakeshore import SyncQueue, thunk
class Opened:
    "Loading it leaves a mark: so nothing was opened where there is none."
    def __init__(self, mark): self.mark = mark
    def __setstate__(self, state):
        self.__dict__.update(state)
        pathlib.Path(self.mark).write_text("opened")
opened = Opened(sys.argv[1])
def job(x, opened=opened):
    import sys
    return [list(sys.version_info[:2]), x + 1]
print(SyncQueue("gpu").submit(thunk(job, 1)), end="")
"""
PARTIAL = """
import functools
from lakeshore import SyncQueue, thunk
print(SyncQueue("gpu").submit(thunk(functools.partial(pow, 2), 5)), end="")
"""
WORK = """
import sys
from lakeshore import SyncQueue, run_worker
print(run_worker(SyncQueue("gpu"), once=True, retries=0, runtime_policy=sys.argv[1]), end="")
"""


def python(minor, home, code, *argv):
    program = interpreter(minor, has_lakeshore=True)
    done = subprocess.run(
        [program, "-c", code, *argv],
        env={**os.environ, "LAKESHORE_HOME": str(home), "PYTHONPATH": str(ROOT)},
        cwd=home,
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


@pytest.fixture
def place(tmp_path):
    home = tmp_path / "home"
    home.mkdir(mode=0o700)
    return home, tmp_path / "mark"


@pytest.mark.variants(every=5)
@pytest.mark.parametrize(
    ("other", "policy"), [*((each, "minor") for each in OTHERS), *((each, "strict") for each in SOME_OTHERS)]
)
@pytest.mark.parametrize("way", ["to", "from"])
def test_a_pickle_of_another_minor_version_is_not_loaded(place, other, way, policy):
    home, mark = place
    theirs, ours = (HERE, other) if way == "to" else (other, HERE)
    inv = python(theirs, home, SUBMIT, str(mark))
    mark.unlink(missing_ok=True)  # the submitter may have tried it out
    assert python(ours, home, WORK, policy) == "1"
    plane = Dispatch(str(home / "dispatch.sqlite"))
    try:
        with pytest.raises(InvocationFailed) as refused:
            SyncQueue("gpu", dispatch=plane).result(inv, timeout=60)
        row = plane.get(inv)
    finally:
        plane.close()
    assert refused.value.type == "RuntimeMismatch"
    for minor in (theirs, ours):
        assert f"Python 3.{minor}." in refused.value.message
    assert row["attempt"] == 1
    assert not mark.exists()


def test_the_same_python_runs_the_job_under_the_strict_policy(place):
    home, mark = place
    inv = python(HERE, home, SUBMIT, str(mark))
    python(HERE, home, WORK, "strict")
    plane = Dispatch(str(home / "dispatch.sqlite"))
    assert SyncQueue("gpu", dispatch=plane).result(inv, timeout=60) == [[3, HERE], 2]
    plane.close()
    assert mark.read_text() == "opened"


@pytest.mark.long
@pytest.mark.parametrize("other", SOME_OTHERS, ids=lambda minor: f"3.{minor}")
@pytest.mark.parametrize("way", ["to", "from"])
def test_the_policy_off_runs_jobs_without_bytecode(place, other, way):
    home, _ = place
    theirs, ours = (HERE, other) if way == "to" else (other, HERE)
    inv = python(theirs, home, PARTIAL)
    assert python(ours, home, WORK, "off") == "1"
    plane = Dispatch(str(home / "dispatch.sqlite"))
    try:
        assert SyncQueue("gpu", dispatch=plane).result(inv, timeout=60) == 32
    finally:
        plane.close()
