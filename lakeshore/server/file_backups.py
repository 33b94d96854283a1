"""Put the files of a server's storage into a backup of its store, and put them back after a restore."""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import math
import os
import re
import secrets
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore import settings
from lakeshore.errors import DispatchError
from lakeshore.operations.stored import StoredFacts
from lakeshore.planes import protocol
from lakeshore.planes.contract import LONGEST_SPAN
from lakeshore.planes.file_checks import FileCheck
from lakeshore.planes.files import JOBS, job_key, job_of
from lakeshore.planes.sqlite.backup_blobs import BLOB_PREFIX, BlobWriter, writing_blobs
from lakeshore.planes.store.engine import RESERVED, Row, Transaction
from lakeshore.planes.store.jobs import Store
from lakeshore.server.blobs import BlobStore, FileStore, ObjectKey, blob_store_at, hash_names
from lakeshore.server.namespaces import NamespaceStore, SystemStore
from lakeshore.server.tokens import EVERYWHERE, Tokens
from lakeshore.shipping.git_trees.git import clean_url
from lakeshore.states import TERMINAL
from lakeshore.wire.envelope import stored_envelope

_log = logging.getLogger("lakeshore.server")
_NAMESPACE: Final = re.compile("[0-9a-f]{64}")
_BLOB: Final = re.compile(r"[0-9a-f]{64}/(keys|writers|contents/[0-9a-f]{2})/[0-9a-f]{64}")
_QUEUE: Final = "storage"
_SWEPT_SECONDS: Final = 2 * 86400.0
"""A sweep leaves the files of the last day, so it must leave their notes too."""


class _Damaged(Exception):
    """A content does not have the digest in its name."""


class _Key(NamedTuple):
    """A key, the digest of its content, and its record as it was read."""

    key: ObjectKey
    digest: str
    record: bytes


class FileBackup:
    """The files in one backup of a store. `storage` is the servers' ``--storage``, if the user has given it.

    Attributes
    ----------
    n_files : int
        The number of keys that the backup has.
    lost : list of str
        The files that it lacks, because they are missing or damaged in the storage.
    omission : str or None
        Why it has no files at all, although a server has stored some.
    """

    def __init__(self, engine: Store, storage: str | None, *, is_wanted: bool = True) -> None:
        self.n_files = 0
        self.lost: list[str] = []
        self.omission: str | None = None
        self._engine = engine
        self._began_at = engine._now()
        self._blobs: BlobStore | None = None
        self._is_sound: dict[str, bool] = {}
        self._copied: set[ObjectKey] = set()
        self._n_bytes = 0
        self._show: Callable[[int], object] = int
        place = find_place(engine, storage)
        if place is None or (restored_blobs(engine) and not os.access(place.location, os.F_OK)):
            return
        if not is_wanted:
            self.omission = "--without-files was given"
        elif place.is_bucket and storage is None:
            self.omission = f"they are in {place.location}. To copy them too, pass the server's --storage"
        elif not (place.is_bucket or os.access(place.location, os.R_OK)):
            self.omission = f"{place.location} is missing or unreadable. Pass the server's --storage"
        else:
            self._blobs = blob_store_at(place.location)

    def add_to(self, draft: Path, show: Callable[[int], object]) -> None:
        """Add the files to a backup that already has the database, so that it lacks no file of its jobs.

        `show` is called with the number of bytes copied so far.
        """
        blobs = self._blobs
        if blobs is None:
            return
        self._show = show
        with writing_blobs(draft) as writer:
            for folder in filter(_NAMESPACE.fullmatch, blobs.names("")):
                for name in blobs.names(f"{folder}/keys"):
                    self._add_key(blobs, writer, f"{folder}/keys/{name}")
                for name in blobs.names(f"{folder}/writers"):
                    with contextlib.suppress(FileNotFoundError):  # it has been pruned meanwhile
                        writer.put(f"{folder}/writers/{name}", [blobs.read(f"{folder}/writers/{name}")])
        self.n_files = len(self._copied)
        for ns in self._namespaces():
            plane = NamespaceStore(self._engine, ns)
            self.lost += check_files(plane, self._copied.__contains__, finished_before=self._began_at).missing

    def _namespaces(self) -> list[str]:
        of_tokens = {token.ns for token in Tokens(self._engine).list()} - {EVERYWHERE}
        return sorted({self._engine._ns, *of_tokens, *(key.ns for key in self._copied)})

    def _add_key(self, blobs: BlobStore, writer: BlobWriter, name: str) -> None:
        found = _read_key(blobs, name)
        while found is not None:
            if self._add_content(blobs, writer, found.key.content(found.digest)):
                writer.put(name, [found.record])
                self._copied.add(found.key)
                return
            before, found = found, _read_key(blobs, name)  # the key may have been replaced or pruned
            if found == before:
                if before.key.storage != JOBS:  # `check_files` names the files of jobs
                    self.lost.append(f"the file with the key {before.key.name}")
                return

    def _add_content(self, blobs: BlobStore, writer: BlobWriter, name: str) -> bool:
        """Copy a content unless the backup has it. Return False if it is missing or damaged."""

        def parts() -> Iterator[bytes]:
            digest = hashlib.sha256()
            for part in blobs.parts(name):
                digest.update(part)
                self._n_bytes += len(part)
                self._show(self._n_bytes)
                yield part
            if not name.endswith(digest.hexdigest()):
                raise _Damaged

        if name not in self._is_sound:
            self._is_sound[name] = False
            with contextlib.suppress(FileNotFoundError, _Damaged):
                writer.put(name, parts())
                self._is_sound[name] = True
        return self._is_sound[name]


def _read_key(blobs: BlobStore, name: str) -> _Key | None:
    with contextlib.suppress(FileNotFoundError, ValueError, KeyError):  # it has been pruned, or is damaged
        record = blobs.read(name)
        fields = json.loads(record)
        return _Key(ObjectKey(fields["ns"], fields["storage"], fields["key"]), fields["digest"], record)
    return None


def restored_blobs(engine: Store) -> list[Row]:
    """Return the journal of each blob that a store has because it is a restored backup, by name."""
    bounds = {"notes": RESERVED, "low": f"{BLOB_PREFIX}-", "high": f"{BLOB_PREFIX}."}  # "." follows "-"
    return sorted(engine._read(lambda tx: tx.rows("notes_between", bounds)), key=lambda journal: journal.stem)


def restore_files(engine: Store, blobs: BlobStore) -> None:
    """Move the files of a restored backup from the store to the storage. It is safe to repeat this.

    A key that the storage still has stays as it is, since it may be newer than the backup.
    """
    _log.warning("the store is a restored backup, so its files are being copied to the storage")
    journals = restored_blobs(engine)
    for journal in journals:  # in each namespace, "contents" precedes "keys"
        name = journal.stem
        if _BLOB.fullmatch(name) and not _is_intact(blobs, name):
            with blobs.scratch() as draft:
                with draft.open("wb") as file:
                    file.writelines(_parts_of(engine, name))
                # Another server that has started at the same time may have finished, and dropped the rest.
                if not _is_intact(blobs, name):
                    blobs.put(name, draft)
    for journal in journals:
        engine._write(partial(_drop, journal), durable=False)
    engine.compact()


def _parts_of(engine: Store, name: str) -> Iterator[bytes]:
    rows = SystemStore(engine)
    cursor = -1
    while frames := rows.next_frames(f"{BLOB_PREFIX}-{name}", cursor)[0]:
        cursor = frames[-1][0]
        yield from (body for _, body in frames)


def _drop(journal: Row, tx: Transaction) -> None:
    tx.rows("prune_topic_frames", {"jid": journal.jid})
    tx.rows("drop_note", {"jid": journal.jid})


def _is_intact(blobs: BlobStore, name: str) -> bool:
    """Return whether the storage has a usable version of a blob."""
    if "/keys/" in name:
        found = _read_key(blobs, name)
        return found is not None and is_in(blobs, found.key)
    if blobs.size(name) is None:
        return False
    if "/contents/" not in name:
        return True
    digest = hashlib.sha256()
    for part in blobs.parts(name):
        digest.update(part)
    return name.endswith(digest.hexdigest())


class StoragePlace(NamedTuple):
    """The directory or URL of a store's own part of a storage, and the secret that signs its URLs."""

    location: str
    secret: bytes

    @property
    def is_bucket(self) -> bool:
        """Whether the location is a URL."""
        return "://" in self.location


def take_place(engine: Store, storage: str | None) -> StoragePlace:
    """Return and record the place of a server with this ``--storage``. Blocks."""
    rows = SystemStore(engine)
    new = protocol.pack({"id": secrets.token_hex(8), "secret": secrets.token_bytes(32)})
    id = rows.submit(_QUEUE, new, id=f"storage-{secrets.token_hex(8)}", key="storage")
    place = _place_in(storage or str(settings.read().home / "storage"), rows.envelope(id) or new)
    shown = os.fsencode(clean_url(place.location) if place.is_bucket else Path(place.location).absolute())
    with contextlib.suppress(DispatchError):  # files can be served even if the store is full
        if rows.last_frame(id) != shown:
            rows.journal_append(id, None, shown)
            rows.journal_trim(id, keep_last=1)
    return place


def find_place(engine: Store, storage: str | None = None) -> StoragePlace | None:
    """Return the likeliest place of a store's files, or None if no server has ever had one. Blocks.

    A server of 0.5.0 records no place, and a store may have been moved together with its storage.
    """
    rows = SystemStore(engine)
    found = rows.invocations(_QUEUE, limit=1)
    envelope = rows.envelope(found[0]["id"]) if found else None
    if envelope is None:
        return None
    if storage is not None:
        return _place_in(storage, envelope)
    homes = [settings.read().home] if engine.path is None else [engine.path.parent, settings.read().home]
    places = [_place_in(str(home / "storage"), envelope) for home in homes]
    if recorded := rows.last_frame(found[0]["id"]):
        places.insert(0, places[0]._replace(location=os.fsdecode(bytes(recorded))))
    usable = (place for place in places if place.is_bucket or os.access(place.location, os.R_OK))
    return next(usable, places[0])


def _place_in(storage: str, envelope: bytes) -> StoragePlace:
    stored = protocol.unpack(envelope)
    return StoragePlace(f"{storage.rstrip('/')}/{stored['id']}", stored["secret"])


def is_in(blobs: BlobStore | None, key: ObjectKey) -> bool:
    """Return whether a storage has a key, and content of the right size for it. Blocks."""
    if blobs is None:
        return False
    try:
        record = FileStore(blobs).find(key)
    except (ValueError, KeyError):  # the record is damaged
        return False
    return record is not None and blobs.size(key.content(record.digest)) == record.size


def check_files(
    plane: NamespaceStore,
    has: Callable[[ObjectKey], bool],
    *,
    seconds: float = math.inf,
    finished_before: float = math.inf,
) -> FileCheck:
    """Ask whether a storage `has` each file of the namespace's finished jobs, for up to `seconds`. Blocks."""
    deadline = time.monotonic() + seconds
    unchecked = sorted(FileNotes(plane).jobs())
    n_files = 0
    missing = []
    while unchecked and time.monotonic() < deadline:
        id = unchecked.pop()
        row = plane.get(id)
        if row is None or row["state"] not in TERMINAL or (row["finished_at"] or 0.0) > finished_before:
            continue
        if "private" in row:
            continue
        found = _look_for_files(plane, id, has)
        lacking = [name for name, is_present in found.items() if not is_present]
        if lacking and plane.get(id) != row:  # it has been deleted or requeued meanwhile
            continue
        n_files += len(found)
        missing += [f"{name} of job {id}" for name in lacking]
    return FileCheck(n_files, missing, len(unchecked))


def _look_for_files(plane: NamespaceStore, id: str, has: Callable[[ObjectKey], bool]) -> dict[str, bool]:
    """Return whether each file of a job is present, by its name."""

    def is_present(full: str) -> bool:
        return has(ObjectKey(plane._ns, JOBS, job_key(id, full)))

    stored = StoredFacts.of(plane, id)
    envelope = stored_envelope(plane.envelope(id))
    prefix = "" if envelope is None else envelope.prefix
    found = {key: is_present(key) for key in stored.keys} if stored.is_uploaded else {}
    for file in stored.written:
        if file.content is not None:
            found[file.name] = is_present(stored.full_key(file.name, prefix))
    return found


# The notes that tell the files of a deleted job from those of a job that the database has never known. A note
# is written to the database while its job exists, and outlasts the job. A note without a job therefore proves
# that the job was deleted, by whichever process or version. A backup has no notes about later jobs.
#
# Each note is an empty journal in `RESERVED`. Its ``stem`` is JSON: the job's id, and the time of the note.


class FileNotes:
    """The notes about the jobs of one namespace. Its methods block."""

    def __init__(self, plane: NamespaceStore) -> None:
        self._plane = plane
        self._ns = plane._ns
        self._prefix = f"files-of-{hash_names(self._ns)[:32]}"

    def add(self, id: str) -> None:
        """Record that the files that a job has written until now are its own, if the job exists."""
        note = {
            "ns": RESERVED,
            "id": f"{self._prefix}-{hash_names(id)[:32]}",
            "stem": json.dumps([id, time.time()]),
            "until": time.time() + LONGEST_SPAN,
        }

        def work(tx: Transaction) -> None:
            if tx.rows("needed", {"ns": self._ns, "id": id}) and not tx.update("keep_note", note):
                tx.insert("open_journal", {**note, "n": 0, "now": time.time()})
                tx.update("keep_note", note)

        self._plane._write(work, durable=False)

    def jobs(self) -> set[str]:
        """Return the jobs that have a note."""
        return {json.loads(note.stem)[0] for note in self._notes()}

    def _notes(self) -> list[Row]:
        bounds = {"notes": RESERVED, "low": f"{self._prefix}-", "high": f"{self._prefix}."}  # "." follows "-"
        return self._plane._read(lambda tx: tx.rows("notes_between", bounds))

    def sweep(self, files: FileStore) -> set[str]:
        """Remove the files of deleted jobs, and unreferenced content. Return the unknown jobs with files."""
        noted_at: dict[str, float] = {}
        spent = []
        for note in self._notes():
            id, at = json.loads(note.stem)
            noted_at[id] = at
            if at < time.time() - _SWEPT_SECONDS and self._plane.holder(id) is None:
                spent.append({"jid": note.jid})
        unknown = set()

        def is_gone(storage: str, key: str) -> bool:
            id = job_of(key) if storage == JOBS else None
            if id is None:
                return False
            if self._plane.holder(id) is not None:
                if id not in noted_at:  # an earlier version stored this file
                    noted_at[id] = time.time()
                    self.add(id)
                return False
            record = files.find(ObjectKey(self._ns, storage, key))
            # A file that is newer than the note belongs to another job, which has reused the id.
            if record is not None and record.at > noted_at.get(id, 0.0):
                unknown.add(id)
                return False
            return True

        files.sweep(self._ns, is_gone)
        if spent:
            self._plane._write(lambda tx: tx.run_many("drop_note", spent), durable=False)
        return unknown
