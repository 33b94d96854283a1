"""Find a job's version of a key."""

from __future__ import annotations

import contextlib
import logging
import os
from pathlib import Path

from lakeshore.base import homes
from lakeshore.base.text import some
from lakeshore.keys import KeyNotFound
from lakeshore.outputs import ending
from lakeshore.outputs.entries import Entry, covering, scan
from lakeshore.outputs.layout import Attempt, Ledger, Place, name_of
from lakeshore.outputs.records import Record

_log = logging.getLogger("lakeshore.files")


def find(ledger: Ledger, job: str, fence: int, key: str) -> Path | None:
    """Return the path of a job's version, or None if the job is not known to have used the key here.

    `fence` is that of the job's latest attempt. A higher one is from a store that has been replaced.

    Raises
    ------
    KeyNotFound
        If that version is gone, or the job has not written it after all.
    """
    if not ledger.exists():
        return None
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # the root may be read-only for this user
            stack.enter_context(ledger.locked())
            ending.end_dead_attempts(ledger)
        record = ledger.record_of(job)
        if record is not None and record.author.fence > fence:
            record = None
        for attempt in sorted(ledger.attempts(), key=lambda attempt: -attempt.author.fence):
            is_outdated = record is not None and attempt.author.precedes(record.author)
            if attempt.author.job == job and not is_outdated and (place := attempt.place_of(key)):
                return _in_progress(ledger, attempt, key, place)
        if record is None:
            return None
        if record.output(key):
            return _recorded(ledger, record, key)
        if covering(key, record.keys):
            raise KeyNotFound(f"job {job!r} ended without leaving a file with the key {key!r}.")
    return None


def _in_progress(ledger: Ledger, attempt: Attempt, key: str, place: Place) -> Path:
    job = attempt.author.job
    base = ledger.base_of(job, is_own=attempt.is_own(key))
    path = base / key
    for entry in scan(base, key):
        if place.is_confirmed or ending.is_new(ledger, attempt, entry, base):
            return path
    raise KeyNotFound(f"job {job!r} has not written {key!r} yet. Wait for the job, and fetch the file again.")


def _recorded(ledger: Ledger, record: Record, key: str) -> Path:
    job = record.author.job
    written_as = covering(key, record.keys)
    is_own = written_as is not None and record.keys[written_as]
    base = ledger.base_of(job, is_own=is_own)
    entries = _remaining(ledger, record, key, base)
    is_held = not is_own and any(attempt.holds(key) for attempt in ledger.attempts())
    if not is_held and all(entry.is_at(base / entry.name) for entry in entries):
        names = {entry.name for entry in entries}
        added = [entry.id for entry in scan(base, key) if entry.name not in names]
        if written_as is None or not ledger.versions.needed.among(added):  # the user may add files
            return base / key
    if os.access(ledger.folder, os.W_OK):
        view = ledger.fetched_of(job)
    else:
        view = homes.private("files") / name_of(job)
    ledger.restore(job, entries, view, may_link=True)
    return view / key


def _remaining(ledger: Ledger, record: Record, key: str, base: Path) -> list[Entry]:
    """Return a key's entries, except for the files that the user has deleted from its directory."""
    job = record.author.job
    entries = record.output(key)
    lost = {entry for entry in entries if entry.kind == "file" and ledger.source_of(job, entry) is None}
    if not lost:
        return entries
    fetched = ledger.fetched_of(job)
    for entry in lost:  # a fetched file is a hard link to the kept copy
        if (fetched / entry.name).exists() and not entry.is_at(fetched / entry.name):
            raise gone(job, entry.name, fetched / entry.name)
    if not (base / key).is_dir():
        raise gone(job, key, base / key)
    names = sorted(entry.name for entry in lost if entry.is_made)
    for name in names:
        if (base / name).exists():
            raise gone(job, name, base / name)
    if names:
        _log.warning("the directory %r of job %s lacks the deleted %s", key, job, some(names))
    return [entry for entry in entries if entry not in lost]


def gone(job: str, key: str, path: Path) -> KeyNotFound:
    """Return the error for a version that has no copy."""
    if not path.exists():
        return KeyNotFound(f"the file {key!r} of job {job!r} is gone, because {str(path)!r} was deleted.")
    return KeyNotFound(
        f"the version of {key!r} that job {job!r} wrote is gone, because {str(path)!r} has been changed "
        "since. To use the present file, open that path. To keep each job's version, write the file only "
        "through run.write."
    )


def replaced_files(root: Path, job: str) -> list[str]:
    """Return the files of a finished job whose shared path has another version."""
    record = Ledger(root).record_of(job)
    made = [] if record is None else [each for each in record.entries if each.is_made and each.kind == "file"]
    return [each.name for each in made if (root / each.name).exists() and not each.is_at(root / each.name)]


def is_recorded(root: Path, key: str) -> bool:
    """Return whether the shared file of a key is the output of a job, or a job holds the key."""
    ledger = Ledger(root)
    if any(attempt.holds(key) for attempt in ledger.attempts()):
        return True
    return bool(ledger.versions.needed.among(entry.id for entry in scan(root, key)))
