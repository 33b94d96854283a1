"""Take the rows of a resumed job out of a project's file again. The caller holds the area's lock."""

from __future__ import annotations

import shutil
from collections import Counter
from pathlib import Path

from lakeshore.outputs import recorded_changes
from lakeshore.shipping.own_folders.layout import Area


def remove(area: Area, file: Path, rows: bytes, *, record: Path, merged: bytes) -> None:
    """Remove `rows` from a file, and store `merged` in `record`."""
    file = file.resolve()
    content = _without_rows(file.read_bytes(), rows)
    draft = file.with_name(f".lakeshore-{record.name}")
    with recorded_changes.replacing(area.path, file, len(content), record=record, merged=merged):
        try:
            draft.write_bytes(content)
            shutil.copymode(file, draft)
            draft.replace(file)
        finally:
            draft.unlink(missing_ok=True)


def _without_rows(content: bytes, rows: bytes) -> bytes:
    """Return a file's content without the last occurrence of each row."""
    before, found, after = content.rpartition(rows)
    if found and (before[-1:] in (b"", b"\n") or not rows.endswith(b"\n")):
        return before + after
    unwanted = Counter(rows.splitlines(keepends=True))
    kept = []
    for line in reversed(content.splitlines(keepends=True)):
        unwanted[line] -= 1
        if unwanted[line] < 0:
            kept.append(line)
    return b"".join(reversed(kept))
