"""Read from the code what it uses a file for.

A job reads and replaces a checkpoint just as it does a list of results, but only the list is meant for all
jobs. Whatever is not recognized here stays the job's own, which loses nothing.
"""

from __future__ import annotations

import ast
import functools
import linecache
import re
import sys
import traceback
from collections.abc import Iterable, Iterator
from types import CodeType, FunctionType
from typing import Any, Final, Literal, NamedTuple

from lakeshore.analysis.modules import is_users_module
from lakeshore.analysis.parsing import parse_source
from lakeshore.analysis.scopes import FUNCTIONS, names_in
from lakeshore.analysis.syntax import called_name

_APPENDING: Final = ("a", "a+", "ab", "at")
_REMOVING: Final = ("remove", "unlink", "rmtree")
_PRINTING: Final = ("print", "display")
_JOINING: Final = ("concat", "concatenate", "vstack", "append", "extend")
_LOADING: Final = re.compile(r"load|read|^get_|^open$")
_PARSING: Final = re.compile(r"load|read_(?!text|bytes)|^get_")
_SAVING: Final = re.compile(r"dump|save|write|^to_(csv|json|pickle|parquet|feather|excel)")
_INSERT: Final = re.compile(r"(?:(?:insert|replace|ignore)\s+into|to_sql\((?:name=)?)\W*(\w*)", re.IGNORECASE)
_REWRITE: Final = re.compile(
    r"""
    drop\s+table | create\s+table\s+(?!\s|if\s) | (delete\s+from | update\s+\S+\s+set) (?!.*\bwhere\b)
    | to_sql\( (?!.*'append') | create_study\( (?!.*load_if_exists) .*study_name='
    """,
    re.IGNORECASE | re.VERBOSE,
)
_PROBE: Final = re.compile(
    r"""
    ^while \s (?!not\s) .* (exists|is_?dir|is_?file)\( .* (\n .* =\s .*)+ $
    | if\s not\s .* (exists|is_?dir|is_?file)\( .* (\n .* (makedirs|mkdir) .*)? \n\s* (break|return)
    | next\( .* if\s not\s .* (exists|is_?dir|is_?file)\(
    | (makedirs|mkdir)\( .* \n\s* (break|return) .* \n\s* except\s FileExistsError
    """,
    re.VERBOSE,
)
"""The loops that search for a free name, as `ast.unparse` writes them."""
_FILE: Final = re.compile(r"'(?![^']*te?mp)[\w./-]+\.\w+'")
_COUNT: Final = re.compile(r"\blen\(|\bsum\(\(1 |\+ 1\b|\b1 \+")
_NAME: Final = re.compile(r"""['"][\w/.=-]*(\{|%\d*[ds])|\bstr\(""")


@functools.lru_cache(maxsize=256)
def if_found(site: Site) -> Literal["append", "remove", "look"]:
    """Return what the code would have done with a file that it has not found."""
    for node in nodes_in(site.statements):
        if not isinstance(node, ast.IfExp) and not (isinstance(node, ast.If) and node in site.statements):
            continue
        if node.orelse and any(map(_appends, ast.walk(node))):
            return "append"
        if any(isinstance(each, ast.Attribute) and each.attr in _REMOVING for each in ast.walk(node)):
            return "remove"
    return "look"


def _appends(node: ast.AST) -> bool:
    match node:
        case ast.IfExp(body=one, orelse=other):
            modes = [one, other]
        case ast.keyword(arg="mode", value=mode) | ast.Assign(value=mode):
            modes = [mode]
        case ast.Call(func=ast.Name(id="open") | ast.Attribute(attr="open"), args=arguments):
            modes = arguments
        case _:
            modes = []
    return any(isinstance(mode, ast.Constant) and mode.value in _APPENDING for mode in modes)


@functools.lru_cache(maxsize=256)
def collects(site: Site) -> bool:
    """Return whether the code loads a value, adds entries to it before any other use, and saves it."""
    steps = _steps(site.scope)
    running = set(nodes_in(site.statements))
    load = None
    loaded: set[str] = set()
    for step in steps:  # from the file to its text, and from there to the value
        is_next = (step in running and not loaded) or loaded & names_in([step], ast.Load)
        if is_next and _calls(step, _LOADING) and (load is None or not _calls(load, _PARSING)):
            load = step
            loaded = names_in([step], ast.Store)
    if load is None:
        return False
    later = steps[steps.index(load) + 1 :]
    uses = [each for each in later if loaded & _inputs(each)]
    uses = [each for each in uses if not _is_instead(each, load, site) and not _only_checks(each, site)]
    additions = [each for each in (load, *uses[:1]) if any(_adds(node, loaded) for node in ast.walk(each))]
    saved = loaded | names_in(additions, ast.Store)
    savers = [
        each for each in (load, *later) if _calls(each, _SAVING) and (each is load or saved & _inputs(each))
    ]
    if not additions or not savers:
        return False
    is_cache = _is_instead(savers[0], load, site)
    # What is saved under another name was only an input.
    named = set(_FILE.findall(ast.unparse(load)))
    return not is_cache and any(not named or named >= {*_FILE.findall(ast.unparse(each))} for each in savers)


def _inputs(step: ast.AST) -> set[str]:
    updated = names_in([step], ast.Store) if isinstance(step, ast.AugAssign) else set()
    return names_in([step], ast.Load) | updated


def _is_instead(step: ast.AST, load: ast.AST, site: Site) -> bool:
    """Return whether a step only runs if the file is missing, as one that fills a cache does."""
    branches = (
        each
        for each in ast.walk(site.scope)
        if isinstance(each, (ast.If, ast.Try)) and load in nodes_in(each.body)
    )
    return any(step in nodes_in(getattr(each, "handlers", each.orelse)) for each in branches)


def _only_checks(step: ast.AST, site: Site) -> bool:
    """Return whether a step only numbers the new entry, or skips a run that the file has already."""
    if isinstance(step, ast.Assign):
        is_number = isinstance(step.targets[0], ast.Name) and re.search(r"(= |: |\{)len\(", ast.unparse(step))
        return bool(is_number) and not _continues(site, names_in([step], ast.Store))
    # Within a loop, the same test skips a part of the work.
    loops = (each for each in ast.walk(site.scope) if isinstance(each, (ast.For, ast.While)))
    return isinstance(step, ast.Compare) and " in " in ast.unparse(step) and step not in nodes_in(loops)


def _steps(scope: ast.AST) -> list[ast.stmt | ast.expr]:
    """Return the simple statements and the heads of branches and loops in order, apart from printing."""
    steps: list[ast.stmt | ast.expr] = []
    for node in ast.walk(scope):
        match node:
            case (
                ast.If(test=head)
                | ast.While(test=head)
                | ast.For(iter=head)
                | ast.withitem(context_expr=head)
            ):
                steps.append(head)
            case ast.Expr() | ast.Assign() | ast.AnnAssign() | ast.AugAssign() | ast.Return():
                steps += [] if called_name(node.value) in _PRINTING else [node]
    return sorted(steps, key=lambda each: (each.lineno, each.col_offset))


def _calls(tree: ast.AST, pattern: re.Pattern[str]) -> bool:
    return any(pattern.search(called_name(node)) for node in ast.walk(tree))


def _adds(node: ast.AST, loaded: set[str]) -> bool:
    """Return whether a node adds entries to a loaded value."""
    old: ast.AST
    match node:
        case ast.Assign(targets=[ast.Subscript(value=old, slice=key)], value=new):
            if isinstance(key, (ast.Constant, ast.Slice)) or loaded & names_in([new], ast.Load):
                return False
        case (
            ast.BinOp(left=old, op=ast.Add() | ast.BitOr(), right=ast.List() | ast.Dict())
            | ast.AugAssign(target=old, op=ast.Add() | ast.BitOr(), value=ast.List() | ast.Dict())
            | ast.List(elts=[ast.Starred(value=old), _])
            | ast.Dict(keys=[None, ast.Name() | ast.Call() | ast.JoinedStr()], values=[old, _])
            | ast.Call(
                func=ast.Attribute(value=old, attr="update"),
                args=[ast.Dict(keys=[ast.Name() | ast.Call() | ast.JoinedStr()])],
            )
            | ast.Call(func=ast.Attribute(value=old, attr="append" | "extend"), args=[_])
        ):
            pass
        case ast.Call(args=[old, *_]) if called_name(node) in _JOINING:
            pass
        case _:
            return False
    return _calls(old, _LOADING) or any(getattr(each, "id", None) in loaded for each in ast.walk(old))


@functools.lru_cache(maxsize=256)
def only_inserts(scopes: tuple[ast.AST, ...], *, if_exists: bool) -> bool:
    """Return whether the code adds rows to a database, and neither replaces tables nor computes with them.

    With `if_exists`, an insertion within a branch does not count, since it may be building a cache.
    """
    branches = set(nodes_in(each for each in nodes_in(scopes) if isinstance(each, (ast.If, ast.Try))))
    steps = {each: ast.unparse(each).replace("\\n", " ") for scope in scopes for each in _steps(scope)}
    certain = "\n".join(text for each, text in steps.items() if each not in branches)
    code = certain if if_exists else "\n".join(steps.values())
    tables = set(_INSERT.findall(code))
    if _REWRITE.search(certain) or tables & set(re.findall(r"(?i)select\s.*?\sfrom\W+(\w+)", certain)):
        return False
    # A library that is given a URL writes the SQL itself.
    return bool(tables) or "sqlite:///" in code or (".add(" in code and ".commit(" in code)


@functools.lru_cache(maxsize=256)
def probes(site: Site) -> bool:
    """Return whether the code tries one name after another until it finds a free one."""
    running = set(nodes_in(site.statements))
    loops = (
        each
        for each in ast.walk(site.scope)
        if isinstance(each, (ast.For, ast.While, ast.Assign, ast.Return))
    )
    found = [each for each in loops if running & {*ast.walk(each)} and _PROBE.search(ast.unparse(each))]
    return bool(found) and not _continues(site, names_in(found[-1:], ast.Store))


@functools.lru_cache(maxsize=256)
def counts(site: Site) -> bool:
    """Return whether the code derives the next number from a listing, and makes a name of it."""
    running = set(nodes_in(site.statements))
    listed: set[str] = set()
    numbers: set[str] = set()
    has_name = False
    for step in _steps(site.scope):
        used = names_in([step], ast.Load)
        text = ast.unparse(step)
        if step in running or used & listed:
            listed |= names_in([step], ast.Store) | set(re.findall(r"^(\w+)\.append", text))
            if used & numbers or _COUNT.search(text):
                has_name |= bool(_NAME.search(text)) or (
                    isinstance(step, ast.Return) and "next" in getattr(site.scope, "name", "")
                )
                numbers |= set() if has_name else names_in(getattr(step, "targets", []), ast.Store)
    return has_name and not _continues(site, numbers)


def _continues(site: Site, numbers: set[str]) -> bool:
    """Return whether a number tells the code where to resume, as in ``range(n, 9)`` or ``n - 1``."""
    code = ast.unparse(site.scope)
    return any(
        re.search(rf"range\({name}\b|\b{name} (- 1\b|<|>)|[<>]=? {name}\b|\[{name}:", code)
        for name in numbers
    )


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
