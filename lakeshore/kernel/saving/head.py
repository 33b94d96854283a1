"""The description of a save. The keeper reads it, so this module must be cheap to import."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import msgpack


class Save(NamedTuple):
    """The moment at which a kernel was saved.

    Attributes
    ----------
    cell : int
        The number of the last request that had started. Numbers increase, but have gaps.
    line : int or None
        The line of that cell which was running, or None if the cell had finished.
    missing : dict
        For each variable or other state that the save lacks, the reason.
    """

    cell: int
    line: int | None
    saved_at: float
    missing: dict[str, str]


def latest(folder: Path) -> Save | None:
    """Return the newest save in a directory, or None if it has none that can be read."""
    try:
        return Save(*msgpack.unpackb((folder / "head").read_bytes()))
    except (OSError, ValueError, TypeError):
        return None
