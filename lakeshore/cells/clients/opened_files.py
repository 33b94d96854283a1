"""Find the files that a call has open, which a worker on another machine needs like those that it names."""

from __future__ import annotations

import io
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from lakeshore.analysis.object_graph import reachable
from lakeshore.cells.clients.kinds import CLIENTS


def opened_files(values: Iterable[Any]) -> list[Path]:
    """Return the databases and the open files in some values, relative to the working directory."""
    names = set()
    for value in reachable(values):
        kind = CLIENTS.for_class(type(value))
        place = None if kind is None else kind.database(value)
        if place is not None:
            names.add(place.path)
        elif type(value) in (io.TextIOWrapper, io.BufferedReader, io.FileIO) and _is_open(value):
            names.add(value.name)
    drive = Path.cwd().drive  # Windows has no relative path to another one
    return [Path(os.path.relpath(name)) for name in sorted(names) if Path(name).drive in ("", drive)]


def _is_open(file: Any) -> bool:
    try:
        return not file.closed and isinstance(file.name, str)
    except (AttributeError, ValueError):  # it has no file on the disk, or is detached from its buffer
        return False
