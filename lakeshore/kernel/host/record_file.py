"""`RecordFile`: the copy on disk of records that a keeper has in memory."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, Final

from lakeshore.base import posix
from lakeshore.kernel.packets import packed, unpacker

_RETRY_SECONDS: Final = 5.0
_END: Final = "end"
"""Follows each record, since a power failure can replace the end of a file with zeros."""


def read_records(path: Path) -> Iterator[list[Any]]:
    """Yield the records of a file, up to the first that a crash has damaged."""
    with contextlib.suppress(FileNotFoundError, ValueError, TypeError), path.open("rb") as file:
        records = unpacker(file)
        for record in records:
            if next(records, None) != _END:
                return
            yield record


def _framed(record: object) -> bytes:
    return packed(record) + packed(_END)


def write_records(path: Path, records: Iterable[object]) -> None:
    """Replace a file atomically, or raise `OSError`."""
    with posix.replacing(path, draft=path.with_name(f".{path.name}")) as file:
        file.writelines(map(_framed, records))


@dataclass(eq=False)
class RecordFile:
    """A file to which records are appended. No method raises an error if the disk is full.

    Parameters
    ----------
    everything : callable
        Returns the records with which the file is rewritten.
    must_be_current : bool
        Whether to delete the file if a write fails, because an outdated one would mislead its next reader.
    """

    path: Path
    everything: Callable[[], Iterable[object]]
    must_be_current: bool
    _file: BinaryIO | None = None
    _retry_at: float = 0.0
    _is_synced: bool = True

    def append(self, record: object) -> None:
        """Add a record that `everything` already includes. It survives this process at once."""
        if self._file is None:
            self.repair()
            return
        with self._writing():
            self._file.write(_framed(record))
            self._file.flush()
            self._is_synced = False

    def rewrite(self) -> None:
        """Replace the file. An earlier keeper that still has it open then writes in vain."""
        self.close()
        with self._writing():
            write_records(self.path, self.everything())
            self._file = self.path.open("ab")

    def repair(self) -> None:
        """Write the file again if a write has failed a while ago."""
        if self._file is None and time.monotonic() >= self._retry_at:
            self.rewrite()

    def sync(self) -> None:
        """Make the records survive a power failure. Any thread may call this."""
        file = self._file
        if file is not None and not self._is_synced:
            self._is_synced = True
            with contextlib.suppress(OSError, ValueError):  # it has just been replaced
                os.fsync(file)

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            with contextlib.suppress(OSError):
                self._file.close()
            self._file = None

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            yield
        except OSError:
            self.close()
            self._retry_at = time.monotonic() + _RETRY_SECONDS
            if self.must_be_current:
                with contextlib.suppress(OSError):
                    self.path.unlink()
