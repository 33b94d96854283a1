"""Digests are those of 49769ae, so the studies and schedules that it stored are recognized."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.usefixtures("home")

AS_RELEASED = """
import sys
sys.path.insert(0, {folder!r})
import lakeshore
assert lakeshore.__file__.startswith(sys.path.pop(0))
"""
HELPERS = """
import pathlib
SCALE = {"by": 2}

class Model:
    def __init__(self, weights):
        self.weights = weights

def scaled(x):
    return x * SCALE["by"] * int(pathlib.Path("factor.txt").read_text())
"""
VALUES = """
import collections, dataclasses, functools, os, threading
import numpy as np
import helpers

@dataclasses.dataclass
class Config:
    rate: float = 0.1

@dataclasses.dataclass(slots=True)
class Slim:
    id: int

def step(x, *, by=2):
    import json
    return [helpers.scaled(each) + by for each in json.loads(x)]

array = np.arange(12.0).reshape(3, 4)
shared = [1, "two", 3.0, None, b"5"]
values = {
    "plain": (shared, shared, {"a", "b", 3}, frozenset({(1, 2)}), collections.OrderedDict(a=1), "x" * 5000),
    "arrays": (array, array[1:], array.T, np.float32(2)),
    "objects": ([Config(), Slim(1), Slim(2)], helpers.Model(array), threading.local()),
    "functions": (functools.partial(step, by=3), lambda x: x + len(shared), helpers.scaled, helpers, os),
}
"""
STUDY = f"""{VALUES}
import joblib
import lakeshore.joblib
from lakeshore import SyncQueue

q = SyncQueue("q")
tasks = [joblib.delayed(len)(value) for name, value in values.items() if name != "objects"]
tasks += [joblib.delayed(step)("[1]"), joblib.delayed(repr)(Config())]
with q.worker(), joblib.parallel_config("lakeshore", queue=q, study="s"):
    print(">", joblib.Parallel()(tasks), q.count("succeeded"))
"""
SCHEDULE = f"""{VALUES}
from lakeshore import SyncQueue, thunk

q = SyncQueue("q")
# A schedule without an explicit name is replaced only by a call with the same digests.
q.schedule(thunk(step, [Config(), array, shared]), "@yearly")
print(">", [each.name for each in q.schedules()])
"""


@pytest.mark.variants("schedule")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "expected"),
    [
        (STUDY, "[6, 4, 5, [8], 'Config(rate=0.1)'] 5"),
        (SCHEDULE, "['step']"),
    ],
    ids=["study", "schedule"],
)
def test_work_of_the_release_is_recognized(program, expected, third_release, tmp_path):
    project = tmp_path / "project"
    project.mkdir()
    (project / "helpers.py").write_text(HELPERS)
    (project / "factor.txt").write_text("3")

    def printed(start):
        command = [sys.executable, "-c", start + program]
        done = subprocess.run(command, cwd=project, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.rpartition("> ")[2].strip()

    assert printed(AS_RELEASED.format(folder=str(third_release))) == expected
    assert printed("") == expected
