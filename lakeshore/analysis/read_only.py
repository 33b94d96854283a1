"""Recognizes statements that only read objects, and those that are written in order to change one."""

from __future__ import annotations

import ast
import re
from collections.abc import Container, Sequence
from typing import Final

from lakeshore.analysis.syntax import called_name, root_name
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import BASIC_CALLS
from lakeshore.base.integrations.registry import facts_of

_IN_PLACE: Final = ("inplace", "out", "copy", "overwrite_input", None)
"""The keywords with which a read-only function may change an argument. None stands for ``**options``."""
_CHANGING_METHOD: Final = re.compile(r"sort|reverse|shuffle|remove|discard|pop|clear|\w*update|\w+_")
_CHANGING: Final = (ast.AugAssign, ast.With, ast.AsyncWith, ast.Await, ast.ClassDef)


def may_be_read_only(name: str | None) -> bool:
    """Return whether any read-only function has this name. `reuse.callees` checks whose it is."""
    tables = (facts_of(package).read_only for package in registry.imported())
    return name in BASIC_CALLS or any(name in names for table in tables for names in table.values())


def only_reads(statements: Sequence[ast.stmt], defined: Container[str]) -> bool:
    """Return whether statements seem to change only iterators. `defined` names the user's functions."""
    for node in (node for statement in statements for node in ast.walk(statement)):
        if isinstance(node, _CHANGING):
            return False
        if isinstance(node, (ast.Attribute, ast.Subscript)) and not isinstance(node.ctx, ast.Load):
            return False
        if isinstance(node, ast.keyword) and node.arg in _IN_PLACE:
            return False
        if isinstance(node, ast.Call):
            name = called_name(node)
            if name in defined or not may_be_read_only(name):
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
    return set(map(root_name, targets)) - {""}
