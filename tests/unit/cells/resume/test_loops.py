"""A statement continues between any two of its items, and runs none of its parts twice."""

import copy
import random
import traceback
import weakref

import pytest
from support.flow_attempts import Attempt, define, fresh

from lakeshore.cells.resume.loops import base
from lakeshore.cells.resume.loops.applied import Applied
from lakeshore.cells.resume.obstacles import Obstacle

START = """
import collections, random
log = []
rng = random.Random(0)
rows = [[n] for n in range(4)]
def f(x):
    log.append(repr(x))
    return rng.randrange(100)
def numbers(n):
    for i in range(n):
        yield f(i)
def call(function): return function()
def pack(*args, **kwargs):
    for _ in range(2): f("pack")
    return args, kwargs
def collect(x):
    found = [f(x) for x in range(x)]
    return x, found, {rows: f(rows) for rows in "ab"}, len(rows)
"""
CELLS = [
    "r = [f(x) for x in numbers(5) if f(x) % 3]",
    "r = list({f(x) * 8 for x in range(12)})",
    "r = {f(x) % 3: f(x) for x in range(7)}",
    "r = [(a, b, f(c)) for a, *b in map(iter, ['ab', 'cde']) if f(a) for c in numbers(3) if f(c) % 4]",
    "r = {(a, b): f(c) for a in numbers(3) for b in numbers(2) if f(b) % 4 for c in numbers(2)}",
    "r = {f(a): [f(b) for b in range(a)] + [sum(numbers(2))] for a in range(4) if f(a)}",
    "t = 0\nr = {x: (t := t + f(x)) for x in range(5)}, t",
    "r = [g() for g in [(f(x), lambda: x)[1] for x in range(5)]]",
    "r = [call(lambda: f(x)) for x in range(5)]",
    "r = [(f(row), row)[1] for row in rows]\nrows[0].append(1)",
    "r = pack(f(0), *numbers(2), [f(x) for x in 'ab'], **{'a': f(1)}, b=list(map(f, 'abc')), c=f(2))",
    "r = []\nfor n in range(3):\n    r += [f(x) for x in range(n)]\n    r.append(pack([f(x) for x in 'ab']))",
    "r = [0]\nr.extend(f(x) for x in range(5))",
    "r = sum((f(x) / 7 for x in range(5)), f(9)), all(map(f, 'abc')), collections.Counter(map(f, 'abc'))",
    "r = max(([f(x)] for x in range(5)), key=lambda row: row[0]), sorted(numbers(4), key=f)",
    "r = dict(zip('abc', map(f, 'abc'))), [*filter(f, range(4))], '-'.join(str(f(x)) for x in 'abc')",
    "r = f'{f(0)!r:>4} {sum(numbers(4)):.1f}'",
    "r = [f(x) for x in 'abc'] if f(0) else None",
    "r = list({f(a + c) * 8 for a, *b in ['ab', 'cde', 'f'] if f(b) for c, _ in ['gh', 'ij']})",
    "r = collect(4)",
    "r = []\nfor n in (3, 9):\n    try: r = [f(1 / (x - n)) for x in range(5)]\n    except Exception: f(n)",
]


@pytest.fixture(autouse=True)
def _every_item(monkeypatch):
    monkeypatch.setattr(base, "LEAST_SECONDS", 0)
    monkeypatch.setattr(base.Pulse, "plan", lambda self, iterator, runs_once: None)


def outcome(names):
    return repr(names["r"]), names["log"], sorted(names)


def resumed(cell, steps):
    """Kill a cell after each `steps()` points. Return its outcome and the number of attempts."""
    attempt = Attempt(fresh(START), steps()).run(cell)
    n_attempts = 1
    while saved := attempt.saved:
        attempt = Attempt(fresh(), steps())
        attempt.restore(*saved)
        attempt.run(cell)
        n_attempts += 1
    return outcome(attempt.names), n_attempts


@pytest.mark.parametrize("cell", CELLS)
def test_a_statement_resumes_after_each_item(cell):
    found, n_attempts = resumed(cell, lambda: 2)
    assert found == outcome(fresh(START, cell))
    assert n_attempts > 3


@pytest.mark.parametrize("cell", CELLS)
def test_cheap_items_lose_their_save_points_at_any_place(cell, monkeypatch):
    monkeypatch.setattr(base, "_CHEAP_SECONDS", 1e9)
    for sample in range(1, 9):
        monkeypatch.setattr(base, "SAMPLE", sample)
        assert outcome(Attempt(fresh(START)).run(cell).names) == outcome(fresh(START, cell))


@pytest.mark.slow
def test_pandas_gets_the_finished_items_of_a_generator_again():
    pytest.importorskip("pandas")
    cell = "import pandas as pd\nr = pd.concat(pd.Series(f(x)) for x in 'abc'), pd.DataFrame(map(f, 'abc'))"
    found, n_attempts = resumed(cell, lambda: 2)
    assert found == outcome(fresh(START, cell))
    assert n_attempts > 6


def expression(choices, depth):
    """Return a random expression for a number."""
    if not depth:
        return choices.choice(["f(x)", "x", "len(log)", "call(lambda: f(x))"])
    a, b, c = (expression(choices, choices.randrange(depth)) for _ in range(3))
    clauses = f"for x in {choices.choice(['numbers(3)', f'[f(y) for y in ({c}, 1)]'])}"
    clauses += choices.choice(["", f" if {b} % 3", " if f(x) % 3 for y in numbers(x % 3)"])
    return choices.choice([
        f"f([{a} {clauses}])", f"f({{{a} {clauses}}})", f"f({{{a}: {b} {clauses}}})", f"sum({a} {clauses})",
        f"({a} - {b})", f"({a} if {b} % 2 else {c})", f"f(({a}, list(map(f, [{b} {clauses}]))))",
    ])  # fmt: skip


@pytest.mark.variants(first=10)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_a_generated_statement_resumes_anywhere(seed, monkeypatch):
    choices = random.Random(seed)
    monkeypatch.setattr(base, "_CHEAP_SECONDS", 1e9)
    monkeypatch.setattr(base, "SAMPLE", choices.choice([3, 5, 1000]))
    around = choices.choice(
        ["x = 1\nr = E", "r = 0\nfor x in (1, 2): r += E", "x = 1\ndef g(y): return E, y\nr = g(1)"]
    )
    cell = around.replace("E", expression(choices, 3))
    found, _ = resumed(cell, lambda: choices.randint(2, 9))
    assert found == outcome(fresh(START, cell)), cell


@pytest.mark.parametrize(
    "cell",
    ["r = [f(1 / x) for x in (1, 0)]", "r = {f(x) for x in numbers('a')}", "r = list(map(numbers, 1))",
     "r = sum(f(1 / x) for x in (1, 0))", "r = {row: f(0) for row in rows}", "r = [f(x) for x in 1]"],
)  # fmt: skip
def test_an_error_has_the_same_message_and_frames(cell):
    def shown(run):
        with pytest.raises((TypeError, ZeroDivisionError)) as raised:
            run(cell)
        frames = [(each.name, each.lineno) for each in traceback.extract_tb(raised.tb)]
        return str(raised.value), frames[frames.index(("<module>", 1)) :]

    assert shown(Attempt(fresh(START)).run) == shown(lambda cell: define(cell, fresh(START)))


@pytest.mark.parametrize("cell", ["[ask(x) for x, _ in enumerate(rows)]", "list(map(ask, rows))"])
def test_slow_items_are_saved_after_thousands_of_cheap_ones(cell, monkeypatch):
    monkeypatch.undo()
    start = "import time\nrows = range(3003)\ndef ask(x): return x < 3000 or time.sleep(0.02)"
    assert len(Attempt(fresh(start)).run(cell).lines) >= 3


def test_a_method_is_not_saved_if_its_function_can_reach_its_data():
    names = fresh("rows, others = [1], [2]\ndef drop(): rows.pop()\ndef f(x): drop()")
    assert copy.copy(Applied("sort", names["others"].sort, key=names["f"])).owner == [2]
    with pytest.raises(Obstacle, match="may change the data"):
        copy.copy(Applied("sort", names["rows"].sort, key=names["f"]))


def test_an_exception_frees_the_finished_items():
    names = fresh("class Item:\n    def __init__(self, x): alive.add(self); 1 / x")
    names["alive"] = weakref.WeakSet()
    cell = "try: [Item(x) for x in (1, 0)]\nexcept ZeroDivisionError: pass\nn = len(alive)"
    assert Attempt(names).run(cell).names["n"] == 0


def test_a_sum_is_not_saved_once_an_item_that_it_has_added_has_changed():
    cell = "r = sum((log.append(x) or log for x in range(4)), [])"
    with pytest.raises(AssertionError, match="an item has changed"):
        Attempt(fresh(START), 3).run(cell)
