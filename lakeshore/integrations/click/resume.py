"""Let snapshots enter a command, also within a group: https://click.palletsprojects.com/en/stable/api/."""

from __future__ import annotations

from lakeshore.cells.resume.entries.features import WRAPPERS, Wrappers

WRAPPERS.add("click", Wrappers(commands=["__call__", "main", "invoke"]))
