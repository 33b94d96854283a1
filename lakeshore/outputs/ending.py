"""Turn an attempt into a record, and publish its files. The caller holds the ledger's lock."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import shutil
import time
from collections.abc import Iterable, Set
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

from lakeshore.base import copying, posix
from lakeshore.outputs import recorded_changes, rows
from lakeshore.outputs.entries import Entry, checksum_of, covering, is_within, parents_of, scan
from lakeshore.outputs.layout import Attempt, Ledger, Place, Versions, listed, name_of
from lakeshore.outputs.location import hashed
from lakeshore.outputs.records import Record
from lakeshore.tracking import accesses

_CHECKSUM_BYTES: Final = 4 << 20
"""The largest file of a key that gets a checksum."""
_log = logging.getLogger("lakeshore.files")
_FOLDER: Final = "displaced"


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
        return publish_pending(ledger)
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
        postpone_publishing(ledger, job, own)
    attempt.remove()
    merged = give_back(ledger, job) if record.is_pinned else set()
    if not has_succeeded:
        return merged | publish_pending(ledger)
    if own and all(place.is_own for place in attempt.places.values()):
        return merged | publish_pending(ledger, only=job)
    newer = {entry.name for entry in entries if entry.is_made and not attempt.is_own(entry.name)}
    return merged | publish_pending(ledger, newer=newer)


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


# Keep the rows that other jobs have added to a shared log while a job with a pinned path was interrupted.
# Such a job takes its path back, with its own version of the file. The rows of the others wait in its
# directory, and return to the shared file when its attempt ends. The caller holds the ledger's lock.


def set_aside(ledger: Ledger, job: str, left: Iterable[Entry]) -> None:
    """Copy what others have appended to the shared files that a job has left."""
    for entry in left:
        shared = ledger.root / entry.name
        is_log = entry.kind == "file" and rows.has_suffix(entry.name, rows.LOGS) and shared.is_file()
        if not is_log or (own := ledger.source_of(job, entry)) is None:
            continue
        reordered = ledger.folder / f"reordered-{hashed(entry.name)}"
        is_prefix = rows.have_same_start(own, shared, entry.size_bytes)
        if not (shared.stat().st_size > entry.size_bytes if is_prefix else reordered.exists()):
            continue
        # Another interrupted job may have left these rows, and will then find this job's new ones among them.
        reordered.touch()
        waiting = ledger.folder_of(job) / _FOLDER / entry.name
        waiting.parent.mkdir(parents=True, exist_ok=True)
        with shared.open("rb") as source, waiting.open("wb") as target:
            if is_prefix:
                source.seek(entry.size_bytes)
                shutil.copyfileobj(source, target)
            else:
                target.writelines(rows.missing_in(own, source))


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


class _Pending(NamedTuple):
    ended_at: float
    job: str
    keys: list[str]


def postpone_publishing(ledger: Ledger, job: str, keys: list[str]) -> None:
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
            publish_link(ledger.root, own, key)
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


def shared_target(root: Path, own: Path, key: str) -> Path:
    """Return the shared path that corresponds to the target of the link ``own/key``."""
    target = Path(os.path.normpath((own / key).parent / (own / key).readlink()))
    return root / target.relative_to(own) if target.is_relative_to(own) else target


def mend(root: Path, own: Path, attempt: Attempt, key: str) -> None:
    """If a key is a link to a path on the other side, make it an own link to the job's file."""
    link = own / key
    if attempt.is_own(key):
        if link.is_symlink() and not link.exists() and (target := shared_target(root, own, key)).exists():
            link.unlink()
            link.symlink_to(target)
    elif (root / key).is_symlink() and covering(key.rpartition("/")[0], attempt.places) is None:
        target = shared_target(root, root, key)
        name = Path(os.path.relpath(target, own if target.is_relative_to(own) else root)).as_posix()
        if attempt.is_own(name):
            link.parent.mkdir(parents=True, exist_ok=True)
            link.unlink(missing_ok=True)
            link.symlink_to(own / name)
            attempt.add(Place(key, True, []))
            publish_link(root, own, key)


def publish_link(root: Path, own: Path, key: str) -> None:
    """Make the shared path of a key a link to the shared path of its target."""
    link = root / key
    link.parent.mkdir(parents=True, exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(os.path.relpath(shared_target(root, own, key), link.parent))


class Appends:
    """For each own file that a job appends to, the offset of the data that the shared file lacks."""

    def __init__(self, ledger: Ledger, job: str) -> None:
        self._root = ledger.root
        self._folder = ledger.folder
        self._own = ledger.base_of(job, is_own=True)
        self._offsets = ledger.folder_of(job) / "appended"
        self._overwritten: set[str] = set()

    def watch(self, stack: contextlib.ExitStack) -> None:
        """Notice how this process opens the job's own files, until `stack` is closed."""
        stack.enter_context(accesses.watching_events(self._on_open, ("open",)))
        accesses.skip_reads(self._on_open)

    def _on_open(self, _: str, arguments: tuple[Any, ...]) -> None:
        given, _, flags = arguments
        if isinstance(given, int) or not flags & accesses.WRITING:
            return
        path = Path(accesses.absolute(given))
        if not path.is_relative_to(self._own):
            return
        name = path.relative_to(self._own).as_posix()
        with accesses.unobserved():
            if flags & os.O_TRUNC:
                self._overwritten.add(name)
                self.forget(name)
            elif flags & os.O_APPEND and not (self._offsets / hashed(name)).exists():
                if name not in self._overwritten:
                    self._set(name, path.stat().st_size if path.exists() else 0)
                elif rows.has_suffix(name, rows.TABLES):  # a job that finds no table begins one with a header
                    self._set(name, 0)
                    self._mark(name, "created").touch()

    def _set(self, name: str, offset: int) -> None:
        self._offsets.mkdir(exist_ok=True)
        suffix = f".{os.urandom(4).hex()}"  # the threads and ranks of a job may open the file at once
        posix.write_atomically(self._offsets / hashed(name), str(offset).encode(), suffix=suffix)

    def forget(self, name: str) -> None:
        """Record that the job's file replaces the shared one."""
        (self._offsets / hashed(name)).unlink(missing_ok=True)
        self._mark(name, "merged").unlink(missing_ok=True)

    def _mark(self, name: str, event: Literal["created", "merged"]) -> Path:
        return self._offsets / f"{hashed(name)}-{event}"

    def _offset_of(self, name: str) -> int | None:
        """Return where the data that the shared file lacks begins, or None if the job replaces that file."""
        if not (self._offsets / hashed(name)).exists():
            return None
        offset = int((self._offsets / hashed(name)).read_text() or 0)
        if offset == 0 or self._mark(name, "merged").exists():
            return offset
        # An earlier attempt has written the beginning. If it did not append, the end is useless by itself.
        if rows.have_same_start(self._own / name, self._root / name, offset):
            return offset
        return 0 if rows.has_suffix(name, rows.TABLES) else None

    def has(self, name: str) -> bool:
        """Return whether the job has appended to a file instead of replacing it."""
        return self._offset_of(name) is not None

    def merge(self, name: str) -> None:
        """Append the job's new data to the shared file. The caller holds the ledger's lock."""
        own, shared = self._own / name, self._root / name
        offset = self._offset_of(name) or 0
        self._set(name, offset)  # the mark makes the stored offset final
        self._mark(name, "merged").touch()
        shared.parent.mkdir(parents=True, exist_ok=True)
        n_skipped = 0
        if offset == 0:
            is_conditional = self._mark(name, "created").exists()
            n_skipped = rows.preamble_bytes(rows.start_of(own), shared, is_conditional=is_conditional)
        offset += n_skipped
        with own.open("rb") as file:
            file.seek(max(offset - 1, 0))
            continues_line = offset > n_skipped and file.read(1) != b"\n"
            file.seek(offset)
            if not continues_line:
                rows.end_last_line(shared, file.read(2), follows_preamble=n_skipped > 0)
        record, end = self._offsets / hashed(name), str(own.stat().st_size).encode()
        recorded_changes.append_end(self._folder, shared, own, offset, record=record, merged=end)
