"""Which calls of the Python API are plain, and what the jobs of a script draw."""

import ast
import dataclasses
import math
import pickle
import random
import subprocess
import sys

import numpy as np
import pytest

from lakeshore import thunk

ROWS = [1, 2]
ARRAY = np.zeros(4)


def calls():
    @dataclasses.dataclass
    class Point:
        x: int

    rng, half = random.Random(0), ARRAY[:2]
    return {
        "a reference": (thunk(math.sqrt, 4), False),
        "a closure": (thunk(lambda x: x + len(ROWS), 1), False),
        "an array": (thunk(lambda x: np.sum(x), ARRAY), False),
        "a class": (thunk(lambda point: point.x, Point(1)), False),
        "one list twice": (thunk(lambda a, b: a is b, ROWS, ROWS), False),
        "an unseeded generator": (thunk(lambda: random.random()), False),
        "a class beside a library": (thunk(lambda: np.sum(Point(1).x)), True),
        "an argument that is a global": (thunk(lambda rows: rows is ROWS, ROWS), True),
        "a view of a global": (thunk(lambda part: ARRAY.sum(), half), True),
        "two views": (thunk(lambda a, b: a, ARRAY, half), True),
        "a generator": (thunk(lambda: rng.random()), True),
        "a lookup by name": (thunk(lambda data: pickle.loads(data), b""), True),
    }


@pytest.mark.parametrize("name", list(calls()))
def test_only_a_call_that_needs_more_than_its_closure_is_a_parcel(name):
    call, is_parcel = calls()[name]
    assert ("parcel" in call.__envelope__(id="i").fn) == is_parcel


def test_a_seed_matters_only_to_a_call_that_may_draw():
    random.seed(0)
    assert "parcel" not in thunk(lambda: math.pi).__envelope__(id="i").fn
    assert "parcel" in thunk(lambda: random.random()).__envelope__(id="i").fn


SCRIPT = """
from random import random, seed
from lakeshore import Dispatch, Executor, SyncQueue, thunk
def draw(i):
    return random()
q = SyncQueue("q", dispatch=Dispatch(":memory:"))
with q.worker():
    found = [q.result(q.submit(thunk(draw, i))) for i in range(2)]
    for _ in range(2):
        seed(1)
        found += [q.result(job) for job in q.submit_many([thunk(draw, 0)] * 2)]
        found += Executor(q).map(draw, range(2))
print(found)
"""


@pytest.mark.slow
def test_the_jobs_of_a_script_draw_different_numbers(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    done = subprocess.run(
        [sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, check=True
    )
    found = ast.literal_eval(done.stdout)
    assert found[2] == random.Random(1).random()
    assert found[2:6] == found[6:]
    assert len(set(found)) == 6
