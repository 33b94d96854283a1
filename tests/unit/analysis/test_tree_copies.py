"""A copy of a syntax tree is independent, and does not include the trees that its shared nodes lead to."""

import ast
import threading

from lakeshore.analysis.tree_copies import copy_of


def test_the_parent_of_a_shared_node_is_not_copied(monkeypatch):
    tree = ast.parse("total = -a + b < c or d")
    for node in ast.walk(tree):
        if not node._fields:  # a lock cannot be copied
            monkeypatch.setattr(node, "parent", threading.Lock(), raising=False)
    copied = copy_of(tree)
    copied.body[0].targets[0].id = "other"
    assert (ast.unparse(tree), ast.unparse(copied)) == ("total = -a + b < c or d", "other = -a + b < c or d")
