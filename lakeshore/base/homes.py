"""Keep the directories in LAKESHORE_HOME private, even if other users may enter LAKESHORE_HOME itself."""

from __future__ import annotations

import contextlib
from pathlib import Path

from lakeshore import settings


def private(name: str) -> Path:
    """Create a directory in LAKESHORE_HOME with mode 0700, or give it that mode, and return it."""
    folder = settings.home() / name
    with contextlib.suppress(OSError):  # the caller's own write reports the problem
        folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        folder.mkdir(mode=0o700, exist_ok=True)
        folder.chmod(0o700)
    return folder
