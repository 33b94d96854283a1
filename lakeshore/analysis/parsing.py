"""Parses and compiles source for analysis. Invalid code is no error here, since running it reports that."""

from __future__ import annotations

import ast
import functools
import keyword
import re
import warnings
from types import CodeType
from typing import Final

WORD: Final = re.compile(r"[^\W\d]\w*")
"""Matches what may be a name in a text that is not Python."""
MAGIC: Final = "__magic__"
"""The function whose call stands for a magic or a shell command in the result of `parse_cell`."""
_INVALID: Final = (SyntaxError, ValueError, RecursionError, MemoryError)
_MAGIC_LINE: Final = re.compile(r"^([ \t]*(?:[\w, ]+=[ \t]*)?)(?:%(?=[%\w])|!(?!=))(.*)$", re.MULTILINE)
_OTHER_LANGUAGE: Final = re.compile(r"\s*%%(?!time\b|capture\b|prun\b|lakeshore +run\b)")


def parse_source(source: str | bytes) -> ast.Module | None:
    """Return the syntax tree of Python source, or None if it is invalid."""
    try:
        with warnings.catch_warnings(action="ignore"):  # they are shown when the code runs
            return ast.parse(source)
    except _INVALID:
        return None


@functools.lru_cache(maxsize=512)
def compile_source(source: str | bytes) -> CodeType | None:
    """Return the code of a module or a cell without magics, or None if it is invalid."""
    try:
        with warnings.catch_warnings(action="ignore"):
            code: CodeType = compile(
                source, "<source>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True
            )
    except _INVALID:
        return None
    return code


def parse_cell(text: str) -> ast.Module | None:
    """Return the syntax tree of a saved cell without using IPython, or None if the cell is not Python.

    Each magic or shell command becomes a call of `MAGIC` that reads all its words.
    """
    if _OTHER_LANGUAGE.match(text):
        return None
    return parse_source(text) or parse_source(_without_magics(text))


def compile_cell(text: str) -> list[CodeType]:
    """Return the code of a saved cell without its magics. If it is invalid, compile each line."""
    whole = compile_source(text) or compile_source(_without_magics(text))
    if whole is not None:
        return [whole]
    lines = (compile_source(line.strip()) for line in text.splitlines())
    return [code for code in lines if code is not None]


def _without_magics(text: str) -> str:
    return _MAGIC_LINE.sub(_as_call, text)


def _as_call(magic: re.Match[str]) -> str:
    """Return a magic's line as Python that reads every word of it, since any may be a variable."""
    before, command = magic.groups()
    words = WORD.findall(command)
    if command.startswith("run "):  # the script may use every variable
        words = ["globals"]
    names = [word for word in words if word.isidentifier() and not keyword.iskeyword(word)]
    return f"{before}{MAGIC}({', '.join(names)})"
