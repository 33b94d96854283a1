"""A job has the notebook's changes to an editable package exactly once, however they were made."""

import contextlib
import itertools
import os

import pytest
from support.editable import Editable
from support.stored_texts import assert_not_stored
from support.submitting import Submitter

MODULE = """
import collections, io, math
CFG = {'lr': 1, 'act': math.sin}
LAYERS = [1]
RECENT = collections.deque()
LONG = dict.fromkeys(range(1000), 0)
WEIGHTS = [1.0] * 50_000
ROWS = [{'id': n, 'tags': []} for n in range(1000)]
SPLITS = (list(range(1000)), [])
RATE = 1
_inbox = None
class Inbox:
    def __init__(self, maxsize):
        self.maxsize = maxsize
    def __reduce__(self):
        raise TypeError('it cannot be sent')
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
    _inbox = Inbox(CFG['lr'])
def init_rate():
    global _inbox
    _inbox = Inbox(RATE)
def init_if_missing():
    if _inbox is None:
        init_rate()
_is_ready = False
def init_once():
    global _is_ready
    if not _is_ready:
        init_rate()
    _is_ready = True
_SEEN = set()
_BOXES = {}
def register(name):
    if name not in _SEEN:
        _BOXES[name] = Inbox(LAYERS[0])
    _SEEN.add(name)
class Device:
    is_ready = False
    @classmethod
    def init(cls):
        if not cls.is_ready:
            init_rate()
        cls.is_ready = True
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
    "a constant before a call": ("m.RATE = 5\nm.init_rate()", "m._inbox.maxsize", 5),
    "a constant after a call": ("m.init_rate()\nm.RATE = 5", "[m._inbox.maxsize, m.RATE]", [1, 5]),
    "a new dict before a call": ("m.CFG = {'lr': 5}\nm.init()", "m._inbox.maxsize", 5),
    "a flag": ("m.set_rate(5)\nm.init_once()\nm.RATE = 6\nm.init_once()", "m._inbox.maxsize", 5),
    "a set of flags": (
        "m.register('a')\nm.LAYERS[0] = 5\nm.register('b')\nm.LAYERS[0] = 6",
        "[box.maxsize for box in m._BOXES.values()]",
        [1, 5],
    ),
    "a flag of a class": ("m.Device.init()\nm.Device.init()", "m._inbox.maxsize", 1),
    "a call after a reload": (
        "m.RATE = 5\nm.init_if_missing()\nimportlib.reload(m)\nm.init_if_missing()",
        "m._inbox.maxsize",
        1,
    ),
}
FORGET_OTHER_CASES = """
from lakeshore.cells.set_up.record import current
current.calls.clear()
current.omissions.clear()
for name in [name for name in sys.modules if name.startswith("lab.state")]:  # each job would get them all
    os.remove(sys.modules.pop(name).__file__)
    delattr(sys.modules["lab"], name.removeprefix("lab."))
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


def test_a_process_repeats_a_call_once_its_constants_have_changed(nb):
    read = "def read():\n    return m._inbox.maxsize"
    nb.enter({"lab/sizes.py": MODULE}, FORGET_OTHER_CASES, "from lab import sizes as m", read)
    for size in (5, 7, 5):
        nb.ok(f"m.RATE = {size}\nm.init_rate()")
        nb.ok("%%lakeshore run q\nseen = read()")
        assert [nb.call("read()"), nb.kernel.value("seen")] == [size, size]


def test_running_a_set_up_cell_again_does_not_change_what_jobs_get(nb):
    cell = "m.set_rate(5)\nm.init_once()\nm.Device.init()\nm.init_if_missing()"
    nb.enter({"lab/twice.py": MODULE}, FORGET_OTHER_CASES, "from lab import twice as m", cell)
    first = nb.kernel.value("list(map(repr, current.calls))")
    nb.ok(cell)
    assert len(first) == 4
    assert nb.kernel.value("list(map(repr, current.calls))") == first


def test_a_credential_that_a_call_has_read_is_not_stored_with_it(nb):
    source = "TOKEN = USER = None\ndef init():\n    return bool(TOKEN and USER)"
    token, user = os.urandom(12).hex(), "a-user-of-the-lab"
    cell = f"m.TOKEN, m.USER = {token!r}, {user!r}\nm.init()\nm.TOKEN = m.USER = None"
    read = "def read():\n    return m.USER"
    nb.enter({"lab/account.py": source}, FORGET_OTHER_CASES, "from lab import account as m", cell, read)
    assert nb.call("read()") is None
    assert_not_stored(nb.kernel.home, token, control=user)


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
    source = "import socket\nLONG = {0: socket.socket(), 900: len}\nSEEN = []"
    spoil = "def spoil():\n    m.SEEN.append(1)\n    return m.LONG[900], len(m.SEEN), os.getpid()"
    with contextlib.closing(Submitter(tmp_path, "detached")) as nb:
        nb.worker = "api"  # whose calls share a process
        nb.enter({"lab/again.py": source}, "from lab import again as m", "m.LONG[900] = 2", spoil)
        first, second = nb.call("spoil()"), nb.call("spoil()")
    assert first[:2] == (2, 1)
    assert second == first


def test_a_job_below_set_up_calls_is_reused_after_a_restart(tmp_path, home):
    lab = Editable(tmp_path / "editable")
    lab.write("__init__.py", MODULE)
    set_up = "import lab, os\n" + "\n".join(f"lab.register({name!r})" for name in "abcdef")
    cells = set_up, "%%lakeshore run\nseen = os.urandom(8).hex(), len(lab._BOXES)", "seen"
    (tmp_path / "project").mkdir()
    with lab.kernel(tmp_path / "project", home) as kernel:
        first = kernel.literal(*cells)
        kernel.restart()
        kernel.reuses = True
        assert kernel.literal("%load_ext lakeshore", *cells) == first
    assert first[1] == 6
