"""Delete the versions of deleted jobs and, on request, the files that those jobs have left in a root."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Callable, Iterable, Iterator, Set
from pathlib import Path
from typing import NamedTuple

from lakeshore.outputs import ending
from lakeshore.outputs.entries import Entry, scan
from lakeshore.outputs.layout import Ledger, listed, name_of
from lakeshore.outputs.records import Record, read_record


class Freed(NamedTuple):
    """The size of deleted files, and the names of those that were at shared paths."""

    n_bytes: int
    names: list[str]


def discard(ledger: Ledger, jobs: Iterable[str], store: str | None, *, is_last: bool) -> None:
    """Delete the versions of deleted jobs, except for those at shared paths.

    Parameters
    ----------
    store : str or None
        The name of their store, since a copy of a store has the same ids. None matches any.
    is_last : bool
        Whether no further jobs follow. Only then are all records read, to find the unused copies.
    """
    untidy = ledger.folder / "untidy"
    with ledger.locked():
        ending.end_dead_attempts(ledger)
        for job in jobs:
            record = ledger.record_of(job)
            if record is None or store not in (None, record.author.store):
                continue
            if not (ledger.pending / name_of(job)).exists():  # otherwise it has the latest version of a key
                untidy.touch()
                shutil.rmtree(ledger.folder_of(job), ignore_errors=True)
                ledger.retire(record)
        if is_last and untidy.exists():
            ledger.versions.need_only(_needed(ledger, _records_in(ledger.records).values()))
            untidy.unlink()


def free(
    ledger: Ledger, store: str | None, deleted_among: Callable[[set[str]], set[str]], *, dry_run: bool
) -> Freed:
    """Delete all that deleted jobs have written, unless it has changed or is in use."""
    known = _records_in(ledger.records) | _records_in(ledger.former)
    authors = {record.author for record in known.values() if store in (None, record.author.store)}
    deleted = deleted_among({author.job for author in authors})  # a server may be slow, so not under the lock
    authors = {author for author in authors if author.job in deleted}
    with ledger.locked():
        ending.end_dead_attempts(ledger)
        records = _records_in(ledger.records)
        needed = _needed(ledger, [record for record in records.values() if record.author not in authors])
        records |= _records_in(ledger.former)
        spent = {path: record for path, record in records.items() if record.author in authors}
        shared = list(_unused(ledger, spent.values(), needed))
        folders = {ledger.folder_of(record.author.job) for record in spent.values()}
        files = [ledger.root / entry.name for entry in shared if entry.kind == "file"]
        files += [path for path in listed(ledger.versions.kept) if path.name not in needed]
        files += [path for folder in folders for path in folder.rglob("*") if path.is_file()]
        n_bytes = sum({status.st_ino: status.st_size for status in map(Path.lstat, files)}.values())
        if not dry_run:
            _remove_shared(ledger, shared)
            for path, record in spent.items():
                _remove_job(ledger, path, record)
            ledger.versions.need_only(needed)
            ledger.versions.created.retain(needed | _needed(ledger, _records_in(ledger.former).values()))
    return Freed(n_bytes, sorted(entry.name for entry in shared if entry.kind != "folder"))


def _records_in(folder: Path) -> dict[Path, Record]:
    return {path: record for path in listed(folder) if (record := read_record(path))}


def _needed(ledger: Ledger, records: Iterable[Record]) -> set[str]:
    """Return the ids of these records, and those that a running job may still return unchanged."""
    ids = {entry.id for record in records for entry in record.entries}
    return ids.union(*(attempt.found for attempt in ledger.attempts()))


def _unused(ledger: Ledger, records: Iterable[Record], needed: Set[str]) -> Iterator[Entry]:
    """Yield the shared files that are as these jobs have made them, and that no other job has returned."""
    attempts = ledger.attempts()
    root = ledger.root.resolve()
    made = {entry: entry.id for record in records for entry in record.entries if entry.is_made}
    created = ledger.versions.created.among(made.values())
    for entry, id in made.items():
        path = root / entry.name
        if not path.is_relative_to(root):
            continue
        if id in needed or id not in created or any(attempt.holds(entry.name) for attempt in attempts):
            continue
        if not entry.is_at(path) or path.parent.resolve() != path.parent:  # a link may lead to any files
            continue
        # A file with an equal checksum may be another job's.
        if entry.kind != "file" or [each.id for each in scan(root, entry.name)] == [id]:
            yield entry


def _remove_shared(ledger: Ledger, entries: list[Entry]) -> None:
    for entry in sorted(entries, key=lambda entry: entry.name, reverse=True):  # a directory follows its files
        if entry.kind == "folder":
            with contextlib.suppress(OSError):  # it has other files
                (ledger.root / entry.name).rmdir()
        else:
            (ledger.root / entry.name).unlink(missing_ok=True)


def _remove_job(ledger: Ledger, path: Path, record: Record) -> None:
    """Delete a job's directory and its record, but remember the shared files that are still in use."""
    (ledger.pending / name_of(record.author.job)).unlink(missing_ok=True)
    shutil.rmtree(ledger.folder_of(record.author.job), ignore_errors=True)
    path.unlink(missing_ok=True)
    ledger.retire(record)
