"""Keep the excerpts that a job has stored from replacing the notebook's own text of those cells."""

from __future__ import annotations

import linecache
from collections.abc import Mapping
from itertools import zip_longest

from lakeshore.cells.request import CellSource


def with_known_lines(sources: Mapping[str, CellSource]) -> dict[str, CellSource]:
    """Return a job's sources with the lines that this process has. A cell's file name identifies its text."""
    completed = {}
    for file, source in sources.items():
        known = [line.removesuffix("\n") for line in linecache.getlines(file)]
        pairs = zip_longest(known, source.text.split("\n"), fillvalue="")
        completed[file] = source._replace(text="\n".join(own or stored for own, stored in pairs))
    return completed
