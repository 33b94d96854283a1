"""`Mentions` finds the functions of libraries that a statement may call."""

import re

import pytest

from lakeshore.analysis.mentions import Mentions

DEFINITIONS = """
import functools, random as r
from random import random, shuffle
own = r.Random(0)
def late(n):
    import random as inner
    return n, inner.random()
class Dice:
    def __call__(self):
        return self.roll()
    def roll(self):
        return random()
    def sides(self):
        return 6
    @staticmethod
    def reset():
        r.seed(0)
dice = Dice()
bound = functools.partial(late, 1)
"""


def draws(statement):
    namespace = {"__name__": "__main__"}
    exec(DEFINITIONS, namespace)
    found = Mentions()
    found.add_statement(compile(f"{statement}\n", "<cell>", "single"), namespace)
    return any(re.match(r"random\.[a-z]", name) for name in found.names)


@pytest.mark.parametrize(
    "statement",
    ["r.seed(0)", "shuffle([])", "[random() for _ in 'ab']", "bound()", "print(dice())", "Dice.reset()"],
)
def test_a_use_is_found(statement):
    assert draws(statement)


@pytest.mark.parametrize(
    "statement", ["own.random()", "dice", "print(dice)", "dice.sides()", "Dice()", "def f(): random()"]
)
def test_other_code_has_none(statement):
    assert not draws(statement)
