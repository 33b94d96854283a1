"""A job has the notebook's changes to an editable package exactly once, however they were made."""

import contextlib
import itertools

import pytest
from support.submitting import Submitter

MODULE = """
import collections, io, math, queue
CFG = {'lr': 1, 'act': math.sin}
LAYERS = [1]
RECENT = collections.deque()
LONG = dict.fromkeys(range(1000), 0)
WEIGHTS = [1.0] * 50_000
ROWS = [{'id': n, 'tags': []} for n in range(1000)]
SPLITS = (list(range(1000)), [])
RATE = 1
_inbox = None
class Log:
    def __del__(self):
        self.file.close()
LOG = Log()
LOG.file = io.StringIO()
def add_layer(n):
    LAYERS.append(n)
def set_rate(rate):
    global RATE
    RATE = rate
def init():
    global _inbox
    _inbox = queue.Queue(CFG['lr'])
"""
CHANGES = {
    "an append": ("m.LAYERS.append(2)", "m.LAYERS", [1, 2]),
    "a function that appends": ("m.add_layer(2)", "m.LAYERS", [1, 2]),
    "a deque": ("m.RECENT.append(2)\nm.RECENT.append(2)", "list(m.RECENT)", [2, 2]),
    "an increment": ("m.CFG['lr'] = 2\nm.CFG['lr'] += 1", "m.CFG['lr']", 3),
    "a loop": ("m.CFG['lr'] = 2\nfor lr in (3, 4):\n    m.CFG['lr'] = lr", "m.CFG['lr']", 4),
    "a loop of calls": ("m.set_rate(2)\nfor lr in (3, 1):\n    m.set_rate(lr)", "m.RATE", 1),
    "a reload": ("m.CFG['lr'] = 2\nimportlib.reload(m)", "m.CFG['lr']", 1),
    "a function in a dict": ("m.CFG['act'] = abs", "m.CFG['act'](-1)", 1),
    "a function in a loop": ("for act in [abs]:\n    m.CFG['act'] = act", "m.CFG['act'](-1)", 1),
    "an item of a long dict": ("m.LONG[900] = 2", "m.LONG[900]", 2),
    "a long list in a loop": ("for n in [900, 900]:\n    m.WEIGHTS[n] *= 2", "m.WEIGHTS[900]", 4.0),
    "a row of a long list": ("row = m.ROWS[900]\nrow['tags'].append(1)", "m.ROWS[900]['tags']", [1]),
    "a long list in a tuple": ("train, _ = m.SPLITS\ntrain[900] = 0", "m.SPLITS[0][900]", 0),
    "a call beside a finalizer": ("m.set_rate(2)", "m.LOG.file.closed", False),
    "what cannot be sent": ("m.CFG['lr'] = 5\nm.init()", "m._inbox.maxsize", 5),
}
FORGET_OTHER_CASES = """
from lakeshore.cells.set_up.record import current
current.calls.clear()
current.omissions.clear()
"""
numbers = itertools.count()


@pytest.fixture(scope="module")
def nb(tmp_path_factory):
    with contextlib.closing(Submitter(tmp_path_factory.mktemp("state"), "detached")) as submitter:
        yield submitter


@pytest.mark.parametrize("change", CHANGES)
def test_two_jobs_have_the_state_of_the_notebook(nb, change):
    cell, expression, expected = CHANGES[change]
    name = f"state{next(numbers)}"
    read = f"def read():\n    return {expression}"
    nb.enter({f"lab/{name}.py": MODULE}, FORGET_OTHER_CASES, f"from lab import {name} as m", cell, read)
    assert nb.kernel.value("read()") == expected
    assert [nb.call("read()"), nb.call("read()")] == [expected, expected]
    nb.ok("%%lakeshore run q\nseen = read()")
    assert nb.kernel.value("[seen, read()]") == [expected, expected]


def test_each_job_of_a_series_has_its_own_version_of_a_long_list(nb):
    read = "def read():\n    return m.WEIGHTS[900]"
    spoil = "def spoil():\n    m.WEIGHTS[900] = 0.0"
    source = {"lab/series.py": "WEIGHTS = [1.0] * 1000"}
    nb.enter(source, FORGET_OTHER_CASES, "from lab import series as m", read, spoil)
    nb.call("spoil()")
    assert nb.call("read()") == 1.0
    for expected in (4.0, 16.0):
        nb.ok("for _ in range(2):\n    m.WEIGHTS[900] *= 2")
        assert nb.call("read()") == expected


def test_a_package_that_is_imported_again_gets_its_set_up_again(tmp_path):
    # A change among so many objects is not noticed, so only the repeated statement can carry it.
    source = "LONG = {" + ", ".join(f"{n}: len" for n in range(1000)) + "}\nSEEN = []"
    spoil = "def spoil():\n    m.SEEN.append(1)\n    return m.LONG[900], len(m.SEEN), os.getpid()"
    with contextlib.closing(Submitter(tmp_path, "detached")) as nb:
        nb.enter({"lab/again.py": source}, "from lab import again as m", "m.LONG[900] = 2", spoil)
        first, second = nb.call("spoil()"), nb.call("spoil()")
    assert first[:2] == (2, 1)
    assert second == first
