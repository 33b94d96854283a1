"""A large container is read, sent and watched in one piece, and behaves like a small one."""

# ruff: noqa: E501 - the cases are cells as people write them

import pytest
from blake3 import blake3
from support.round_trips import Trip, same_as_plain

from lakeshore.cells.arrays import Anchors
from lakeshore.cells.bulks.columns import ids_of
from lakeshore.cells.parcel import Packer
from lakeshore.cells.pickling.picklers import Probe
from lakeshore.cells.pickling.table import Table

START = """
import collections, dataclasses, datetime, enum, math, typing, uuid
import numpy as np
@dataclasses.dataclass
class Row:
    id: int
    tags: list
class Pair(typing.NamedTuple):
    id: int
    tags: list
N = range(600)
SHARED = {}
"""
DICTS = "big = [{'id': i, 'tags': [i]} for i in N]\n"
ROWS = "big = [Row(i, [i]) for i in N]\n"
SLOTS = """
@dataclasses.dataclass(slots=True)
class Slim:
    id: int
    more: object
Color = enum.Enum("Color", "red blue")
big = [Slim(i, (Color.red, datetime.date.min, uuid.UUID(int=i), [i])) for i in range(1100)]
held_ = big[5]
"""
CASES = {
    "slots of each row": (SLOTS, "for row in big: row.id += 1", "held_, big[-1]"),
    "list within a slot": (SLOTS, "big[5].more[3].append(big[6]); big[6].more = Color.blue", "held_, held_.more[3][1] is big[6]"),
    "deleted slot": (SLOTS + "del big[6].id", "del big[5].id; big[6].id = None", "hasattr(held_, 'id'), big[6]"),
    "class of a row with slots": (SLOTS + "class New(Slim): __slots__ = ()", "big[5].__class__ = New", "held_"),
    "slots and attributes": (SLOTS + "class New(Slim): pass\nbig[3:6] = [New(1, 2) for _ in 'abc']", "big[5].other = 3", "vars(big[5])"),
    "slots without a dataclass": ("class A:\n    __slots__ = 'x'\n    def put(self, x): self.x = x; return self\nbig = [A().put(i) for i in N]", "big[5].put(0)", "big[5].x"),
    "replaced array in a slot": (SLOTS + "held_.more = (np.zeros(2),)", "big[5].more[0].resize(3, refcheck=False)", "held_"),
    "updates of several kinds": (DICTS + "held_ = big[:]", "for row in big: row['tags'].append(SHARED); row['next'] = big[0]['tags']", "held_, held_[9]['next'] is big[0]['tags'], big[9]['tags'][1] is SHARED"),
    "nested item": (DICTS + "held_ = big[7]['tags']", "big[7]['tags'].append(1)", "held_, big[7]['tags'] is held_"),
    "equal value of another type": (DICTS + "held_ = big[1]", "big[1]['id'] = True", "held_"),
    "renamed key": (DICTS + "held_ = big[1]", "big[1]['tag'] = big[1].pop('tags')", "held_"),
    "item moved to a neighbor": ("big = [[i, i] for i in N]; held_ = big[:3]", "big[2].insert(0, big[1].pop())", "held_"),
    "shuffled": (DICTS + "held_ = big[0]", "big.reverse()", "big[-1] is held_"),
    "new aliases": (DICTS, "first = big[0]; some = big[5:400]", "first is big[0], some[9] is big[14]"),
    "old aliases": (DICTS + "a = big[3]; b = big[:500]; z = big[4]", "a['id'] = b[4]['id'] = -1; same = z is big[4]", "big[:5], same"),
    "alias in the same value": (DICTS + "both = [big, big[2]['tags']]; del big", "both[1].append(5)", "both[0][2]"),
    "alias before it": (DICTS + "both = [big[2]['tags'], big]; del big", "both[0].append(5)", "both[1][2]"),
    "twice in one value": (DICTS + "both = [big, big]; del big", "same = both[0] is both[1]", "same"),
    "repeated item": ("big = [[0, 0]] * 600", "big[0][0] = 1", "big[-1]"),
    "shared by all rows": ("one = {'a': [1]}; big = [{'id': i, 'of': one, 'own': {}} for i in N]; held_ = big[3]['own']; del one", "big[0]['of']['a'].append(2); big[3]['own'][1] = 2", "big[-1], held_"),
    "cycle": (DICTS + "big[3]['all'] = big", "big[3]['all'][0]['id'] = 9", "big[0]"),
    "within tuples": ("big = {(i, 1): (i, [i]) for i in N}; held_ = big[5, 1][1]", "big[5, 1][1].clear()", "held_"),
    "instance": (ROWS + "held_ = big[5]", "big[5].id = -1; big[6].tags.append(0)", "held_, big[6], type(held_) is Row"),
    "class of an instance": (ROWS + "class New(Row): pass", "big[5].__class__ = New", "big[4:7]"),
    "class that has the container": (ROWS + "Row.all = big", "Row.all[1].id = 7", "big[1], Row.all is big"),
    "named tuple": ("big = [Pair(i, [i]) for i in N]", "big[5].tags.append(1); p = big[6]", "big[5], p.tags is big[6].tags"),
    "counter": ("big = held_ = collections.Counter(map(str, N))", "big.update('12')", "held_.most_common(2)"),
    "defaultdict": ("big = held_ = collections.defaultdict(lambda: [0], {i: [i] for i in N})", "big[-1].append(1); big[2].pop()", "held_[-1], held_[2], held_[-2]"),
    "default factory": ("big = [collections.defaultdict(int, a=i) for i in N]", "big[1].default_factory = list", "big[:3]"),
    "ordered": ("big = [collections.OrderedDict(a=i, b=i) for i in N]; held_ = big[1]", "big[1].move_to_end('a')", "held_"),
    "sets": ("big = {i: {i, (i, 'a')} for i in N}; held_ = big[3]", "big[3].remove(3)", "held_"),
    "frozen set": ("big = frozenset(range(2000)); both = [big, big]", "same = both[0] is both[1]; n = len(big)", "same, n"),
    "arrays": ("big = [{'x': np.zeros(2), 'y': i} for i in N]; held_ = big[2]['x']", "big[2]['x'] += 1", "held_"),
    "replaced array": (DICTS + "big[2]['x'] = np.zeros(2); held_ = big[2]", "big[2]['x'].resize(3, refcheck=False)", "held_"),
    "object that leads back": (DICTS + "import types; big[1]['up'] = types.SimpleNamespace(all=big)", "big[1]['up'].all[0]['id'] = 4", "big[0]"),
    "object that loads as a list": (DICTS + "class L:\n    def __reduce__(self): return list, ()\nbig[0]['a'] = L()", "big[5]['tags'].append(1)", "big[4:7]"),
    "scalars": ("big = [[np.float32(i), datetime.date.today()] for i in N]", "big[1][0] += 1; b = big[2][0]", "big[:3], b"),
    "NaN": ("big = [[i, np.nan, math.nan] for i in N]; one = np.nan", "same = big[1][1] is one is np.nan, big[1][2] is math.nan", "same"),
    "result": (ROWS, "new = [Row(i, [i]) for i in N]; a = new[3]; z = new[4].tags", "a is new[3], z is new[4].tags, type(a) is Row"),
}  # fmt: skip


@pytest.mark.parametrize("case", CASES)
def test_a_cell_has_the_effect_of_a_plain_one(case):
    setup, cell, check = CASES[case]
    same_as_plain(START + setup, cell, check)


@pytest.mark.parametrize("setup", [DICTS, ROWS])
def test_only_what_has_changed_returns(setup):
    trip = Trip(
        START + setup,
        "for row in big: pass\nnew = type(big[3]) is dict and big[3]['tags'] or big[3].tags\nnew.clear()",
    )
    assert len(trip.ending["changed"]) == 1
    assert trip.parcel.size < 500


def test_only_the_changed_rows_with_slots_return():
    assert len(Trip(START + SLOTS, "big[3].id = -1").ending["changed"]) == 1


def evaluated(expression):
    names = {"__name__": "__main__"}
    exec(START, names)
    return eval(expression, names), names


def digest(expression):
    value, names = evaluated(expression)
    probe = Probe(Table(names), Anchors(), hasher=blake3())
    probe.dump(value)
    return probe.digest


@pytest.mark.parametrize(
    "item", ["{'a': i, 'b': [i]}", "(i, str(i))", "Row(i, [])", "Pair(i, [])", "[i, SHARED]", "{i, 'a'}", "[datetime.date.today(), np.int64(i)]"]
)  # fmt: skip
def test_python_is_not_called_for_each_object(item, monkeypatch):
    value, names = evaluated(f"[{item} for i in range(5000)]")
    calls = []
    original = Probe.persistent_id
    monkeypatch.setattr(Probe, "persistent_id", lambda self, obj: calls.append(obj) or original(self, obj))
    packer = Packer(Table(names))
    packer.add("big", value)
    (record,) = packer.pack().records
    assert len(calls) < 2500
    assert len(record.slots) < 200


def test_different_containers_have_different_digests():
    items = [
        "[1, 2], [3]", "[1], [2, 3]", "[1, 2], (3,)", "(1, 2), [3]", "[True, 2], [3]", "[1.0, 2], [3]", "[1, 2, [3]]",
        "{1: 2}", "{2: 1}", "{1, 2}", "{1}, {2}", "{2}, {1}", "{'1', '2'}", "{b'1', b'2'}", "{(1, 2)}", "{(2, 1)}",
        "Row(1, [])", "Pair(1, [])", "(1, [])", "{'id': 1, 'tags': []}", "collections.Counter({1: 2})",
        "collections.defaultdict(int)", "collections.defaultdict(list)", "np.zeros(1)", "np.ones(1)", "0.0", "-0.0",
        "np.float32(0)", "np.float64(0)", "np.float64(1)", "datetime.date(2000, 1, 1)", "datetime.date(2000, 1, 2)",
        "datetime.datetime(2000, 1, 1)", "datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC)",
        "*[[]] * 2", "[], []", "1, []", "[], 1",
    ]  # fmt: skip
    sets = [f"{{*map(str, range(2000)), {item}}}" for item in ("'a'", "'b'", "b'a'", "'1'", "1")]
    assert len(set(map(digest, sets))) == len(sets)
    assert len({digest(f"[*range(2000), {item}]") for item in items}) == len(items)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("[['ab', 'ab'] for i in N]", "[['ab', ''.join('ab')] for i in N]"),
        ("[(1, 2)] * 600", "[tuple([1, 2]) for i in N]"),
        ("[datetime.date(2000, 1, 1)] * 2000", "[datetime.date(2000, 1, 1) for i in range(2000)]"),
        ("set(range(0, 2**40, 2**29))", "set(reversed(range(0, 2**40, 2**29)))"),
        ("set(map(str, range(3000)))", "set(map(str, reversed(range(3000))))"),
        ("[{0, 8} for i in N]", "[{8, 0} for i in N]"),
    ],
)
def test_equal_containers_have_equal_digests(one, other):
    assert digest(one) == digest(other)


@pytest.mark.parametrize("length", [0, 1, 1000])
def test_the_addresses_in_a_tuple_are_the_ids_of_its_items(length):
    objects = [[] if n % 2 else None for n in range(length)]
    assert ids_of(iter(objects)) == list(map(id, objects))
