"""The order of cells that have run more than once."""

import ast

import pytest

from lakeshore.cell_jobs.reuse.history.order import notebook_above
from lakeshore.cell_jobs.reuse.history.records import Executed, Execution


def notebook_of(cells, saved=""):
    """Return the ids of the cells above the last one, and the guesses. A cell is written as "id:code"."""
    executions = []
    for count, cell in enumerate(cells.split("|"), 1):
        id, code = cell.split(":")
        record = Executed(count, 1, code)
        for node in ast.walk(record.tree()):
            if isinstance(node, ast.Name):
                (record.reads if isinstance(node.ctx, ast.Load) else record.assigns).add(node.id)
        executions.append(Execution(count, id, code, [record]))
    notebook = notebook_above(executions[-1], executions[:-1], (), list(saved))
    return "".join(executions[each.count - 1].id for each in notebook.statements), notebook.guesses


CASES = {
    "an early cell runs again": ("a:k = 1|b:m = k|c:k = 2|d:p = m|b:m = k|z:p", "abcd", [(5, 3)]),
    "a second Run All": ("a:k = 1|b:m = k|c:k = 2|a:k = 1|b:m = k|c:k = 2|z:m", "abc", [(5, 6)]),
    "an inserted cell": ("a:k = 1|b:m = k|c:p = m|x:k = 2|b:m = k|z:p", "axbc", [(4, 5)]),
    "an inserted definition": ("a:m = 1|x:k = 2|a:m = k|z:m", "xa", []),
    "a cell deletes the result": ("a:k = 1|b:m = p = k|c:del p, k|a:k = 1|b:m = p = k|z:m", "abc", []),
    "the order has no effect": ("a:k = 1|b:m = k|x:k = 2|b:m = k|z:k", "axb", []),
}


@pytest.mark.parametrize("case", CASES)
def test_a_guess_that_may_affect_the_cell_is_named(case):
    cells, order, guesses = CASES[case]
    assert notebook_of(cells) == (order, guesses)


def test_only_the_place_of_an_unsaved_cell_is_guessed():
    cells = "a:k = 1|b:m = k|x:k = 2|b:m = k|z:m"
    assert notebook_of(cells, saved="abxz") == ("abx", [])
    assert notebook_of(cells, saved="abz") == ("axb", [(3, 4)])
