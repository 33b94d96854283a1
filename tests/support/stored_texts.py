"""Search everything that lakeshore has written."""

from __future__ import annotations

import contextlib
from pathlib import Path


def found_in(home: Path, *texts: str) -> list[str]:
    """Return the texts that any file below a directory contains. Include one that must be there."""
    contents = []
    for file in filter(Path.is_file, home.rglob("*")):
        with contextlib.suppress(FileNotFoundError):  # a worker has just removed it
            contents.append(file.read_bytes())
    return [text for text in texts if any(text.encode() in content for content in contents)]
