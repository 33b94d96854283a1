"""Copy the own files of successful jobs to the shared paths. The caller holds the ledger's lock."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import shutil
import time
from collections.abc import Set
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from lakeshore.base import copying, posix
from lakeshore.outputs import links
from lakeshore.outputs.appends import Appends
from lakeshore.outputs.entries import Entry, covering, is_within, scan
from lakeshore.outputs.layout import Ledger, listed, name_of
from lakeshore.outputs.records import Record

_log = logging.getLogger("lakeshore.files")


class _Pending(NamedTuple):
    ended_at: float
    job: str
    keys: list[str]


def postpone(ledger: Ledger, job: str, keys: list[str]) -> None:
    """Record that these own keys of a job are to be published."""
    _write(ledger, _Pending(time.time(), job, keys))


def _write(ledger: Ledger, pending: _Pending) -> None:
    ledger.pending.mkdir(exist_ok=True)
    posix.write_atomically(ledger.pending / name_of(pending.job), json.dumps(pending).encode())


def _all_pending(ledger: Ledger) -> list[_Pending]:
    found = []
    for path in listed(ledger.pending):
        with contextlib.suppress(ValueError):  # a power failure has damaged it
            found.append(_Pending(*json.loads(path.read_bytes())))
    return sorted(found)


def publish_pending(ledger: Ledger, *, newer: Set[str] = frozenset(), only: str | None = None) -> set[str]:
    """Publish the keys that nobody holds, and return those whose shared path now combines several jobs.

    Parameters
    ----------
    newer : set of str
        The shared files that must stay, because their job has finished after the pending ones.
    only : str, optional
        A job. The others are known to be waiting still.
    """
    if only is None:
        waiting = _all_pending(ledger)
    else:
        waiting = [_Pending(*json.loads((ledger.pending / name_of(only)).read_bytes()))]
    attempts = ledger.attempts() if waiting else []
    ready = []
    for pending in waiting:
        free = [key for key in pending.keys if not any(attempt.holds(key) for attempt in attempts)]
        if free and (record := ledger.record_of(pending.job)):
            ready.append((pending, record, free))
    last = {entry.name: record for _, record, free in ready for key in free for entry in record.within(key)}
    merged = set()
    for pending, record, free in ready:
        latest = {entry.name for entry in record.entries if last.get(entry.name) is record} - newer
        try:
            merged |= {key for key in free if _publish(ledger, record, key, latest)}
        except OSError as exc:  # the job has its files all the same, and a later try might replace newer ones
            _log.warning("the files of job %s were not copied to %s: %s", pending.job, ledger.root, exc)
        if held := set(pending.keys).difference(free):
            _write(ledger, pending._replace(keys=sorted(held)))
            continue
        (ledger.pending / name_of(pending.job)).unlink()
        if record.is_uploaded and not record.is_pinned:
            _remove_own(ledger, record)
    return merged


def _publish(ledger: Ledger, record: Record, key: str, latest: Set[str]) -> bool:
    """Publish a key. Return whether the job's data was added to the shared path instead of replacing it."""
    appends = Appends(ledger, record.author.job)
    entries = [entry for entry in record.within(key) if entry.name in latest or appends.has(entry.name)]
    own = ledger.base_of(record.author.job, is_own=True)
    if entries and (ledger.root / key).is_symlink():
        ledger.versions.keep(ledger.root, scan(ledger.root, key))
    ledger.versions.keep(ledger.root, [old for new in entries for old in _replaced_by(ledger, new)])
    if (own / key).is_symlink():
        if key in latest:
            links.publish(ledger.root, own, key)
        return False
    for entry in entries:
        _put(ledger, record, entry, appends)
    return (ledger.root / key).is_dir() or appends.has(key)


def _replaced_by(ledger: Ledger, entry: Entry) -> list[Entry]:
    return [] if entry.kind == "folder" else scan(ledger.root, entry.name)


def _put(ledger: Ledger, record: Record, entry: Entry, appends: Appends) -> None:
    if appends.has(entry.name):
        appends.merge(entry.name)
        return
    appends.forget(entry.name)  # or else a later call would find the beginning, and add the end again
    own = ledger.base_of(record.author.job, is_own=True) / entry.name
    if entry.kind != "file":
        ledger.restore(record.author.job, [entry], ledger.root)
        return
    if not record.is_uploaded and ledger.versions.copy_of(entry) is None:
        # This link saves the next writer of the shared path a third copy.
        copying.put(own.resolve(), ledger.versions.kept / entry.id, may_link=not own.is_symlink())
    copying.put(own.resolve(), ledger.root / entry.name)


def _remove_own(ledger: Ledger, record: Record) -> None:
    """Delete a job's own directory, unless the job has put files there that were not uploaded."""
    folder = ledger.folder_of(record.author.job)
    uploaded = {f"own/{entry.name}" for entry in record.entries}
    if all(entry.kind == "folder" or entry.name in uploaded for entry in scan(folder, "own")):
        shutil.rmtree(folder, ignore_errors=True)
        ledger.retire(record)


def path_to_read(ledger: Ledger, key: str) -> Path:
    """Return a path with the pending files of a key: their job's own, if the holder has taken their names."""
    shared = ledger.root / key
    may_be_own = True
    for pending in reversed(_all_pending(ledger)):
        if not any(is_within(key, other) or is_within(other, key) for other in pending.keys):
            continue
        record = ledger.record_of(pending.job)
        if record is None or not record.within(key):
            continue
        appends = Appends(ledger, pending.job)
        files = [entry for entry in record.within(key) if entry.kind == "file"]
        is_whole = may_be_own and covering(key, pending.keys) is not None
        if is_whole and files and all(_is_taken(ledger, entry, appends) for entry in files):
            replace(record, is_pinned=True).write(ledger.records / name_of(pending.job))  # the path must last
            return ledger.base_of(pending.job, is_own=True) / key
        may_be_own = False
        for entry in record.within(key):
            if not os.path.lexists(ledger.root / entry.name):
                _put(ledger, record, entry, appends)
    return shared


def _is_taken(ledger: Ledger, entry: Entry, appends: Appends) -> bool:
    shared = ledger.root / entry.name
    return shared.exists() and not entry.is_at(shared) and not appends.has(entry.name)
