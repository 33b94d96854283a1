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


def test_a_package_that_is_imported_again_gets_its_set_up_again(tmp_path):
    source = "LONG = {" + ", ".join(f"{n}: 0" for n in range(1000)) + "}\nSEEN = []"
    spoil = "def spoil():\n    m.SEEN.append(1)\n    return m.LONG[900], len(m.SEEN), os.getpid()"
    with contextlib.closing(Submitter(tmp_path, "detached")) as nb:
        nb.enter({"lab/again.py": source}, "from lab import again as m", "m.LONG[900] = 2", spoil)
        first, second = nb.call("spoil()"), nb.call("spoil()")
    assert first[:2] == (2, 1)
    assert second == first
