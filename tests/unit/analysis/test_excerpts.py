"""An excerpt of a cell compiles to the same function, at the same place, without the literals around it."""

import pytest

from lakeshore.analysis.bytecode import nested_codes
from lakeshore.analysis.excerpts import excerpt


def needed_in(text):
    (code,) = (each for each in nested_codes(compile(text, "cell", "exec")) if "#needed" in each.co_consts)
    return code


@pytest.mark.parametrize(
    "text",
    [
        "a = 'secret'\n@cache\ndef f():\n    return '#needed'\n# secret",
        "import os; a = 'secret'  # secret\ndef f():\n    return os.getenv('#needed')",
        "a = '''é\nsecret\n'''; f = lambda: '#needed'; b = ('secret' # secret\n 'x')",
        "g, f = lambda: 'é secret', lambda: '#needed'  # secret",
        "try:\n    a = f'secret{b}'.strip()\nfinally:\n    async def f(): return '#needed'",
        "def make(a=b'secret'):\n    b = 'secret'\n    return lambda: (b, '#needed')",
        "a = 'secret'\n\f\nclass A:\n    def f(self):\n        return super().f(self.__b, '#needed')",
    ],
)
def test_only_the_definition_remains(text):
    code = needed_in(text)
    short = excerpt(text, frozenset([code]))
    assert "secret" not in short
    assert needed_in(short) == code
    assert list(needed_in(short).co_positions()) == list(code.co_positions())


def test_a_text_that_is_not_python_keeps_the_lines_of_the_function():
    function = "\ndef f():\n    return '#needed'"
    assert excerpt(f"!login secret{function}", frozenset([needed_in(function)])) == function
