"""The package has a cap on its statements, so that growth is a decision.

Docstrings, comments, imports and the width of lines do not count. Raise the cap only by a number that was
agreed for the change.
"""

import ast
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "lakeshore"
CAP = 98_200


def is_counted(node):
    is_docstring = isinstance(node, ast.Expr) and isinstance(getattr(node.value, "value", None), str)
    return isinstance(node, ast.stmt) and not (is_docstring or isinstance(node, (ast.Import, ast.ImportFrom)))


def statements_in(source):
    return sum(map(is_counted, ast.walk(ast.parse(source))))


def test_prose_and_imports_are_not_counted():
    assert statements_in('import os\ndef f():\n    """Text."""\n    a = 1; return a  # why') == 3


@pytest.mark.slow
def test_the_package_stays_below_its_cap():
    assert sum(statements_in(path.read_text("utf-8")) for path in PACKAGE.rglob("*.py")) <= CAP
