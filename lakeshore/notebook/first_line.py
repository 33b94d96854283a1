"""Input transformers for a cell whose ``%%lakeshore`` is not on the first line, where IPython expects it."""

from __future__ import annotations

import re
from typing import Any, Final

from IPython.core.error import UsageError

_HEADER: Final = re.compile(r"\s*%%\s*lakeshore(?:[ \t]|$)")
_AS_LINE_MAGIC: Final = re.compile(r"\s*get_ipython\(\)\.run_line_magic\('%lakeshore',")


def header_first(lines: list[str]) -> list[str]:
    """Move the magic above the comments that precede it. The code keeps its line numbers."""
    for index, line in enumerate(lines):
        if header := _HEADER.match(line):
            # Blank lines replace the comments, since another cell magic may follow.
            return [f"%%lakeshore {line[header.end() :]}", *["\n"] * index, *lines[index + 1 :]]
        if line.strip() and not line.lstrip().startswith("#"):
            break
    return lines


def refuse_late_header(lines: list[str]) -> list[str]:
    """Reject a transformed cell that has code above the magic, before any of that code runs."""
    if any(map(_AS_LINE_MAGIC.match, lines)):
        raise UsageError(
            "%%lakeshore must come first in its cell, and only comments may be above it. Move it to the top "
            "to include the code above it, or move that code to a separate cell. Nothing was run."
        )
    return lines


def add_transformers(shell: Any) -> None:
    """Add both transformers to a shell."""
    shell.input_transformers_cleanup.append(header_first)
    shell.input_transformers_post.append(refuse_late_header)


def remove_transformers(shell: Any) -> None:
    """Remove both transformers from a shell, if it has them."""
    for transformers in (shell.input_transformers_cleanup, shell.input_transformers_post):
        transformers[:] = [each for each in transformers if each not in (header_first, refuse_late_header)]
