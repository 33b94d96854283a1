"""Find where a shell command selects GPUs, as in ``CUDA_VISIBLE_DEVICES=0 python train.py``."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from lakeshore.base.gpus.assignment import VARIABLES

_TOKEN: Final = re.compile(
    r"""
    (?P<document><<[\s\S]*)  # a here-document is data, and its end is not looked for
    | (?P<comment>\#.*)
    | (?P<space>[ \t]+|\\\n)
    | (?P<separator>[;&|()\n])
    | (?P<word>(?:\\.|'[^']*'|"(?:\\[\s\S]|[^"\\])*"|[^\s;&|()<'"\\])+)
    """,
    re.VERBOSE,
)
_ASSIGNMENT: Final = re.compile(r"(\w+)=(.*)", re.DOTALL)
_LITERAL: Final = re.compile(r"""(['"]?)([\w,/ -]*)\1""")
_PREFIXES: Final = frozenset({"export", "env", "time", "nohup", "exec", "do", "then", "else", "{"})
"""The words after which an assignment can follow."""


def with_values(command: str, translate: Callable[[str, str | None], str | None]) -> str:
    """Return a command with other values for the `VARIABLES` that it assigns. Its arguments are unchanged.

    `translate` receives a variable and its value, which is None if the shell computes it. It returns the new
    value, or None to keep the old one.
    """
    may_assign = True

    def replace(token: re.Match[str]) -> str:
        nonlocal may_assign
        word = token[0]
        if token.lastgroup == "separator":
            may_assign = True
        if token.lastgroup != "word" or not may_assign:
            return word
        assignment = _ASSIGNMENT.fullmatch(word)
        if assignment is None:
            may_assign = word in _PREFIXES
            return word
        name, text = assignment.groups()
        if name not in VARIABLES:
            return word
        literal = _LITERAL.fullmatch(text)
        wanted = literal[2] if literal else None
        value = translate(name, wanted)
        return word if value in (None, wanted) else f"{name}={value}"

    return _TOKEN.sub(replace, command)
