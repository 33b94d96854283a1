"""Rewritten code behaves like the original, and continues from any of its save points."""

import linecache
import random
import re
import textwrap
import traceback
import weakref

import pytest
from support.flow_attempts import Attempt, define, fresh
from support.generated_loops import RESULT, START, generate, generate_script
from support.long_form import LONG

from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.functions.body import run_generator
from lakeshore.functions.yields import Yields


@pytest.fixture(autouse=True)
def _random_state():
    state = random.getstate()
    yield
    random.setstate(state)


def check(seed):
    definitions, cell = generate(seed)
    plain = fresh(START, definitions, cell)
    expected = eval(RESULT, plain)
    whole = Attempt(fresh(START, definitions)).run(cell)
    assert eval(RESULT, whole.names) == expected
    assert whole.names.keys() == plain.keys()

    choices = random.Random(seed)
    longest = len(whole.lines) // 3 + 1
    attempt = Attempt(fresh(START, definitions), choices.randint(1, longest)).run(cell)
    assert attempt.saved
    while attempt.saved:
        saved = attempt.saved
        attempt = Attempt(fresh(), choices.randint(1, longest))
        attempt.restore(*saved)
        attempt.run(cell)
    assert eval(RESULT, attempt.names) == expected, f"{definitions}\n{cell}"


@pytest.mark.parametrize("seed", range(200 if LONG else 4))
def test_a_generator_that_the_cell_calls_resumes_anywhere(seed):
    definitions, cell = generate(seed, effects=["'{name}', {value}  # yields"])
    cell = re.sub("('.*)  # yields", r"yield \1", cell)
    definitions += f"def main():\n    global total\n{textwrap.indent(cell, '    ')}\n    return 'done'\n"
    plain = fresh(START, definitions, "values = list(main())")
    expected = eval(RESULT, plain), plain["values"]

    def run(attempt):
        def consume(generator):
            return run_generator(generator, attempt.names["values"].append, Yields())

        attempt.flow.consume = consume
        return attempt.run("result = main()")

    choices = random.Random(seed)
    longest = len(run(Attempt(fresh(START, definitions, "values = []"))).lines) // 3 + 1
    attempt = run(Attempt(fresh(START, definitions, "values = []"), choices.randint(1, longest)))
    assert attempt.saved
    while attempt.saved:
        saved = attempt.saved
        attempt = Attempt(fresh(), choices.randint(1, longest))
        attempt.restore(*saved)
        run(attempt)
    assert (eval(RESULT, attempt.names), attempt.names["values"]) == expected, definitions
    assert attempt.names["result"] == "done"


@pytest.mark.variants(first=10)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(25))
def test_a_generated_cell_resumes_anywhere(seed):
    check(seed)


@pytest.mark.parametrize("seed", range(200 if LONG else 6))
def test_a_generated_script_resumes_anywhere(seed, tmp_path):
    file = tmp_path / "train.py"
    file.write_text(generate_script(seed))
    name = ["'__main__'", None, "'train'"][seed % 3]
    cell = f"import runpy\nresult = runpy.run_path({str(file)!r}, run_name={name})['result']"
    expected = fresh(cell)["result"]
    whole = Attempt(fresh()).run(cell)
    assert whole.names["result"] == expected

    choices = random.Random(seed)
    longest = len(whole.lines) // 3 + 1
    attempt = Attempt(fresh(), choices.randint(1, longest)).run(cell)
    assert attempt.saved
    file.write_text("result = 'edited'")
    while attempt.saved:
        saved = attempt.saved
        attempt = Attempt(fresh(), choices.randint(1, longest))
        attempt.restore(*saved)
        attempt.run(cell)
    assert attempt.names["result"] == expected


@pytest.mark.parametrize(
    "cell",
    [
        "vars(box).update(x=fit())",
        "box.__dict__.update(dict(x=fit()))",
        "rows[0]['x'] += fit()",
        "sys.path.insert(0, fit())",
    ],
)
def test_a_statement_is_not_saved_while_it_holds_a_part_of_another_object(cell):
    names = fresh(
        "import numpy, sys, types\nbox, rows = types.SimpleNamespace(), numpy.zeros(1, [('x', int)])\n"
        "def fit():\n    for i in range(3): abs(i)\n    return 1"
    )
    with pytest.raises(Obstacle, match="holds a part of another object"):
        Attempt(names, last=1).run(cell)


def test_a_traceback_has_the_same_frames_and_positions():
    names = fresh("def fit(n):\n    for i in range(n):\n        with open(i * 'x'): abs(i)")
    cell = "for n in [0, 1]:\n    x = fit(n)"

    def frames(run):
        with pytest.raises(FileNotFoundError) as raised:
            run()
        found = [each for each in traceback.extract_tb(raised.tb) if each.filename.startswith("<generated")]
        lines = [frame.f_lineno for frame, _ in traceback.walk_tb(raised.tb)]  # IPython may show these
        return [(each.name, each.lineno, each.colno, each.end_colno) for each in found], lines[-2:]

    assert frames(lambda: Attempt(names).run(cell)) == frames(lambda: define(cell, names))


def test_objects_are_freed_as_early_as_without_save_points():
    names = fresh(
        "class Items:\n    def __iter__(self): return self\n    def __next__(self): return 1\n"
        "    def fit(self):\n        for _ in range(2): abs([self for _ in 'a'] and 1)"
    )
    names["ref"] = weakref.ref
    cell = (
        "items = Items()\nalive = ref(items)\nitems.fit()\nfor _ in items: break\ndel items\nleft = alive()"
    )
    assert Attempt(names).run(cell).names["left"] is None


def test_a_function_whose_source_has_changed_runs_as_it_was_defined():
    names = fresh("def fit():\n    for i in range(3): abs(i)\n    return 1")
    lines = linecache.cache[names["fit"].__code__.co_filename][2]
    lines[-1] = "    return 2"
    assert Attempt(names).run("x = fit()").names["x"] == 1


@pytest.mark.parametrize("last", range(1, 7))
def test_a_snapshot_does_not_change_the_result_of_locals(last):
    names = fresh(
        "def fit(lr):\n    config = locals()\n    lr = 0\n    for i in range(4):\n"
        "        steps = [abs(lr) for lr in range(2)]\n    return config"
    )
    saved = Attempt(names, last).run("x = fit(0.1)").saved
    attempt = Attempt(fresh())
    attempt.restore(*saved)
    assert attempt.run("x = fit(0.1)").names["x"] == {"lr": 0.1}


def test_a_function_keeps_its_name_locals_and_recursion():
    names = fresh(
        "def walk(n, *rest, **more):\n    for i in range(n):\n        walk(n - 1)\n"
        "    return sorted(locals()), (lambda: 0).__qualname__"
    )
    attempt = Attempt(names).run("x = walk(3)")
    assert names["x"] == names["walk"](3)
    assert attempt.lines.count(3) == 3
    with pytest.raises(TypeError, match=r"^walk\(\) missing 1 required"):
        Attempt(names).run("walk()")


def test_a_cell_that_nests_as_deeply_as_python_allows_still_runs():
    cell = "".join(f"{' ' * depth}for _ in [1]:\n" for depth in range(19)) + " " * 19 + "x = abs(-1)"
    assert Attempt(fresh()).run(cell).names["x"] == 1


def test_a_short_inner_loop_loses_its_save_points_so_that_it_runs_at_full_speed():
    attempt = Attempt(fresh()).run("x = 0\nfor i in range(1500):\n    for j in [-1]:\n        x += abs(j)")
    assert attempt.names["x"] == attempt.lines.count(3) == 1500
    assert attempt.lines.count(4) == 1001
