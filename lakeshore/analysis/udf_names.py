"""Finds the udfs of a module in its source, so that a worker need not import the module to find out."""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterator
from pathlib import Path

from lakeshore.analysis.modules import find_source
from lakeshore.analysis.parsing import parse_source
from lakeshore.analysis.scopes import FUNCTIONS, own_nodes
from lakeshore.base.file_version import FileVersion


def udf_names(module: str) -> frozenset[str]:
    """Return the top-level names that a module binds to udfs, judging only by its syntax.

    These are decorated functions and names assigned from a call of the decorator. The file may use an alias,
    as in ``from lakeshore import udf as job`` or ``gpu = udf(queue="gpu")``.
    """
    file = find_source(module)
    if file is None:
        return frozenset()
    try:
        return _udf_names_in(file, FileVersion.of(Path(file).stat()))
    except (OSError, RecursionError):
        return frozenset()


@functools.lru_cache(maxsize=256)
def _udf_names_in(file: str, version: FileVersion) -> frozenset[str]:
    """`version` is part of the cache key, so that a modified file is read again."""
    content = Path(file).read_bytes()
    tree = parse_source(content) if b"lakeshore" in content else None
    if tree is None:
        return frozenset()
    decorators: set[str] = set()  # the expressions that may make a udf
    names: set[str] = set()
    for node in own_nodes(tree):
        if isinstance(node, (ast.Import, ast.ImportFrom)):
            decorators.update(_decorators_imported(node))
        elif isinstance(node, FUNCTIONS):
            if any(_mentions(each, decorators) for each in node.decorator_list):
                names.add(node.name)
            elif _mentions(node, decorators):
                decorators.add(node.name)
        elif (
            isinstance(node, (ast.Assign, ast.AnnAssign)) and node.value and _mentions(node.value, decorators)
        ):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            bound = {target.id for target in targets if isinstance(target, ast.Name)}
            names |= bound
            decorators |= bound
    return frozenset(names)


def _decorators_imported(node: ast.Import | ast.ImportFrom) -> Iterator[str]:
    if isinstance(node, ast.Import):
        for alias in node.names:
            if alias.name == "lakeshore":
                yield f"{alias.asname or alias.name}.udf"
    elif node.level == 0 and (node.module or "").partition(".")[0] == "lakeshore":
        for alias in node.names:
            if alias.name in ("udf", "*"):
                yield alias.asname or "udf"


def _mentions(tree: ast.AST, names: set[str]) -> bool:
    for node in ast.walk(tree):
        match node:
            case ast.Name(id=name) if name in names:
                return True
            case ast.Attribute(value=ast.Name(id=base), attr=attribute) if f"{base}.{attribute}" in names:
                return True
    return False
