"""Reads the source of one of the user's modules: what identifies it, and what importing it may change."""

from __future__ import annotations

import ast
import builtins
import contextlib
import functools
import sys
from collections.abc import Collection, Iterator
from types import CodeType
from typing import Final, NamedTuple

from blake3 import blake3

from lakeshore.analysis.imports import likely_imports
from lakeshore.analysis.parsing import parse_source
from lakeshore.analysis.scopes import DEFINITIONS, name_of_alias

_MAIN_GUARD: Final = "__name__ == '__main__'"


class SourceDigests(NamedTuple):
    """Digests of a module's source, which ignore comments and layout.

    Attributes
    ----------
    set_up : bytes
        Covers only the statements by which its import may change other modules, and what those refer to.
    """

    whole: bytes
    set_up: bytes


@functools.lru_cache(maxsize=2048)
def digests_of(source: bytes) -> SourceDigests:
    """Return the digests of Python source, or of an extension module."""
    tree = parse_source(source)
    if tree is not None:
        with contextlib.suppress(RecursionError, ValueError):  # a very long expression or number
            return SourceDigests(_digest(tree.body), _digest(_set_up(tree)))
    digest = blake3(source).digest(16)
    return SourceDigests(digest, digest)


def _digest(statements: list[ast.stmt]) -> bytes:
    return blake3(ascii(list(map(ast.dump, statements))).encode()).digest(16)


def _set_up(tree: ast.Module) -> list[ast.stmt]:
    """Return the statements that have effects, with the definitions that they refer to at any depth."""
    standard = _standard_names(tree)
    chosen = {statement for statement in tree.body if has_effect(statement, standard)}
    new = chosen
    while new:
        read = {node.id for each in new for node in ast.walk(each) if isinstance(node, ast.Name)}
        new = {each for each in tree.body if each not in chosen and not read.isdisjoint(_defined_by(each))}
        chosen = chosen | new
    return [statement for statement in tree.body if statement in chosen]


def _standard_names(tree: ast.Module) -> set[str]:
    """Return the globals that come from the standard library, whose decorators register nothing."""
    names = {*vars(builtins), *sys.stdlib_module_names}
    for statement in tree.body:
        if isinstance(statement, ast.ImportFrom) and statement.module in sys.stdlib_module_names:
            names.update(alias.asname or alias.name for alias in statement.names)
    return names


def has_effect(node: ast.AST, standard: Collection[str]) -> bool:
    """Return whether a statement is a bare call, assigns to an object, or applies a library's decorator."""
    if isinstance(node, DEFINITIONS):
        roots = (ast.unparse(each).partition("(")[0].partition(".")[0] for each in node.decorator_list)
        return any(root not in standard for root in roots)
    if isinstance(node, ast.If) and ast.unparse(node.test) == _MAIN_GUARD:
        return False
    if isinstance(node, ast.Expr):
        return not isinstance(node.value, ast.Constant)
    if isinstance(node, (ast.Attribute, ast.Subscript)):
        return not isinstance(node.ctx, ast.Load)
    return any(has_effect(child, standard) for child in ast.iter_child_nodes(node))


def _defined_by(node: ast.AST) -> set[str]:
    if isinstance(node, DEFINITIONS):
        return {node.name}
    if isinstance(node, ast.alias):
        return {name_of_alias(node)}
    if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
        return {node.id}
    return set().union(*map(_defined_by, ast.iter_child_nodes(node)))


@functools.lru_cache(maxsize=256)
def plain_definitions(source: bytes) -> frozenset[str]:
    """Return the qualified names of the undecorated functions and classes that the source never rebinds."""
    tree = parse_source(source)
    if tree is None:
        return frozenset()
    rebound = set()
    for node in ast.walk(tree):
        match node:
            case ast.Name(id=name, ctx=ast.Store()) | ast.Attribute(attr=name, ctx=ast.Store()):
                rebound.add(name)
            case ast.alias():
                rebound |= _defined_by(node)
    if "*" in rebound:
        return frozenset()
    return frozenset(_plain_definitions(tree.body, "", rebound))


def _plain_definitions(body: list[ast.stmt], prefix: str, rebound: set[str]) -> Iterator[str]:
    last = {node.name: node for node in body if isinstance(node, DEFINITIONS)}
    for name, node in last.items():
        decorators = set(map(ast.unparse, node.decorator_list))
        if name not in rebound and decorators <= {"staticmethod", "classmethod"}:
            yield prefix + name
        # A metaclass may wrap the methods of its classes.
        if isinstance(node, ast.ClassDef) and not node.decorator_list and not node.keywords:
            yield from _plain_definitions(node.body, f"{prefix}{name}.", rebound)


@functools.lru_cache(maxsize=2048)
def modules_imported(code: CodeType, package: str = "") -> tuple[str, ...]:
    """Return the full names of everything that code, or a function in it, may import as a module."""
    names = []
    for each in likely_imports(code):
        with contextlib.suppress(ImportError):  # a relative import outside a package
            name = each.absolute(package)
            names += [name, *(f"{name}.{member}" for member in each.members)]
    return tuple(names)
