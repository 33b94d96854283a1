"""Copy a syntax tree, and nothing else."""

from __future__ import annotations

import ast
import copy
from typing import TypeVar

Node = TypeVar("Node", bound=ast.AST)
_SHARED = (ast.expr_context, ast.operator, ast.boolop, ast.unaryop, ast.cmpop)


def copy_of(tree: Node) -> Node:
    """Return a deep copy that keeps the nodes which the parser shares among all trees, such as ``Load``.

    IPython's tracebacks give each node a ``parent``. Through a shared node, `copy.deepcopy` alone would
    therefore copy the whole source file of the last traceback.
    """
    shared = {id(node): node for node in ast.walk(tree) if isinstance(node, _SHARED)}
    return copy.deepcopy(tree, shared)
