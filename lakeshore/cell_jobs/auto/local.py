"""`%%lakeshore local`, which exempts a cell from `%lakeshore auto`."""

from __future__ import annotations

import re
from typing import Final

_HEADER: Final = re.compile(r"%%lakeshore\s+local\s*(#.*)?")


def is_exempt(cell: str) -> bool:
    """Return whether ``%%lakeshore local`` is among the cell magics with which a cell starts."""
    for line in cell.strip().splitlines():
        if _HEADER.fullmatch(line.strip()):
            return True
        if line.strip() and not line.lstrip().startswith(("%%", "#")):
            break
    return False


def without_header(lines: list[str]) -> list[str]:
    """Turn a ``%%lakeshore local`` cell into a plain one. This is an input transformer for IPython.

    A magic would have to run its body as a nested cell, which can neither await nor fill in the history.
    """
    if not lines or not _HEADER.fullmatch(lines[0].strip()):
        return lines
    body = "".join(lines[1:]).lstrip()
    if body.startswith("%%"):  # a cell magic must be on the first line
        return without_header(body.splitlines(keepends=True))
    return [f"# {lines[0]}", *lines[1:]]  # the other lines keep their numbers
