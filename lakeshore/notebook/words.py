"""Split the line of a magic into arguments like a shell, and expand ``{expr}`` and ``$name``."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Callable, Iterator
from typing import Any

from IPython.core.error import UsageError

_SOURCE_FLAGS = ("-a", "--arg", "--grid")
"""The flags whose value is Python source."""
_DOLLAR = re.compile(r"\$([^\W\d]\w*(?:\.[^\W\d]\w*)*)")
_OPEN, _CLOSE = "([{", ")]}"
_STRING = re.compile(r"""(['"])(?:\\.|(?!\1).)*(?P<closing>\1)?""", re.DOTALL)
"""A quoted text with backslash escapes. Without a closing quote, it extends to the end."""
_RAW_STRING = re.compile("'[^']*(?P<closing>')?")
"""A text in a shell's single quotes, which has no escapes."""
_STRING_OR_CHARACTER = re.compile(f"{_STRING.pattern}|.", re.DOTALL)


def split(line: str) -> list[str]:
    """Split a line into arguments as a shell does, but keep the text between brackets together.

    ``-a cfg={"lr": 0.1} 'two words'  # a comment`` gives ``-a``, ``cfg={"lr": 0.1}``, ``two words``.
    """
    try:
        return _split(line, brackets=True)
    except _Unclosed as bracket:
        try:
            return _split(line, brackets=False)
        except _Unclosed as quote:
            raise UsageError(f"{quote} is not closed: {line.strip()}") from bracket


class _Unclosed(Exception):
    pass


def _split(line: str, *, brackets: bool) -> list[str]:
    words: list[str] = []
    word: str | None = None
    depth, at = 0, 0
    while at < len(line):
        char = line[at]
        if char == "#" and word is None and not depth:
            break
        if char in "'\"":
            in_source = depth > 0 or _in_source(words, word)
            string = (_STRING if char == '"' or in_source else _RAW_STRING).match(line, at)
            if string is None or not string["closing"]:
                raise _Unclosed(f"the quote {char}")
            inner = string[0][1:-1]
            if in_source:
                inner = string[0]
            elif char == '"':
                inner = re.sub(r'\\(["\\])', r"\1", inner)
            word, at = (word or "") + inner, string.end()
            continue
        if char == "\\" and not depth and line[at + 1 : at + 2] in tuple(" '\"\\"):
            word, at = (word or "") + line[at + 1], at + 2
            continue
        if brackets and char in _OPEN:
            depth += 1
        elif brackets and char in _CLOSE:
            depth = max(0, depth - 1)
        if char.isspace() and not depth:
            if word is not None:
                words.append(word)
            word = None
        else:
            word = (word or "") + char
        at += 1
    if depth:
        raise _Unclosed("a bracket")
    return words if word is None else [*words, word]


def _in_source(words: list[str], word: str | None) -> bool:
    """Return whether a quote is part of Python source, as after the ``=`` in ``-a name='text'``."""
    if word is None or "=" not in word.removeprefix("--arg=").removeprefix("--grid="):
        return False
    return word.startswith(("--arg=", "--grid=")) or (bool(words) and words[-1] in _SOURCE_FLAGS)


def expand_all(words: list[str], evaluate: Callable[[str], Any]) -> list[str]:
    """Expand each argument. The values of `-a`, `--arg` and `--grid` are treated as Python source."""
    out: list[str] = []
    for word in words:
        code = word.startswith(("--arg=", "--grid=")) or (bool(out) and out[-1] in _SOURCE_FLAGS)
        out.append(expand(word, evaluate, code=code))
    return out


def expand(word: str, evaluate: Callable[[str], Any], *, code: bool = False) -> str:
    """Expand ``{expr}``, ``$name`` and ``$name.attr`` in one argument. ``{{`` and ``$$`` are escapes.

    Braces that contain a dict, a set or JSON are left unchanged. If `code` is true, the argument is Python
    source, so the expression itself is inserted instead of its value.
    """
    return "".join(_pieces(word, evaluate, code))


def _pieces(word: str, evaluate: Callable[[str], Any], code: bool) -> Iterator[str]:
    def value(text: str, spec: str = "") -> str:
        try:
            result = format(evaluate(text), spec) if spec else str(evaluate(text))
        except Exception as error:
            raise UsageError(
                f"cannot expand {text!r} in the argument {word} ({type(error).__name__}: {error})"
            ) from error
        return f"({text})" if code else result

    at = 0
    while at < len(word):
        if code and (string := _STRING.match(word, at)):  # an f-string has its own braces
            yield string[0]
            at = string.end()
        elif word.startswith("$$", at):
            yield "$"
            at += 2
        elif name := _DOLLAR.match(word, at):
            yield value(name[1])
            at = name.end()
        elif word[at] == "{":
            end = _closing(word, at)
            if end is None:
                raise UsageError(
                    f"{word}: the brace at character {at + 1} is not closed. Write {{{{ for a literal brace"
                )
            inner = word[at + 1 : end]
            if inner.startswith("{") and inner.endswith("}") and not code:
                yield inner
            elif (parts := _expression(inner, code)) is not None:
                yield value(*parts)
            elif _is_literal(word[at : end + 1]):
                yield word[at : end + 1]
            else:
                raise UsageError(
                    f"{word}: {{{inner}}} is not a valid expression. Write {{{{{inner}}}}} for literal braces"
                )
            at = end + 1
        else:
            yield word[at]
            at += 1


def _closing(text: str, start: int) -> int | None:
    depth = 0
    for token in _STRING_OR_CHARACTER.finditer(text, start):
        if token[0] in _OPEN:
            depth += 1
        elif token[0] in _CLOSE:
            depth -= 1
            if depth == 0:
                return token.start()
    return None


def _expression(inner: str, code: bool) -> tuple[str, str] | None:
    """Return the expression to expand and its format spec, or None for a dict, a set or JSON."""
    try:
        node = ast.parse(inner.strip(), mode="eval").body
    except SyntaxError:
        head, colon, spec = inner.rpartition(":")
        if colon and not code and re.fullmatch(r"[^\s\"'{}:]+", spec) and head.isidentifier():
            return head, spec
        return None
    return None if isinstance(node, (ast.Constant, ast.Tuple)) else (inner.strip(), "")


def _is_literal(text: str) -> bool:
    try:
        return isinstance(ast.parse(text, mode="eval").body, (ast.Dict, ast.Set, ast.DictComp, ast.SetComp))
    except SyntaxError:
        try:
            json.loads(text)
        except ValueError:
            return False
        return True
