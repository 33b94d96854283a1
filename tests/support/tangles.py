"""Cells that build containers whose parts are shared at random, change them, and describe them."""

DEFINITIONS = """
import collections, dataclasses, datetime, random

@dataclasses.dataclass(eq=False)
class Row:
    x: object
    y: object

@dataclasses.dataclass(eq=False, slots=True)
class Slim:
    x: object
    y: object

Pair = collections.namedtuple("Pair", "x y")

def make(r, depth, pool=(), sharing=0):
    if pool and r.random() < sharing:
        return r.choice(pool)
    if depth == 0:
        return r.choice([1, True, 1.0, None, "a", b"a", r.randrange(999), datetime.date(2000, 1, 1)])
    x, y = (make(r, r.randrange(depth), pool, sharing) for _ in "xy")
    return r.choice([
        [x, y], [], (x, y), {"x": x, 2: y}, Row(x, y), Pair(x, y), {r.randrange(4)},
        collections.Counter("aab"), Slim(x, y),
        collections.OrderedDict(x=x, y=y), collections.defaultdict(list, x=x), collections.deque([x]),
    ])

def inside(obj):
    if isinstance(obj, Slim):
        return [obj.x, obj.y]
    if isinstance(obj, Row):
        obj = vars(obj)
    if isinstance(obj, dict):
        return [each for item in obj.items() for each in item]
    if isinstance(obj, set):
        return sorted(obj)
    return list(obj) if isinstance(obj, (list, tuple, collections.deque)) else None

def picture(value, found=None):
    found = {} if found is None else found
    if id(value) in found:
        return found[id(value)][0]
    if inside(value) is None:
        return repr(value)
    if not isinstance(value, tuple):
        found[id(value)] = len(found), value
    return type(value).__name__, [picture(each, found) for each in inside(value)]

def mutables(value):
    found = {}
    picture(value, found)
    return [obj for _, obj in found.values()][1:]

def change(seed, roots, times=6):
    r = random.Random(seed)
    pool = mutables(roots)
    for _ in range(times):
        obj = r.choice(pool)
        new = r.choice([make(r, 2), make(r, 0), r.choice(pool), [make(r, 2, pool, 0.05) for _ in range(8)]])
        if isinstance(obj, (Row, Slim)):
            obj.x = new
        elif r.random() < 0.2:
            obj.reverse() if hasattr(obj, "reverse") else obj.clear()
        elif isinstance(obj, dict):
            obj[r.choice("xz")] = new
        elif isinstance(obj, set):
            obj.add(r.randrange(8))
        else:
            obj.append(new)
"""


def notebook_for(seed, length):
    """Return a cell that defines `a`, `b` and `c`, and `held_` with some of their parts."""
    return f"""{DEFINITIONS}
r = random.Random({seed})
common = [make(r, 2) for _ in range(3)]
a = [make(r, 3, common, r.choice([0, 0.05])) for _ in range({length})]
pool = mutables([a])
b = {{i: make(r, 3, pool, sharing) for sharing in [r.choice([0, 0, 0.03])] for i in range({length})}}
c = r.choice([a[2:], [r.choice(pool)], [b, b], Row(a, r.choice(pool)), [r.choice(pool), a], []])
held_ = r.sample(mutables([a, b, c]), 10)
del r, common, pool
"""
