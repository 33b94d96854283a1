"""What cannot be shown to be unchanged in one of the user's modules reaches the job."""

import contextlib
import itertools
import os

import pytest
from support.kernel import Kernel
from support.long_form import LONG
from support.stored_texts import assert_not_stored
from support.submitting import Submitter

WORKERS = ["detached", *(["thread", "process"] if LONG else [])]
MODULE = """
import random, threading
import numpy as np
class Box:
    SHARED = np.zeros(200_000)
    def __init__(self, inner):
        self.inner = inner
TABLE = np.zeros(200_000)
_PRIVATE = np.zeros(200_000)
LIST = [0] * 300_000
DICT = dict.fromkeys(range(1000), len)
SET = {len, *range(1000)}
BYTES = bytearray(2_000_000)
DEEP = LEAF = [0]
for _ in range(60):
    DEEP = [DEEP]
del LEAF
BOX = Box({'rows': (np.zeros(200_000),)})
RNG = random.Random(1)
def leaf():
    value = DEEP
    while type(value[0]) is list:
        value = value[0]
    return value
def read():
    arrays = TABLE, _PRIVATE, Box.SHARED, BOX.inner['rows'][0]
    containers = sum(LIST), DICT[500](b'1'), sum(SET - {len}), sum(BYTES), leaf()[0]
    return [*(float(each.sum()) for each in arrays), *containers, RNG.getstate()[1][-1]]
"""
CHANGE = """
m.TABLE[100_001] = m._PRIVATE[100_001] = m.Box.SHARED[100_001] = m.BOX.inner['rows'][0][100_001] = 1
m.LIST[150_001] = m.BYTES[1_000_001] = m.leaf()[0] = 1
m.DICT[500] = sum
m.SET ^= {500, -1}
m.RNG.random()
"""
TABLE = "import numpy as np\nTABLE = np.zeros(200_000)\n"
numbers = itertools.count()


@pytest.fixture(scope="module", params=WORKERS)
def nb(request, tmp_path_factory):
    with contextlib.closing(Submitter(tmp_path_factory.mktemp("state"), request.param)) as submitter:
        yield submitter


def enter(nb, source, expression, *, package="lab."):
    """Start a project with one module. Return its import as `m`, which the function `read` repeats."""
    name = f"{package}tables{next(numbers)}"
    statement = f"import {name} as m"
    nb.enter(
        {f"{name.replace('.', '/')}.py": source}, f"def read():\n    {statement}\n    return {expression}"
    )
    return statement


def stored_bytes(home):
    return sum(file.stat().st_size for file in home.rglob("*") if file.is_file())


def test_a_change_to_a_large_array_of_a_module_reaches_the_job(nb):
    total = "def total():\n    import tables\n    return float(tables.TABLE.sum())"
    nb.enter({"tables.py": TABLE}, "import tables\ntables.TABLE += 1", total)
    assert nb.ok("%%lakeshore submit q -w -r out\ntotal()", "out") == nb.ok("total()") == "200000.0"


@pytest.mark.variants("detached-lab.", "detached-")
@pytest.mark.parametrize("package", ["lab.", ""])
def test_one_changed_item_in_any_kind_of_value_reaches_the_job(nb, package):
    nb.ok(enter(nb, MODULE, "m.read()", package=package))
    before = nb.call("read()")
    nb.ok(CHANGE)
    plain = nb.kernel.value("read()")
    assert all(old != new for old, new in zip(before, plain, strict=True))
    assert nb.call("read()") == plain
    plain = nb.kernel.value("read()")  # the submission has moved the generator on
    assert nb.kernel.literal("%%lakeshore run q\nseen = read()", "seen") == plain


def test_a_sweep_reads_and_stores_a_table_once(nb):
    source = "import numpy as np\nclass Table(np.ndarray):\n    pass\nTABLE = np.arange(2e6).view(Table)"
    count = """
from lakeshore.functions.project import fingerprints
def count_readings(frame, event, _):
    if event == 'call' and frame.f_code is fingerprints._read.__code__:
        readings.append(frame.f_locals['value'] is m.TABLE)
readings = []
def read_again(n): return read()
calls = [thunk(read_again, n) for n in range(3)]
sys.setprofile(count_readings); ids = q.submit_many(calls); sys.setprofile(None)
"""
    nb.ok(enter(nb, source, "float(m.TABLE[5])"))
    size_before = stored_bytes(nb.kernel.home)
    assert nb.kernel.literal(count, "sum(readings) <= 1, [q.result(id) for id in ids]") == (True, [5.0] * 3)
    assert stored_bytes(nb.kernel.home) - size_before < 24_000_000


@pytest.mark.parametrize("way", ["[q.submit(each) for each in calls()]", "q.submit_many(calls())"])
def test_a_change_between_two_submits_of_one_statement_is_sent(nb, way):
    calls = """
def calls():
    for n in (0, 1, 0):
        m.TABLE[100_001] = n
        yield thunk(lambda: read())
"""
    nb.ok(enter(nb, TABLE, "float(m.TABLE.sum())"), calls)
    with nb.busy():
        nb.ok(f"ids = {way}")
    assert nb.kernel.value("[q.result(id) for id in ids]") == [0, 1, 0]


@pytest.mark.variants("detached")
def test_a_jobs_change_to_a_large_table_does_not_reach_the_next(nb):
    nb.ok(enter(nb, TABLE, "float(m.np.add(m.TABLE, 1, out=m.TABLE)[5])", package=""))
    assert nb.call("[read(), read()]") == [1, 1]


def test_a_change_in_the_statement_that_imports_a_module_is_sent(nb):
    source = f"{TABLE}RATE = 2 * 3\nROWS = list(range(999))\ndef bump():\n    ROWS[500] = 0"
    statement = enter(nb, source, "float(m.TABLE.sum()), m.RATE, m.ROWS[500]")
    nb.ok(f"if True:\n    {statement}\n    m.TABLE[100_001] = m.RATE = 1\n    m.bump()")
    assert nb.call("read()") == (1, 1, 0)


def test_a_deleted_global_is_gone_in_the_job(nb):
    source = "GONE = KEPT = 1\nclass Box:\n    LOST = 1"
    nb.ok(enter(nb, source, "[hasattr(m, 'GONE'), hasattr(m, 'KEPT'), hasattr(m.Box, 'LOST')]"))
    nb.ok("del m.GONE, m.Box.LOST")
    assert nb.call("read()") == [False, True, False]


CONFIG = """
NAME = 'a-sent-' + 'name'
API_KEY, *_words = open('key').read().split()
DB = dict(host='lab', password=_words.pop())
class Mail:
    password = _words.pop()
SERVICE = dict(api_key=API_KEY, rate=0.1)
"""


def test_a_credential_of_a_module_is_stored_only_if_code_names_it(nb):
    secrets = [os.urandom(8).hex(), "swordfish", "tulipbulb"]
    nb.enter({"site_config.py": CONFIG, "key": " ".join(secrets)}, "import site_config as c")
    nb.ok("c.SERVICE['rate'] = 0.2", "def name(): return c.NAME, c.SERVICE['rate']")
    assert nb.call("name()") == ("a-sent-name", 0.2)
    assert_not_stored(nb.kernel.home, *secrets, control="a-sent-name")
    nb.ok("def words(): return c.DB['password'], c.Mail.password", "steps = [words]")
    nb.write({"key": "edited since then"})
    assert nb.call("steps[0]()") == ("tulipbulb", "swordfish")


def test_a_module_from_before_the_extension_gets_what_earlier_cells_have_used(tmp_path, home):
    (tmp_path / "tables.py").write_text(f"{TABLE}UNUSED = np.arange(2e6)\nRATE = 2 * 3")
    read = "def read():\n    import tables as m\n    return float(m.TABLE.sum() + m.UNUSED[5]), m.RATE"
    with contextlib.closing(Kernel(tmp_path, home)) as kernel:
        kernel.ok("import tables", "tables.TABLE[100_001] = tables.RATE = 1", "%load_ext lakeshore", read)
        kernel.ok("%lakeshore worker start q")
        assert kernel.literal("%%lakeshore submit q -w -r out\nread()", "out") == (6, 1)
