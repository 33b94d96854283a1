"""The files that a server stores, by job: their sizes, and their immediate removal."""

from __future__ import annotations

import contextlib
import json
import time
from collections import defaultdict
from collections.abc import Set
from functools import cached_property
from typing import Final, NamedTuple, Self

from lakeshore.planes.files import FILES, JOBS, job_of
from lakeshore.planes.space import JobSize
from lakeshore.server import file_owners
from lakeshore.server.blobs import BlobStore, ObjectKey, hash_names

_LINK_SECONDS: Final = 60.0
"""The longest time between the touch of a content and the write of a new key that refers to it."""


class _File(NamedTuple):
    """A key, the job that it belongs to if there is one, and the time at which it was written."""

    key: ObjectKey
    job: str | None
    at: float
    is_old: bool
    """Whether it is from a release that did not record the `ObjectKey.writer`."""

    @property
    def label(self) -> str:
        """The name of the blob that has the writer of an old key. Rewriting the key might undo an upload."""
        return f"{self.key.folder}/writers/{hash_names(self.key.name, repr(self.at))}"


class JobFiles:
    """A listing of the files of one namespace, which is empty if `blobs` is None. Its methods block."""

    def __init__(self, blobs: BlobStore | None, ns: str) -> None:
        self._blobs = blobs
        self._listed_at = time.time()
        self._by_digest = defaultdict[str, list[_File]](list)
        self._size_of: dict[str, int] = {}
        if blobs is None:
            return
        folder = f"{ObjectKey(ns, '', '').folder}/keys"
        for name in blobs.names(folder):
            with contextlib.suppress(FileNotFoundError):  # it was removed meanwhile
                record = json.loads(blobs.read(f"{folder}/{name}"))
                key = ObjectKey(ns, record["storage"], record["key"], record.get("writer"))
                job = job_of(key.name) if key.storage == JOBS else None
                self._by_digest[record["digest"]].append(
                    _File(key, job, record["at"], "writer" not in record)
                )
                self._size_of[record["digest"]] = record["size"]

    def with_latest_versions(self) -> Self:
        """Count the keys for `run.read` as files of the jobs that have written them. Call this first."""
        for files in self._by_digest.values():
            twins = _jobs_by_key(files)
            for n, file in enumerate(files):
                if file_owners.common(file.key).storage == FILES:
                    files[n] = file._replace(job=self._writer_of(file, twins))
        return self

    def _writer_of(self, file: _File, twins: dict[str, str]) -> str | None:
        if not file.is_old or self._blobs is None:
            return file.key.writer
        with contextlib.suppress(FileNotFoundError):
            return twins.get(file.key.name) or str(json.loads(self._blobs.read(file.label)))
        return None  # it may be from `lakeshore put`

    def jobs_of(self, owner: str) -> set[str]:
        """Return the jobs that have written the latest versions of an owner's keys."""
        every = (file for files in self._by_digest.values() for file in files)
        return {file.job for file in every if file.job and file_owners.owner_of(file.key) == owner}

    def jobs_with_own_keys(self) -> set[str]:
        """Return the jobs that have files for `fetch`."""
        every = (file for files in self._by_digest.values() for file in files)
        return {file.job for file in every if file.job and file.key.storage == JOBS}

    @property
    def size_bytes(self) -> int:
        """The size of all files. Equal files are stored once."""
        return sum(self._size_of.values())

    @cached_property
    def sizes(self) -> dict[str, JobSize]:
        """The size of each job's files, by id."""
        sizes: dict[str, JobSize] = {}
        for digest, files in self._by_digest.items():
            owners = {file.job for file in files}
            size_bytes = self._size_of[digest]
            own_bytes = size_bytes if len(owners) == 1 else 0
            for id in filter(None, owners):
                known = sizes.get(id, JobSize(id, 0, 0))
                sizes[id] = JobSize(id, known.size_bytes + size_bytes, known.own_bytes + own_bytes)
        return sizes

    def written_before(self, moment: float) -> set[str]:
        """Return the jobs that have written all of their files before a time."""
        later = {file.job for files in self._by_digest.values() for file in files if file.at > moment}
        return {id for id in self.sizes if id not in later}

    def freed_by(self, ids: Set[str]) -> int:
        """Return the size of the files that only these jobs have."""
        return sum(self._size_of[digest] for digest in self._only_of(ids))

    def _only_of(self, ids: Set[str]) -> list[str]:
        return [digest for digest, files in self._by_digest.items() if all(file.job in ids for file in files)]

    def remove(self, ids: Set[str]) -> None:
        """Remove the keys of deleted jobs, and the content that no other key refers to."""
        if self._blobs is None:
            return
        for files in self._by_digest.values():
            twins = _jobs_by_key(files)
            for file in files:
                if file.job in ids:
                    _remove_key(self._blobs, file)
                elif file.is_old and file.key.storage == FILES and twins.get(file.key.name) in ids:
                    with self._blobs.scratch() as draft:
                        draft.write_text(json.dumps(twins[file.key.name]))
                        self._blobs.put(file.label, draft)
        for digest in self._only_of(ids):
            last = max(self._by_digest[digest], key=lambda file: file.at)
            # A content that was touched after its last key may have a new key that this listing lacks.
            since = max(last.at, self._listed_at - _LINK_SECONDS)
            self._blobs.remove(last.key.content(digest), time.time() - since)


def _jobs_by_key(files: list[_File]) -> dict[str, str]:
    """Map each key that has this content to a job that has written it."""
    return {
        file.key.name.partition("/")[2]: file.job for file in files if file.job and file.key.storage == JOBS
    }


def _remove_key(blobs: BlobStore, file: _File) -> None:
    """Remove a key, unless it has been written again since it was listed."""
    with contextlib.suppress(FileNotFoundError):
        if json.loads(blobs.read(file.key.record))["at"] == file.at:
            blobs.remove(file.key.record, 0.0)
    if file.is_old:
        blobs.remove(file.label, 0.0)
