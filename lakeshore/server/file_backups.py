"""Put the files of a server's storage into a backup of its store, and put them back after a restore."""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import os
import re
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.planes.files import JOBS
from lakeshore.planes.sqlite.backup_blobs import BLOB_PREFIX, BlobWriter, writing_blobs
from lakeshore.planes.store.engine import RESERVED, Row, Transaction
from lakeshore.planes.store.jobs import Store
from lakeshore.server.blobs import BlobStore, ObjectKey, blob_store_at
from lakeshore.server.missing_files import check_files, is_in
from lakeshore.server.namespaces import NamespaceStore, SystemStore
from lakeshore.server.storage_place import find_place
from lakeshore.server.tokens import EVERYWHERE, Tokens

_log = logging.getLogger("lakeshore.server")
_NAMESPACE: Final = re.compile("[0-9a-f]{64}")
_BLOB: Final = re.compile(r"[0-9a-f]{64}/(keys|writers|contents/[0-9a-f]{2})/[0-9a-f]{64}")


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
