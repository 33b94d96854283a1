"""Find lakeshore's commands in a saved notebook, without parsing its outputs, which may be very large."""

from __future__ import annotations

import json
import re
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

UNKNOWN: Final = "?"
"""Stands for a command that only the running code chooses."""

_LARGEST_BYTES: Final = 256 * 1024**2
_STRING: Final = rb'"(?:[^"\\]++|\\.)*+"'
_FIELD: Final = re.compile(rb'"\w+"\s*:\s*(%s|\[(?:\s*%s\s*,?)*+\s*\])' % (_STRING, _STRING))
"""A key with a text as its value. Within a text, JSON escapes the quotes, so no text looks like a key."""
_END_BYTES: Final = 64
_MAGIC: Final = re.compile(
    r"^[ \t]*+(?:[\w, ]++=[ \t]*+(?=%))?(?P<signs>%{0,2})[ \t]*+lakeshore(?:[ \t]+(?P<word>\S+)|[ \t\r]*$)",
    re.MULTILINE,
)
_CALL: Final = re.compile(r"""run_(?:cell|line)_magic\(\s*["']lakeshore["']\s*,\s*(?:f?["'](\w+)[ "'])?""")


def commands_in(path: Path) -> set[str] | None:
    """Return the commands in a notebook's code cells, such as ``submit``, or None if it cannot be read."""
    try:
        status = path.stat()
        if not stat.S_ISREG(status.st_mode) or status.st_size > _LARGEST_BYTES:
            return None
        content = path.read_bytes()  # a memory map would crash the kernel if Jupyter saved the file meanwhile
        if not content[-_END_BYTES:].rstrip().endswith(b"}"):  # Jupyter is writing it
            return None
        return {command for source in _sources_in(content) for command in _commands_of(source)}
    except (OSError, ValueError):
        return None


def _sources_in(content: bytes) -> Iterator[str]:
    """Yield the source of each code cell that mentions lakeshore."""
    # Jupyter writes the type of a cell before its source. With another order, all cells count as code.
    has_types = 0 <= content.find(b'"cell_type"') < content.find(b'"source"')
    for field in _fields_in(content, b'"source"'):
        if b"lakeshore" in field[1] and not (has_types and _is_prose(content, field.start())):
            yield "".join(json.loads(field[1]))


def _fields_in(content: bytes, key: bytes) -> Iterator[re.Match[bytes]]:
    position = content.find(key)  # this is several times as fast as a pattern's search
    while position >= 0:
        if field := _FIELD.match(content, position):
            yield field
        position = content.find(key, position + len(key))


def _is_prose(content: bytes, source: int) -> bool:
    """Return whether the source at a position is that of a Markdown cell or a raw cell."""
    field = _FIELD.match(content, content.rfind(b'"cell_type"', 0, source))
    return field is not None and field[1] in (b'"markdown"', b'"raw"')


def _commands_of(source: str) -> Iterator[str]:
    for magic in _MAGIC.finditer(source):
        word = magic["word"] or ""
        if magic["signs"] == "%%" and word[:1] in ("", "-"):
            yield "run"
        elif word:
            yield UNKNOWN if "{" in word or "$" in word else word.strip("'\";")
    for call in _CALL.finditer(source):
        yield call[1] or UNKNOWN
