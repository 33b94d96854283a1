"""Remove the files of deleted jobs in the background, since listing a large storage outlasts a request."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from pathlib import Path

from lakeshore.base.locks import Lock
from lakeshore.errors import PlaneUnavailable
from lakeshore.operations.left_files import Expiry, deleted_among
from lakeshore.outputs import freeing
from lakeshore.outputs.layout import Ledger
from lakeshore.planes.deadline import in_thread
from lakeshore.server.blobs import BlobStore
from lakeshore.server.file_notes import FileNotes
from lakeshore.server.job_files import JobFiles
from lakeshore.server.namespaces import NamespaceStore


class FileRemover:
    """The removals of one namespace, of which one runs at a time."""

    def __init__(
        self, plane: NamespaceStore, list_files: Callable[[], JobFiles], workers_root: Path | None
    ) -> None:
        self._workers_root = workers_root
        self._plane = plane
        self._list_files = list_files
        self._turn = Lock()
        self._deleted: list[str] = []
        self._latest: Future[None] | None = None

    def remove_jobs(self, ids: Iterable[str], *, is_last: bool) -> Future[None]:
        """Begin to remove the files of jobs. Unless `is_last`, they may have to wait for the next call."""
        self._deleted.extend(ids)
        if is_last or self._latest is None or self._latest.done():
            self._latest = in_thread(self._remove_jobs, "lakeshore-storage")
        return self._latest

    def _remove_jobs(self) -> None:
        with self._turn, contextlib.suppress(PlaneUnavailable, OSError):  # the daily sweep makes up for it
            ids = {self._deleted.pop() for _ in range(len(self._deleted))}
            if not ids:
                return
            files = self._list_files()
            files.remove(deleted_among(self._plane, ids & files.sizes.keys()))  # an id may be in use again
            if ledger := self._ledger():
                freeing.discard(ledger, ids, None, is_last=True)

    def free_left(
        self, blobs: BlobStore | None, expiry: Expiry | None, *, dry_run: bool, owner: str | None = None
    ) -> int:
        """Remove the latest versions that deleted jobs have written, and return their size. Blocks.

        With `owner`, the files of other owners and those without an owner stay.
        """
        plane = self._plane
        with self._turn:
            files = JobFiles(blobs, plane._ns).with_latest_versions()
            absent = deleted_among(plane, files.sizes)
            # Without a note, a job that still has files of its own may belong to a replaced database.
            unknown = (absent & files.jobs_with_own_keys()) - FileNotes(plane).jobs()
            expired = set() if expiry is None else plane.expired(*expiry)
            ids = (absent - unknown) | expired
            if owner is not None:
                own = {id for id, each in plane.owners_of(list(expired)).items() if each == owner}
                ids &= own | files.jobs_of(owner)
            n_bytes = files.freed_by(ids)
            if not dry_run:
                files.remove(ids)
            if owner is None and (ledger := self._ledger()):
                # The workers of all namespaces have this root, but a note names only the jobs of this one.
                ours = ids | FileNotes(plane).jobs()
                n_bytes += freeing.free(
                    ledger, None, lambda jobs: deleted_among(plane, jobs & ours) | expired, dry_run=dry_run
                ).n_bytes
        return n_bytes

    def _ledger(self) -> Ledger | None:
        if self._workers_root is None:
            return None
        ledger = Ledger(self._workers_root)
        return ledger if ledger.exists() else None
