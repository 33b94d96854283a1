"""Each change to a module's data is noticed, however large the data is, and merely using it is no change."""

import collections
import copy
import random
import sys
from types import ModuleType

import numpy as np
import pytest

from lakeshore.functions.project.fingerprints import fingerprint, remembering

CHANGES = {
    "a number": lambda row: row.update(weight=row["weight"] / 2),
    "the type of a number": lambda row: row.update(label=True),
    "the type of a container": lambda row: row.update(left=tuple(row["left"])),
    "a moved item": lambda row: row["right"].insert(0, row["left"].pop()),
    "a renamed key": lambda row: row.update(other=row.pop("right")),
    "an order": lambda row: row["left"].reverse(),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("kind", [dict, collections.OrderedDict])
def test_a_change_in_any_row_is_noticed(change, kind):
    chance = random.Random(change)
    rows = [kind(weight=chance.random(), label=1, left=["a", "b"], right=["c"]) for _ in range(2000)]
    module = ModuleType("tables")
    module.CFG = {"act": abs, "rows": rows}
    before = fingerprint(module.CFG)
    assert before.is_complete
    assert fingerprint(copy.deepcopy(module.CFG)) == before

    CHANGES[change](chance.choice(rows))

    assert fingerprint(module.CFG) != before


CLASSES = """
import array, collections, itertools, queue, random, sqlite3, threading, types
import numpy as np
class Box:
    def __init__(self, inner):
        self.inner = inner
class Slotted:
    __slots__ = ('inner',)
class Hostile(list):
    def __reduce__(self):
        raise SystemExit('a plain kernel would not call this')
    __iter__ = __getstate__ = __reduce__
class Tagged(np.ndarray):
    pass
def nested(wrap, depth):
    value = leaf
    for _ in range(depth):
        value = wrap(value)
    return value
def counter():
    seen = []
    return lambda: seen.append(1)
leaf = [0]
"""
VALUES = {  # the statement that makes `x`, a use of it, and a change
    "an array": ("x = np.zeros(200_000)", "x.sum()", "x[100_001] = 1"),
    "a strided array": ("x = np.zeros((500, 500))[::2, 1::2]", "x.sum()", "x[99, 99] = 1"),
    "a vast broadcast": ("x = np.broadcast_to(np.zeros(9), (10**11, 9))", "x[5]", "x.base[4] = 1"),
    "dates": ("x = np.zeros(999, 'M8[s]')", "x.max()", "x[500] += np.timedelta64(1, 's')"),
    "an array of objects": ("x = np.array(['a'] * 999, object)", "x[5]", "x[500] = 'b'"),
    "an array's attribute": ("x = np.zeros(9).view(Tagged)", "x.sum()", "x.unit = 'm'"),
    "a masked array": ("x = np.ma.zeros(999)", "x.sum()", "x[500] = np.ma.masked"),
    "a long list": ("x = [0] * 250_000", "sum(x)", "x[100_001] = 1"),
    "a long dict of functions": ("x = dict.fromkeys(range(999), len)", "x[5]", "x[500] = abs"),
    "a long set": ("x = {len, *range(999)}", "5 in x", "x.remove(500); x.add(-1)"),
    "long strings": ("x = [['x' * 50_000] * 401, 1]", "x[0]", "x[0][200] = 'x' * 49_999 + 'y'"),
    "a bytearray": ("x = bytearray(2_000_000)", "x.count(0)", "x[1_000_001] = 1"),
    "a typed array": ("x = array.array('d', range(999))", "sum(x)", "x[500] = 0"),
    "many objects": ("x = [[Box(0) for _ in range(80)] for _ in range(80)]", "x[5]", "x[79][40].inner = 1"),
    "nested lists": ("x = nested(lambda each: [each], 150)", "x[0]", "leaf[0] = 1"),
    "nested objects": ("x = nested(Box, 100)", "x.inner", "leaf[0] = 1"),
    "a cycle": ("x = [0]; x += [x] * 400", "x[5]", "x[0] = 1"),
    "a slot": ("x = Slotted(); x.inner = [0]", "x.inner", "x.inner[0] = 1"),
    "a class with its own pickle": ("x = Hostile([0] * 999)", "x[5]", "x[500] = 1"),
    "a closure": ("x = [counter()]", "x[0]", "x[0]()"),
    "a library's object": ("x = random.Random(1)", "x.getstate()", "x.random()"),
    "a counter": ("x = itertools.count()", "repr(x)", "next(x)"),
    "a generator": ("x = (n for n in range(9))", "repr(x)", "next(x)"),
    "a queue": ("x = queue.Queue()", "x.qsize()", "x.put(1)"),
    "beside a lock": ("x = Box([threading.Lock(), np.zeros(9)])", "x.inner", "x.inner[1][4] = 1"),
    "a database": (
        "x = sqlite3.connect(':memory:'); x.execute('create table t (n)')",
        "x.execute('select * from t')",
        "x.execute('insert into t values (1)')",
    ),
}


@pytest.fixture
def names(monkeypatch):
    """The globals of a module whose classes count as the user's."""
    module = ModuleType("__main__")
    exec(CLASSES, vars(module))
    monkeypatch.setitem(sys.modules, "__main__", module)
    yield vars(module)
    if type(vars(module).get("x")).__name__ == "Connection":
        module.x.close()


@pytest.mark.parametrize("case", VALUES)
def test_a_change_is_noticed_and_a_use_is_not(names, case):
    make, use, change = VALUES[case]
    exec(make, names)
    module = ModuleType("tables")
    module.X = names["x"]
    before = fingerprint(module.X)
    exec(use, names)
    assert before.is_complete
    assert fingerprint(module.X) == before

    exec(change, names)

    assert fingerprint(module.X) != before


@pytest.mark.parametrize("make", ["x = [__import__('zlib').compressobj()]", "x = nested(Box, 50_000)"])
def test_what_cannot_be_read_is_incomplete(names, make):
    exec(make, names)
    assert not fingerprint(names["x"]).is_complete


def test_a_mapped_file_is_read_only_if_its_changes_stay_in_memory(tmp_path):
    np.save(tmp_path / "table.npy", np.zeros(100_000))
    shared, private = (np.asarray(np.load(tmp_path / "table.npy", mmap_mode=mode)) for mode in "rc")
    before = fingerprint(shared), fingerprint(private)
    private[-1] = 1
    np.load(tmp_path / "table.npy", mmap_mode="r+")[0] = 2
    assert shared[0] == 2
    assert fingerprint(shared) == before[0]
    assert fingerprint(private) != before[1]


def test_a_value_is_read_once_while_it_is_remembered():
    table = np.zeros(9)
    with remembering({}):
        assert fingerprint(table) is fingerprint(table)
    assert fingerprint(table) is not fingerprint(table)
