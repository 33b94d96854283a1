"""A key that merely shares a cell with a definition is not stored with that definition's job."""

import pytest
from support.kernel import Kernel
from support.stored_texts import found_in

DEFINITIONS = '''import inspect, time
API_KEY = "{0}-top"  # {0}-comment
def double_it(x):
    for _ in range(2):
        time.sleep(0.05)
    return 2 * x  # {0}-needed
def unused():
    return "{0}-function"
if API_KEY:
    OTHER = """é
    {0}-block"""
    class Model:
        def size(self):
            return 1
A = "é{0}-line"; same = lambda x: x; other = lambda: "{0}-lambda"
negate = {{"key": f"{0}-dict{{A}}", "function": lambda x: -x}}["function"]
def make(n):
    key = "{0}-factory"
    def add(x):
        return x + n
    return add
add = make(1)
width = 2; B = "{0}-replay"; size = double_it(width)
def total(x):
    return double_it(same(x)) + negate(add(Model().size())) // x
'''
PLACES = ["needed", "top", "comment", "function", "block", "line", "lambda", "dict", "factory", "replay"]
CELLS = {
    "run": "%%lakeshore run\nfor n in (1, 2):\n    result = total(n)",
    "sweep": "%%lakeshore run --grid width=[1,2]\nwidth = 2\nresult = total(size * width)",
    "submit": "%%lakeshore submit --wait\nresult = total(2)",
    "lambda": "%%lakeshore submit --wait\nresult = same(total)",
    "whole": "%%lakeshore submit --cell --wait\nn = 2\nresult = total(n)",
    "magic": "%%lakeshore submit --cell --wait\n%time n = 2\nresult = total(n)",
}


@pytest.fixture(scope="module")
def kernel(tmp_path_factory):
    home = tmp_path_factory.mktemp("home")
    home.chmod(0o700)
    with Kernel(tmp_path_factory.mktemp("work"), home, env={"LAKESHORE_SNAPSHOT_EVERY": "0.01"}) as kernel:
        kernel.ok("%load_ext lakeshore")
        yield kernel


def stored(kernel, route):
    found = found_in(kernel.home, *(f"{route}-{place}" for place in PLACES))
    return [text.removeprefix(f"{route}-") for text in found]


@pytest.mark.parametrize("route", CELLS)
def test_an_unused_key_beside_a_definition_is_not_stored(kernel, route):
    kernel.ok(DEFINITIONS.format(route), CELLS[route])
    assert stored(kernel, route) == ["needed"]


def test_a_job_has_the_source_and_the_line_numbers_of_its_definitions(kernel):
    sources = "[inspect.getsourcelines(each) for each in (double_it, Model.size, add)]"
    expected = kernel.literal(DEFINITIONS.format("error"), sources)
    assert kernel.literal(f"%%lakeshore run\n{sources}") == expected
    failure = kernel.run("%%lakeshore run\ntotal(0)")
    assert failure.error == "ZeroDivisionError"
    assert "negate" in failure.text
    assert stored(kernel, "error") == ["needed"]
