"""Iterators and sets behave alike on every Python. With the fallbacks, they are right or named."""

import pytest
from support.cells import RUN
from support.resuming import ALWAYS, CRASH, RETRIED, forget_steps, same_as_plain, times_run

FALLBACKS = {"LAKESHORE_NO_INTERNALS": "1"}
ITERATORS = """
import collections, itertools as it, operator, types
ids = collections.defaultdict(it.count().__next__)
ids["first"]
behind, ahead = it.tee(range(300))
groups = it.groupby("aaaaaaaabbbbbbbbccd", str.upper)
_, group = next(groups)
colors = it.cycle("rgb")
style = types.SimpleNamespace(colors=colors)
others = [
    it.accumulate(range(1, 20), operator.mul),
    it.chain("ab", range(20)),
    it.combinations_with_replacement("abcd", 2),
    it.compress(range(40), it.cycle([1, 0])),
    it.count(0.5, 2),
    it.dropwhile(lambda n: n < 3, range(20)),
    it.islice(range(90), 2, 80, 3),
    it.pairwise(range(20)),
    it.product("abc", range(4)),
    it.starmap(pow, zip(range(20), it.repeat(2))),
    it.takewhile(bool, range(20, 0, -1)),
    it.zip_longest("a", range(20), fillvalue="-"),
    getattr(it, "batched", it.islice)(range(300), 20),
    map(str, filter(None, enumerate(range(20)))),
]
def take():
    ahead_items = list(it.islice(ahead, 40))
    shared = ids[len(ids)], next(behind), ahead_items[0], next(group), next(colors), next(style.colors)
    return *shared, *map(next, others)
seen = [take()]
"""
RESULT = "seen, take(), next(groups)[0], style.colors is colors"
LOOPS = """
import itertools as it, os, pathlib
for name in ("a/1.txt", "a/2.txt", "a/b/3.txt", "c/4.txt", "c/5.txt", "c/d/6.txt"):
    pathlib.Path("data", name).parent.mkdir(parents=True, exist_ok=True)
    pathlib.Path("data", name).touch()
data = pathlib.Path("data")
def rows():
    for row in [(0, 1), (2, 3), (4, 5)]:
        yield from row
"""
LOOP = """
found = []
sources = data.glob("*/*.txt"), data.rglob("*.txt"), (data / "a").iterdir(), os.walk(data)
sources += (it.pairwise(rows()),)
for key, group in it.groupby(it.zip_longest(rows(), *sources), lambda row: row[0] // 3):
    for row in group:
        reached(row[0], 1, 4)
        found.append((key, row))
"""
SETS = """
import types
remaining = set(range(0, 800, 8))
remaining -= set(range(0, 760, 8))
state = types.SimpleNamespace(todo=set(range(0, 800, 8)))
state.todo -= set(range(0, 760, 8))
rows = [{"tags": {n, 8 * n, 64 * n}} for n in range(5000)]
small = {1, 2}
def orders():
    return list(remaining), list(state.todo), [list(row["tags"]) for row in rows]
before = orders()
"""
SUBMIT = """%%lakeshore submit
def later():
    return repr(take())
job = later()
"""


def test_iterators_reach_jobs_and_come_back(kernel):
    k = kernel(**ALWAYS)
    step = "seen.append(take())"
    expected = k.ok(ITERATORS, step, step, step, RESULT)
    assert k.ok(ITERATORS, RUN + step, step, RUN + step, RESULT) == expected

    k.ok(ITERATORS, SUBMIT, "from lakeshore import SyncQueue")
    assert k.ok("SyncQueue('default').result(job, timeout=60) == repr(take())") == "True"

    same_as_plain(k, ITERATORS, f"for n in range(4):\n    reached(n, 2)\n    {step}", RESULT)
    assert times_run(k, 0) == 1
    same_as_plain(k, LOOPS, LOOP, "found")
    assert (times_run(k, 0), times_run(k, 3)) == (1, 1)


@pytest.mark.long
def test_a_kernel_recovers_iterators_and_sets(notebook):
    nb = notebook()
    step = "seen.append(take())"
    expected = nb.ok(ITERATORS, step, step, RESULT)
    nb.ok(ITERATORS, SETS)
    for _ in range(2):
        nb.kill()
        assert "order" not in nb.run(step).text
    assert nb.ok(RESULT) == expected
    assert nb.ok("orders() == before") == "True"


def test_jobs_are_right_with_the_fallbacks(kernel):
    k = kernel(**ALWAYS, **FALLBACKS)
    k.ok("table = [[n] for n in range(5000)]\nrow = table[7]", "from lakeshore import SyncQueue")
    k.ok("%%lakeshore submit\ndef total():\n    return sum(n for n, in table)\njob = total()")
    assert k.ok("SyncQueue('default').result(job, timeout=60)") == "12497500"

    start = "table = [[n] for n in range(5000)]\nrow = table[7]"
    loop = "for n in range(4):\n    reached(n, 2)\n    table[7].append(n)\n"
    sets = "nested = [set(range(0, 800, 8))]\n"
    seen = same_as_plain(k, start, sets + loop, "row, sorted(nested[0])")
    assert times_run(k, 0) == 1
    assert "the sets in `nested` may have another order" in seen.text

    seen = same_as_plain(k, start, loop.replace("range(4)", "(n for n in range(4))"), "row")
    assert "LAKESHORE_NO_INTERNALS" in seen.text


@pytest.mark.long
def test_the_setting_of_a_kernel_reaches_its_running_worker(kernel):
    k = kernel(**ALWAYS)
    k.ok(CRASH, RUN + "started = True", "%env LAKESHORE_NO_INTERNALS=1")
    forget_steps(k)
    seen = k.run(RETRIED + "for n in (n for n in range(4)):\n    reached(n, 2)")
    assert seen.error is None
    assert "LAKESHORE_NO_INTERNALS" in seen.text


def test_a_kernel_names_what_the_fallbacks_lose(notebook, monkeypatch):
    monkeypatch.setenv("LAKESHORE_NO_INTERNALS", "1")
    nb = notebook()
    nb.ok(SETS, "import itertools\nnumbers = (n for n in range(3))\npairs = itertools.pairwise('abc')")
    nb.kill()
    text = nb.run("pass").text
    assert [name for name in ("remaining", "state", "rows", "numbers", "pairs") if name not in text] == [], (
        text
    )
    assert "small" not in text
    assert nb.ok("sorted(state.todo), len(rows)") == "([760, 768, 776, 784, 792], 5000)"
