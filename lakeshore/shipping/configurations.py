"""Find the strings that may be paths in a configuration file, a shell script or a list of files."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from lakeshore.base.file_names import is_usable_path

MOST_EXAMINED: Final = 100
"""More files than this, in a directory or named one by one, are taken for data, which is not examined."""
_MOST_BYTES: Final = 256 * 1024
_MOST_PATHS: Final = 5000
_CONFIGURATIONS: Final = (".json", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".gin", ".env", ".sh")
_VALUE: Final = re.compile(
    r"""
    (?: "(?P<double>[^"\n]++)" | '(?P<single>[^'\n]++)' | (?P<bare>[\w./~*+@-]++) )
    (?P<of_key> [ \t]*+[:=] )?
    """,
    re.VERBOSE,
)
_COMMENT: Final = re.compile(r"(?:^|\s)#.*")
_PATH: Final = re.compile(r"[\w./~*+@-]++")
_LIKE_PATH: Final = re.compile(r"\w/|/\w|\.[^\W\d]")


def is_configuration(name: str) -> bool:
    """Return whether a file's values may be paths even if they are single words."""
    return name.endswith(_CONFIGURATIONS)


def read_small(path: Path) -> str:
    """Return the content of a small text file, or an empty string for any other file."""
    try:
        return path.read_text("utf-8-sig") if path.stat().st_size <= _MOST_BYTES else ""
    except (OSError, UnicodeError):
        return ""


def values_in(text: str) -> set[str]:
    """Return the values in a configuration of any format."""
    values = set()
    for match in _VALUE.finditer(_COMMENT.sub("", text)):
        value = match["double"] or match["single"] or match["bare"]
        if not match["of_key"] and is_usable_path(value):
            values.add(value)
    return set(sorted(values)[:_MOST_PATHS])


def paths_among_words(text: str) -> set[str]:
    """Return the words of any text that have a slash or an extension."""
    return {word.rstrip(".") for word in _PATH.findall(text) if _LIKE_PATH.search(word)}
