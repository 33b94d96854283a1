"""Find the code that is using a file, so that `intentions` can read it."""

from __future__ import annotations

import ast
import functools
import linecache
import sys
import traceback
from collections.abc import Iterable, Iterator
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from lakeshore.analysis.modules import is_users_module
from lakeshore.analysis.parsing import parse_source
from lakeshore.analysis.scopes import FUNCTIONS, names_in


class Site(NamedTuple):
    """A function or a cell, and its running statement with the branches that test that statement's result."""

    scope: ast.AST
    statements: tuple[ast.AST, ...]


class Caller(NamedTuple):
    """One frame of the stack."""

    code: CodeType
    line: int
    namespace: dict[str, Any]
    is_users: bool

    @property
    def site(self) -> Site:
        """Its place in the source."""
        return _site(self.code, self.code.co_filename, self.line)


def with_functions(scope: ast.AST, namespace: dict[str, Any]) -> tuple[ast.AST, ...]:
    """Return a scope together with the functions of the user's that it names."""
    values = map(namespace.get, names_in([scope], ast.Load))
    codes = (
        each.__code__ for each in values if type(each) is FunctionType and is_users_module(each.__module__)
    )
    return scope, *(_site(code, code.co_filename, code.co_firstlineno).scope for code in codes)


def callers() -> Iterator[Caller]:
    """Yield the frames outside lakeshore, IPython and the standard library, innermost first."""
    for frame, line in traceback.walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        package = module.partition(".")[0]
        if package == "IPython" and frame.f_code.co_name == "run_code":
            return
        if package not in ("lakeshore", "IPython") and package not in sys.stdlib_module_names:
            yield Caller(frame.f_code, line, frame.f_globals, is_users_module(module))


def nodes_in(trees: Iterable[ast.AST]) -> list[ast.AST]:
    """Return the statements and expressions in some trees."""
    return [node for tree in trees for node in ast.walk(tree) if isinstance(node, (ast.stmt, ast.expr))]


@functools.lru_cache(maxsize=256)
def _site(_code: CodeType, file: str, line: int) -> Site:
    """Return the site of a line. The code is part of the cache's key, since a module may be edited."""
    tree = parse_source("".join(linecache.getlines(file))) or ast.Module([], [])
    statements = (node for node in ast.walk(tree) if isinstance(node, ast.stmt))
    around = [node for node in statements if node.lineno <= line <= (node.end_lineno or 0)]
    scope = next((node for node in reversed(around) if isinstance(node, FUNCTIONS)), tree)
    flags = names_in((node for node in around[-1:] if isinstance(node, ast.Assign)), ast.Store)
    branches = (node for node in ast.walk(scope) if isinstance(node, (ast.If, ast.IfExp)))
    testing = (node for node in branches if flags & names_in([node.test], ast.Load))
    return Site(scope, (*around[-1:], *testing))
