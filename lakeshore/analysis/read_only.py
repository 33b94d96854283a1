"""Recognizes statements that only look at objects, and those that are written in order to change one."""

from __future__ import annotations

import ast
import re
from collections.abc import Container, Sequence
from typing import Final

from lakeshore.analysis.syntax import called_name

_LOOKS: Final = frozenset(
    """
    print pprint display repr str len type id float int bool round abs format isinstance range enumerate zip
    list tuple dict set sorted iter next min max sum any all Counter items keys values get join
    head tail sample describe info summary glimpse value_counts unique nunique n_unique count isna isnull
    notna null_count duplicated memory_usage mean median std var quantile corr bincount groupby group_by agg
    select filter sort_values sort_index nlargest to_string to_frame to_pandas astype
    size dim numel item tolist numpy cpu detach reshape squeeze permute parameters named_parameters
    plot hist bar barh box boxplot line scatter imshow matshow heatmap histplot countplot barplot lineplot
    scatterplot kdeplot pairplot figure subplot subplots title set_title xlabel ylabel legend axis show
    """.split()  # noqa: SIM905 - a list would take a line for each name
)
"""Functions and methods that leave their arguments as they are, in Python and in the libraries for data.

Elsewhere, a name may mean something else. `lakeshore.reuse.callees` checks whose function it is."""
_IN_PLACE: Final = ("inplace", "out", "copy", "overwrite_input", None)
"""The keywords with which they may not. None stands for ``**options``."""
_CHANGING_METHOD: Final = re.compile(r"sort|reverse|shuffle|remove|discard|pop|clear|\w*update|\w+_")
_CHANGING: Final = (ast.AugAssign, ast.With, ast.AsyncWith, ast.Await, ast.ClassDef)


def only_looks(statements: Sequence[ast.stmt], defined: Container[str]) -> bool:
    """Return whether statements seem to change only iterators. `defined` names the user's functions."""
    for node in (node for statement in statements for node in ast.walk(statement)):
        if isinstance(node, _CHANGING):
            return False
        if isinstance(node, (ast.Attribute, ast.Subscript)) and not isinstance(node.ctx, ast.Load):
            return False
        if isinstance(node, ast.keyword) and node.arg in _IN_PLACE:
            return False
        if isinstance(node, ast.Call) and (called_name(node) not in _LOOKS or called_name(node) in defined):
            return False
    return bool(statements)


def changed_by(statements: Sequence[ast.stmt]) -> set[str]:
    """Return the variables that statements change in place, even if that has no effect on some values."""
    targets: list[ast.expr] = []
    for node in (node for statement in statements for node in ast.walk(statement)):
        match node:
            case ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
                targets.append(node)
            case ast.keyword(arg="out"):
                targets.append(node.value)
            case ast.Call(func=ast.Attribute(attr=method)):
                if _CHANGING_METHOD.fullmatch(method) or any(each.arg == "inplace" for each in node.keywords):
                    targets.append(node.func)
    names = set()
    for target in targets:
        root = target
        while isinstance(root, (ast.Attribute, ast.Subscript)):
            root = root.value
        if isinstance(root, ast.Name):
            names.add(root.id)
    return names
