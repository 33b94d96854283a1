"""Each product has a cap on its statements, so that growth is a decision.

Docstrings, comments, imports and the width of lines do not count. Raise a cap only by a number that was
agreed for the change, and lower it when code is removed.
"""

import ast
from collections import Counter
from fnmatch import fnmatch
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "lakeshore"
CAPS = {
    "kernel": 8_476,
    "integrations": 5_167,
    "queue": 44_266,
    "cells": 13_081,
    "hosts": 6_376,
    "state": 16_475,
}
PATTERNS = {  # the first match counts, and everything else is the queue with its front ends
    "kernel": "kernel/* shipping/kernel_* cli/kernel.py operations/kernel_help.py",
    "integrations": "integrations/*",
    "queue": "shipping/git_trees/*",
    "cells": "cell_jobs/* cells/resident/* shipping/own_folders/* "
    "cells/job.py cells/replay.py cells/parameters.py cells/frames.py",
    "hosts": "agent/* planes/ssh/* shipping/* planes/host_files.py",
    "state": "cells/* tracking/* analysis/*",
}


def product_of(name):
    for product, patterns in PATTERNS.items():
        if any(fnmatch(name, pattern) for pattern in patterns.split()):
            return product
    return "queue"


def is_counted(node):
    is_docstring = isinstance(node, ast.Expr) and isinstance(getattr(node.value, "value", None), str)
    return isinstance(node, ast.stmt) and not (is_docstring or isinstance(node, (ast.Import, ast.ImportFrom)))


def statements_in(source):
    return sum(map(is_counted, ast.walk(ast.parse(source))))


def test_prose_and_imports_are_not_counted():
    assert statements_in('import os\ndef f():\n    """Text."""\n    a = 1; return a  # why') == 3


@pytest.mark.slow
def test_no_product_exceeds_its_cap():
    sizes = Counter()
    for path in PACKAGE.rglob("*.py"):
        sizes[product_of(path.relative_to(PACKAGE).as_posix())] += statements_in(path.read_text("utf-8"))
    assert {product: size for product, size in sizes.items() if size > CAPS[product]} == {}
