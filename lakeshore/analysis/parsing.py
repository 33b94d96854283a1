"""Parses and compiles source for analysis. Invalid text gives None, since running it reports the error."""

from __future__ import annotations
import __future__

import ast
import contextlib
import functools
import keyword
import re
import symtable
import warnings
from collections.abc import Iterator
from types import CodeType
from typing import Any, Final, TypeGuard

WORD: Final = re.compile(r"[^\W\d]\w*")
"""Matches what may be a name in a text that is not Python."""
_INVALID: Final = (SyntaxError, ValueError, RecursionError, MemoryError)
_MAGIC_LINE: Final = re.compile(r"^([ \t]*(?:[\w, ]+=[ \t]*)?)(?:%(?=[%\w])|!(?!=))(.*)$", re.MULTILINE)
_OTHER_LANGUAGE: Final = re.compile(r"\s*%%(?!time\b|capture\b|prun\b|lakeshore +run\b)")
_QUOTED: Final = re.compile(r"""["']([^"'\n]{1,200})["']""")


@contextlib.contextmanager
def without_warnings() -> Iterator[None]:
    """Ignore warnings in the block. `warnings.catch_warnings` would make all earlier ones appear again."""
    # With context-aware warnings, as in a free-threaded build, `catch_warnings` has a separate list.
    filters: Any = getattr(warnings, "_get_filters", lambda: warnings.filters)()
    ignore_all = ("ignore", None, Warning, None, 0)
    filters.insert(0, ignore_all)
    try:
        yield
    finally:
        with contextlib.suppress(ValueError):  # another thread has reset the filters
            filters.remove(ignore_all)


def parse_source(source: str | bytes) -> ast.Module | None:
    """Return the syntax tree of Python source, or None if it is invalid."""
    try:
        with without_warnings():  # they are shown when the code runs
            return ast.parse(source)
    except _INVALID:
        return None


@functools.lru_cache(maxsize=512)
def compile_source(source: str | bytes) -> CodeType | None:
    """Return the code of a module or a cell without magics, or None if it is invalid."""
    try:
        with without_warnings():
            return compile_tree(source, 0)
    except _INVALID:
        return None


def compile_tree(tree: ast.Module | str | bytes, flags: int, filename: str = "<source>") -> CodeType:
    """Compile a cell, which may await, with these `__future__` flags. This may raise `SyntaxError`."""
    code: CodeType = compile(
        tree, filename, "exec", flags | ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True
    )
    return code


def try_to_compile(tree: ast.Module, flags: int = 0) -> CodeType | None:
    """Return the result of `compile_tree` without showing its warnings, or None for a syntax error."""
    try:
        with without_warnings():
            return compile_tree(tree, flags)
    except SyntaxError:
        return None


def imported_names(source: str) -> list[str]:
    """Return the global names that the imports of a source bind. An invalid source has none."""
    try:
        with without_warnings():
            table = symtable.symtable(source, "<source>", "exec")
    except _INVALID:
        return []
    return [symbol.get_name() for symbol in table.get_symbols() if symbol.is_imported()]


def is_future_import(statement: ast.stmt) -> TypeGuard[ast.ImportFrom]:
    """Return whether a statement imports from `__future__`."""
    return isinstance(statement, ast.ImportFrom) and statement.module == "__future__"


def future_flags(tree: ast.Module) -> int:
    """Return the compiler flags of the `__future__` features that a module imports."""
    flags = 0
    for statement in filter(is_future_import, tree.body):
        for alias in statement.names:
            if alias.name in __future__.all_feature_names:  # the compiler reports any other name
                flags |= getattr(__future__, alias.name).compiler_flag
    return flags


def parse_cell(text: str) -> ast.Module | None:
    """Return the syntax tree of a saved cell without using IPython, or None if the cell is not Python.

    Each magic or shell command becomes a call that reads all its words.
    """
    if _OTHER_LANGUAGE.match(text):
        return None
    return parse_source(text) or parse_source(_without_magics(text))


def compile_cell(text: str) -> list[CodeType]:
    """Return the code of whatever is Python in a saved cell, including the statement of a line magic."""
    whole = compile_source(text)
    if whole is not None:
        return [whole]
    pieces = [_without_magics(text)]
    if compile_source(pieces[0]) is None:
        pieces = text.splitlines()
    pieces += [magic[2].partition(" ")[2] for magic in _MAGIC_LINE.finditer(text)]
    codes = (compile_source(piece.strip()) for piece in pieces)
    return [code for code in codes if code is not None]


def texts_outside_python(text: str) -> list[str]:
    """Return the commands and quoted strings in the parts of a saved cell that are not Python."""
    if compile_source(text) is not None:
        return []
    if _OTHER_LANGUAGE.match(text):  # such as %%bash, in which each line is a command
        return [*text.splitlines(), *_QUOTED.findall(text)]
    commands = [magic[2] for magic in _MAGIC_LINE.finditer(text)]
    is_python = compile_source(_without_magics(text)) is not None
    foreign = "\n".join(commands) if is_python else text
    return [*commands, *_QUOTED.findall(foreign)]


def _without_magics(text: str) -> str:
    return _MAGIC_LINE.sub(_as_call, text)


def _as_call(magic: re.Match[str]) -> str:
    """Return a magic's line as Python that reads every word of it, since any may be a variable."""
    before, command = magic.groups()
    words = WORD.findall(command)
    if command.startswith("run "):  # the script may use every variable
        words = ["globals"]
    names = [word for word in words if word.isidentifier() and not keyword.iskeyword(word)]
    return f"{before}__magic__({', '.join(names)})"
