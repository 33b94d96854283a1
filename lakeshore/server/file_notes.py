"""The notes that tell the files of a deleted job from those of a job that the database has never known.

A note is written to the database while its job exists, and outlasts the job. A note without a job therefore
proves that the job was deleted, by whichever process or version. A backup has no notes about later jobs.

Each note is an empty journal in `RESERVED`. Its ``stem`` is JSON: the job's id, and the time of the note.
"""

from __future__ import annotations

import json
import time
from typing import Final

from lakeshore.planes.contract import LONGEST_SPAN
from lakeshore.planes.files import JOBS, job_of
from lakeshore.planes.store.engine import RESERVED, Row, Transaction
from lakeshore.server.blobs import FileStore, ObjectKey, hash_names
from lakeshore.server.namespaces import NamespaceStore

_SWEPT_SECONDS: Final = 2 * 86400.0
"""A sweep leaves the files of the last day, so it must leave their notes too."""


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
