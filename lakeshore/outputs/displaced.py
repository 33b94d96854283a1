"""Keep the rows that other jobs have added to a shared log while a job with a pinned path was interrupted.

Such a job takes its path back, with its own version of the file. The rows of the others wait in its
directory, and return to the shared file when its attempt ends. The caller holds the ledger's lock.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from lakeshore.outputs import recorded_changes, rows
from lakeshore.outputs.entries import Entry, scan
from lakeshore.outputs.layout import Ledger

_log = logging.getLogger("lakeshore.files")
_FOLDER: Final = "displaced"


def set_aside(ledger: Ledger, job: str, left: Iterable[Entry]) -> None:
    """Copy what others have appended to the shared files that a job has left."""
    for entry in left:
        shared = ledger.root / entry.name
        is_log = entry.kind == "file" and rows.has_suffix(entry.name, rows.LOGS) and shared.is_file()
        if not is_log or shared.stat().st_size <= entry.size_bytes:
            continue
        own = ledger.source_of(job, entry)
        if own is None or not rows.have_same_start(own, shared, entry.size_bytes):
            continue
        waiting = ledger.folder_of(job) / _FOLDER / entry.name
        waiting.parent.mkdir(parents=True, exist_ok=True)
        with shared.open("rb") as source, waiting.open("wb") as target:
            source.seek(entry.size_bytes)
            shutil.copyfileobj(source, target)


def give_back(ledger: Ledger, job: str) -> set[str]:
    """Append the waiting rows to the shared files, whose versions are recorded. Return those files' names."""
    folder = ledger.folder_of(job)
    names = set()
    for entry in scan(folder, _FOLDER):
        if entry.kind != "file" or entry.size_bytes == 0:  # the rows were appended before a kill
            continue
        name = entry.name.removeprefix(f"{_FOLDER}/")
        waiting = folder / entry.name
        try:
            ledger.versions.keep(ledger.root, scan(ledger.root, name))
            _append(ledger, waiting, ledger.root / name)
        except OSError as exc:  # this may be another job's process, which must not fail
            _log.warning("the rows in %s were not appended to %s: %s", waiting, ledger.root / name, exc)
            continue
        waiting.unlink()
        names.add(name)
    return names


def _append(ledger: Ledger, waiting: Path, shared: Path) -> None:
    """Append the waiting rows, and empty their file in the same step."""
    shared.parent.mkdir(parents=True, exist_ok=True)
    start = rows.start_of(waiting)
    offset = rows.preamble_bytes(start, shared, is_conditional=False)
    rows.end_last_line(shared, start[offset:], follows_preamble=offset > 0)
    recorded_changes.append_end(ledger.folder, shared, waiting, offset, record=waiting, merged=b"")
