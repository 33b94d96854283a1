"""`words_reached` finds the words of the code that a statement may run."""

import pytest

from lakeshore.analysis.mentions import words_reached

DEFINITIONS = """
import functools, random as r
from random import random, seed as restart
def late(n):
    import random as inner
    return n, inner.seed(n)
class Dice:
    def __call__(self):
        return self.roll()
    def roll(self):
        return restart(1)
class Coin:
    def sides(self):
        return 2
    @staticmethod
    def reset():
        r.seed(0)
def named():
    return script
script = "scripts/seed.py"
dice, coin = Dice(), Coin()
bound = functools.partial(late, 1)
steps = {"first": [late]}
"""


def has_seed(statement):
    namespace = {"__name__": "__main__"}
    exec(DEFINITIONS, namespace)
    return "seed" in words_reached(compile(statement, "<cell>", "exec"), (), namespace)


@pytest.mark.parametrize(
    "statement",
    [
        "restart(0)",
        "[late(1) for _ in 'ab']",
        "bound()",
        "dice()",
        "Coin.reset()",
        "coin.reset()",
        "named()",
        "steps['first'][0](1)",
    ],
)
def test_a_word_is_found(statement):
    assert has_seed(statement)


@pytest.mark.parametrize("statement", ["random()", "r.random()", "coin.sides()", "Coin()"])
def test_other_code_has_none(statement):
    assert not has_seed(statement)
