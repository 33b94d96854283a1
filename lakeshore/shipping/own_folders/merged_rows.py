"""Change a project's file together with the record of a job's rows in it, even if the job is killed.

The new record and a description of the change are written first. The size of the file then tells the next
holder of the area's lock whether the change was made. All functions require that lock.
"""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.shipping.own_folders.layout import Area, read_data, write_data

_PENDING: Final = "merging"


class _Change(NamedTuple):
    """The paths of a project's file and of a record, and the file's size before and after a change."""

    file: str
    record: str
    old_bytes: int
    new_bytes: int


def append(area: Area, file: Path, rows: bytes, *, record: Path, merged: bytes) -> None:
    """Append `rows`, which are the end of `merged`, to a file. Store `merged` in `record`."""
    size = _size(file)
    with (
        _recorded(area, _Change(str(file), str(record), size, size + len(rows)), merged),
        file.open("ab") as end,
    ):
        end.write(rows)


def replace(area: Area, file: Path, content: bytes, *, record: Path, merged: bytes) -> None:
    """Replace a file with `content`, which has fewer rows. Store `merged` in `record`."""
    file = file.resolve()
    draft = file.with_name(f".lakeshore-{record.name}")
    with _recorded(area, _Change(str(file), str(record), _size(file), len(content)), merged):
        try:
            draft.write_bytes(content)
            shutil.copymode(file, draft)
            draft.replace(file)
        finally:
            draft.unlink(missing_ok=True)


@contextlib.contextmanager
def _recorded(area: Area, change: _Change, merged: bytes) -> Iterator[None]:
    _next_record(change).write_bytes(merged)
    write_data(area.path / _PENDING, change._asdict())
    yield
    _next_record(change).replace(change.record)
    (area.path / _PENDING).unlink()


def recover(area: Area) -> None:
    """Complete or undo a change that a kill or a full disk has interrupted."""
    fields = read_data(area.path / _PENDING)
    if not fields:
        return
    change = _Change(**fields)
    size = _size(Path(change.file))
    with contextlib.suppress(FileNotFoundError):  # the record is already in place, or its job was deleted
        if change.old_bytes < size < change.new_bytes:
            _cut_partial_rows(change)
        elif size == change.new_bytes or change.old_bytes < change.new_bytes < size:
            _next_record(change).replace(change.record)
    (area.path / _PENDING).unlink()


def _cut_partial_rows(change: _Change) -> None:
    rows = _next_record(change).read_bytes()[change.old_bytes - change.new_bytes :]
    with Path(change.file).open("r+b") as file:
        file.seek(change.old_bytes)
        if rows.startswith(file.read()):  # otherwise another program has written the end
            file.truncate(change.old_bytes)


def _next_record(change: _Change) -> Path:
    return Path(f"{change.record}.next")


def _size(file: Path) -> int:
    return file.stat().st_size if file.exists() else 0
