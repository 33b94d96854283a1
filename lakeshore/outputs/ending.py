"""Turn an attempt into a record. The caller holds the ledger's lock."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Final

from lakeshore.base import copying
from lakeshore.outputs import displaced, publishing
from lakeshore.outputs.attempts import Attempt, Place
from lakeshore.outputs.entries import Entry, checksum_of, parents_of, scan
from lakeshore.outputs.layout import Ledger, name_of
from lakeshore.outputs.records import Record
from lakeshore.outputs.versions import Versions

_CHECKSUM_BYTES: Final = 4 << 20
"""The largest file of a key that gets a checksum."""


def end_dead_attempts(ledger: Ledger) -> None:
    """Record what the attempts that were killed have left, and release their keys."""
    for attempt in ledger.attempts():
        if not attempt.is_alive():
            end(ledger, attempt)


def end(
    ledger: Ledger, attempt: Attempt, *, has_succeeded: bool = False, is_uploaded: bool = False
) -> set[str]:
    """Write an attempt's record, and release its keys. Return the keys that now combine several jobs."""
    job = attempt.author.job
    earlier = ledger.record_of(job)
    if earlier is not None and attempt.author.precedes(earlier.author):  # its worker has lost the claim
        attempt.remove()
        return publishing.publish_pending(ledger)
    gather(ledger, attempt)
    if has_succeeded:
        _add_sidecars(ledger, attempt)
    entries = _entries_of(ledger, attempt, earlier)
    of_user = {name for place in attempt.places.values() for name in place.of_user}
    made = [entry for entry in entries if entry.is_made and entry.real_name == entry.name]
    ledger.versions.created.add({entry.id for entry in made if entry.name not in of_user})
    keys = {key: attempt.is_own(key) for key in attempt.places}
    unconfirmed = [key for key, place in attempt.places.items() if not (has_succeeded or place.is_confirmed)]
    stale = [key for key, place in attempt.places.items() if place.is_stale]
    record = Record(attempt.author, keys, entries, unconfirmed, stale, attempt.is_pinned(), is_uploaded)
    own = [place.key for place in _outermost(attempt) if place.is_own]
    if not is_uploaded:
        ledger.versions.needed.add({entry.id for entry in entries if entry.kind == "file"})
    if is_uploaded and not own:
        ledger.retire(record)
    else:
        record.write(ledger.records / name_of(job))
    if has_succeeded and own:
        publishing.postpone(ledger, job, own)
    attempt.remove()
    merged = displaced.give_back(ledger, job) if record.is_pinned else set()
    if not has_succeeded:
        return merged | publishing.publish_pending(ledger)
    if own and all(place.is_own for place in attempt.places.values()):
        return merged | publishing.publish_pending(ledger, only=job)
    newer = {entry.name for entry in entries if entry.is_made and not attempt.is_own(entry.name)}
    return merged | publishing.publish_pending(ledger, newer=newer)


def is_new(ledger: Ledger, attempt: Attempt, entry: Entry, base: Path) -> bool:
    """Return whether an attempt's job has written an entry below `base`, instead of finding it."""
    if entry.id not in attempt.found:
        return True
    return ledger.versions.differs_from_copy(entry, base / entry.name, was_found=True)


def gather(ledger: Ledger, attempt: Attempt) -> None:
    """Complete each own directory with the files in it that the job had begun at their shared paths."""
    own = ledger.base_of(attempt.author.job, is_own=True)
    for key in attempt.begun_shared():
        for entry in scan(ledger.root, key):
            if entry.kind == "folder":
                continue
            if all(copy.modified_ns < entry.modified_ns for copy in scan(own, entry.name)):
                copying.put(ledger.root / entry.name, own / entry.name)


def _add_sidecars(ledger: Ledger, attempt: Attempt) -> None:
    """Make keys of the files that a library has written beside the job's own keys, as ONNX does."""
    for entry in scan(ledger.folder_of(attempt.author.job), "own"):
        name = entry.name.removeprefix("own/")
        if entry.kind != "folder" and attempt.place_of(name) is None:
            attempt.add(Place(name, True, []))


def _outermost(attempt: Attempt) -> list[Place]:
    return [
        place for key, place in attempt.places.items() if attempt.places.keys().isdisjoint(parents_of(key))
    ]


def _entries_of(ledger: Ledger, attempt: Attempt, earlier: Record | None) -> list[Entry]:
    job = attempt.author.job
    versions = ledger.versions
    found = attempt.found
    inherited = set() if earlier is None else {entry.id for entry in earlier.entries}
    scanned = [
        (place, entry)
        for place in _outermost(attempt)
        for entry in scan(ledger.base_of(job, is_own=place.is_own), place.key)
    ]
    unlinked = {entry.id for _, entry in scanned if entry.real_name == entry.name}
    taken = versions.needed.among(unlinked - found - inherited)
    scanned.sort(key=lambda pair: pair[1].real_name != pair[1].name)
    entries = []
    distinct_ns: dict[str, int] = {}  # a file and a link to it have the same id
    for place, entry in scanned:
        was_found = entry.id in found
        version = entry._replace(is_made=not was_found)
        if entry.kind == "file":
            path = ledger.base_of(job, is_own=place.is_own) / entry.name
            with contextlib.suppress(PermissionError, FileNotFoundError):  # one file must not block the root
                if entry.id in distinct_ns:
                    version = entry._replace(modified_ns=distinct_ns[entry.id], is_made=True)
                elif entry.id in taken or versions.differs_from_copy(entry, path, was_found=was_found):
                    version = _made_distinct(versions, entry, path)
                    distinct_ns[entry.id] = version.modified_ns
                if entry.name == place.key and entry.size_bytes <= _CHECKSUM_BYTES:
                    version = version._replace(checksum=checksum_of(path))
        entries.append(version)
    return entries


def _made_distinct(versions: Versions, entry: Entry, path: Path) -> Entry:
    """Advance a file's time as little as its file system allows, until no other version has its id."""
    first = entry
    for step_ns in (1 << bits for bits in range(10, 36)):
        spread_ns = int.from_bytes(os.urandom(2))  # all jobs of a sweep may have copied one time
        os.utime(path, ns=(first.modified_ns, first.modified_ns + step_ns + spread_ns))
        entry = entry._replace(modified_ns=path.stat().st_mtime_ns, is_made=True)
        if entry.id != first.id and not versions.needed.among([entry.id]):
            break
    return entry
