"""Change a shared file together with the record of a job's rows in it, even if the job is killed.

The new record and a description of the change are written first. The size of the file then tells the next
holder of the lock whether the change was made. All functions require the lock of `folder`, which is the
directory that holds the description.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.base import posix

_PENDING: Final = "merging"
_PIECE_BYTES: Final = 1 << 20


class _Change(NamedTuple):
    """The paths of a shared file and of a record, and the file's size before and after a change.

    The appended rows are the end of `source`, or else the end of the new record.
    """

    file: str
    record: str
    old_bytes: int
    new_bytes: int
    source: str | None = None


def append(folder: Path, file: Path, rows: bytes, *, record: Path, merged: bytes) -> None:
    """Append `rows`, which are the end of `merged`, to a file. Store `merged` in `record`."""
    size = _size(file)
    change = _Change(str(file), str(record), size, size + len(rows))
    with _recorded(folder, change, merged), file.open("ab") as end:
        end.write(rows)


def append_end(folder: Path, file: Path, source: Path, offset: int, *, record: Path, merged: bytes) -> None:
    """Append `source` from `offset` on to a file, however large it is. Store `merged` in `record`."""
    size = _size(file)
    change = _Change(str(file), str(record), size, size + max(_size(source) - offset, 0), str(source))
    with _recorded(folder, change, merged), source.open("rb") as rows, file.open("ab") as end:
        rows.seek(offset)
        shutil.copyfileobj(rows, end)


def replacing(
    folder: Path, file: Path, new_bytes: int, *, record: Path, merged: bytes
) -> contextlib.AbstractContextManager[None]:
    """Store `merged` in `record` if the block replaces a file with a shorter one, of `new_bytes`."""
    return _recorded(folder, _Change(str(file), str(record), _size(file), new_bytes), merged)


@contextlib.contextmanager
def _recorded(folder: Path, change: _Change, merged: bytes) -> Iterator[None]:
    _next_record(change).write_bytes(merged)
    posix.write_atomically(folder / _PENDING, zlib.compress(json.dumps(change._asdict()).encode()))
    try:
        yield
    except OSError:
        recover(folder)  # the user may read the file long before the next job takes the lock
        raise
    _next_record(change).replace(change.record)
    (folder / _PENDING).unlink()


def recover(folder: Path) -> None:
    """Complete or undo a change that a kill or a full disk has interrupted."""
    try:
        change = _Change(**json.loads(zlib.decompress((folder / _PENDING).read_bytes())))
    except (OSError, zlib.error):  # there is none, or a power failure has damaged it
        return
    size = _size(Path(change.file))
    with contextlib.suppress(FileNotFoundError):  # the record is already in place, or its job was deleted
        if change.old_bytes < size < change.new_bytes:
            _cut_partial_rows(change)
        elif size == change.new_bytes or change.old_bytes < change.new_bytes < size:
            _next_record(change).replace(change.record)
    (folder / _PENDING).unlink()


def _cut_partial_rows(change: _Change) -> None:
    source = Path(change.source or _next_record(change))
    with source.open("rb") as rows, Path(change.file).open("r+b") as file:
        rows.seek(change.old_bytes - change.new_bytes, os.SEEK_END)
        file.seek(change.old_bytes)
        while piece := file.read(_PIECE_BYTES):
            if rows.read(len(piece)) != piece:  # another program has written the end
                return
        file.truncate(change.old_bytes)


def _next_record(change: _Change) -> Path:
    return Path(f"{change.record}.next")


def _size(file: Path) -> int:
    return file.stat().st_size if file.exists() else 0
