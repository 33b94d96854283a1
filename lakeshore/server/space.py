"""The routes that show and free the space of a store, including the files that the server stores for jobs."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Set
from concurrent.futures import Future
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NamedTuple, Self, TypeVar

from lakeshore.base import hooks
from lakeshore.base.locks import Lock
from lakeshore.errors import PlaneUnavailable
from lakeshore.operations import ownership
from lakeshore.operations.left_files import Expiry, deleted_among
from lakeshore.operations.space import N_LARGEST
from lakeshore.outputs import freeing
from lakeshore.outputs.layout import Ledger
from lakeshore.planes import protocol
from lakeshore.planes.base import BasePlane
from lakeshore.planes.contract import Plane
from lakeshore.planes.deadline import in_thread
from lakeshore.planes.file_checks import CHECK_FILES, CHECK_SECONDS, FileCheck
from lakeshore.planes.files import FILES, JOBS, job_of
from lakeshore.planes.space import JobSize, Removal, Space
from lakeshore.server import access, blobs
from lakeshore.server.blobs import BlobStore, ObjectKey, hash_names
from lakeshore.server.cache import QueryCache
from lakeshore.server.context import PRODUCERS, WORKERS, Call, Routes, Rule, ServerContext, serves
from lakeshore.server.fields import (
    Fields,
    choice,
    flag,
    invocation_id,
    name,
    nested,
    seconds,
    several,
    text,
    whole,
)
from lakeshore.server.file_backups import FileNotes, check_files, is_in
from lakeshore.server.files import FileRoutes
from lakeshore.server.http import Refusal
from lakeshore.server.namespaces import COUNT_SHARE, NamespaceStore, PruningStore
from lakeshore.server.openapi import content_of
from lakeshore.states import TERMINAL

T = TypeVar("T")
_QUICK_SECONDS: Final = 0.05
"""A measurement that takes longer than this is cached."""
_PATIENCE_SECONDS: Final = 1.5
"""How long a report of the space waits for the listing of files, before it leaves the files out."""
_ANSWER_SECONDS: Final = 5.0
"""How long a request waits for the removal of files, which then continues in the background."""
_LISTING_SECONDS: Final = 3600.0
"""How long the listing of an object store may take."""
_AGE: Final = seconds("Only jobs that finished at least this many seconds ago.")
_STATES: Final = several(choice(sorted(TERMINAL)), "Only jobs in these states.", default=sorted(TERMINAL))
_DRY_RUN: Final = flag("Whether to only report what would be deleted.", default=False)
_OWNER: Final = name(
    "Only jobs of this owner, or `*` for all jobs (default: the token's user).", default=None
)
PRUNE: Final = Fields(
    older_than=_AGE,
    states=_STATES,
    owner=_OWNER,
    limit=whole("Maximum number of jobs to delete.", 0, 2**64 - 1, default=None),
)
PRUNABLE: Final = Fields(older_than=_AGE, states=_STATES, owner=_OWNER)
DELETE: Final = Fields(ids=several(invocation_id(), "The jobs to delete."), dry_run=_DRY_RUN)
SUPERSEDED: Final = Fields(dry_run=_DRY_RUN, owner=_OWNER)
UNKNOWN_FILES: Final = Fields(
    older_than=seconds("Only files that were written at least this many seconds ago."),
    dry_run=_DRY_RUN,
    quick=flag("Whether to leave out an object store, which is slow to list.", default=False),
)
LEFT_FILES: Final = Fields(
    dry_run=_DRY_RUN,
    older_than=seconds("In a dry run, count the jobs of this age as deleted.", default=None),
    states=_STATES,
    owner=_OWNER,
)
_FREED: Final = content_of(is_done=flag("Whether the server has finished."), freed_bytes=whole())
_FILE_CHECK: Final = content_of(n_files=whole(), missing=several(text()), n_unchecked=whole())
SPACE: Final = Fields(n_jobs=whole("How many of the largest jobs to list.", 0, 100, default=5))
_REMOVAL: Final = content_of(n_jobs=whole(), freed_bytes=whole(), refused=nested(Fields()))
_SIZES: Final = content_of(
    size_bytes=whole(),
    large_bytes=whole(),
    free_bytes=whole(default=None),
    disk_bytes=whole(default=None),
    largest=several(nested(Fields(id=invocation_id(), size_bytes=whole(), own_bytes=whole()))),
)
_LINK_SECONDS: Final = 60.0
"""The longest time between the touch of a content and the write of a new key that refers to it."""


class _Freeing(NamedTuple):
    """The work of a request to delete files, and the time by which its client must have asked again."""

    work: Future[int]
    wanted_until: float


def _take_owner(call: Call) -> str | None:
    """Remove the field `owner`, and return the owner whose jobs a request applies to, or None for all."""
    owner: str | None = call.body.pop("owner") or call.user
    if not access.may_change(call.token, owner):
        raise Refusal("forbidden", "a personal token needs the admin role to prune the jobs of other users.")
    return None if owner == ownership.EVERYONE else owner


def _check_delete(call: Call) -> None:
    access.check_jobs(call, call.body["ids"])


class SpaceRoutes(Routes):
    """The handlers of the routes for space."""

    def __init__(self, context: ServerContext, files: FileRoutes) -> None:
        super().__init__(context)
        self._files = files
        self._shown = functools.cache(lambda ns: _cached(lambda: self._measure(ns, N_LARGEST)))
        self._remover = functools.cache(
            lambda ns: FileRemover(context.plane(ns), lambda: self._list(ns), context.workers_root)
        )
        self._freeing: dict[tuple[str, str | None, bool, Expiry | None], _Freeing] = {}
        self._listings = functools.cache(lambda ns: _cached(lambda: self._list(ns)))

    @serves(protocol.SPACE, rule=access.READS, body=SPACE, answers=_SIZES)
    async def space(self, call: Call) -> dict[str, Any]:
        """Return the size of the store, the free space of its disk, and the namespace's largest jobs."""
        space = await self._context.read(self._measure, call.ns, call.body["n_jobs"])
        return space.to_data()

    @serves(CHECK_FILES, rule=access.READS, body=Fields(), answers=_FILE_CHECK)
    async def check_stored_files(self, call: Call) -> dict[str, Any]:
        """List the files that the newest jobs have stored, and that the storage lacks."""

        def check() -> FileCheck:
            blobs = functools.cache(lambda: self._files.blobs(is_local_only=False))
            return check_files(call.plane, lambda key: is_in(blobs(), key), seconds=CHECK_SECONDS)

        return (await self._context.use_storage(check))._asdict()

    def shown(self, ns: str) -> Space:
        """Return the space for the web page, which asks every few seconds. Blocks."""
        return self._shown(ns).get().value

    def _measure(self, ns: str, n_jobs: int) -> Space:
        """Return the space of a namespace, including its files. Blocks."""
        files = JobFiles(None, ns)
        with contextlib.suppress(PlaneUnavailable):
            files = self._listings(ns).get(_PATIENCE_SECONDS).value
        space = self._context.plane(ns).space_with_files(n_jobs, files.sizes)
        return space._replace(
            size_bytes=space.size_bytes + files.size_bytes, large_bytes=space.large_bytes + files.size_bytes
        )

    @serves(
        protocol.PRUNE,
        PRODUCERS | WORKERS,
        rule=access.IN_HANDLER,
        body=PRUNE,
        answers=content_of(count=whole()),
    )
    async def prune(self, call: Call) -> dict[str, Any]:
        """Delete old finished jobs."""
        plane = self._of_owner(call)
        count = await self._context.write(_prune, plane, **call.body)
        is_last = count != call.body["limit"]
        removal = self._remover(call.ns).remove_jobs(plane.deleted, is_last=is_last)
        if is_last:
            await asyncio.wait([asyncio.wrap_future(removal)], timeout=_ANSWER_SECONDS)
        if count:
            await self._context.write(call.plane.compact)
        return {"count": count}

    @serves(protocol.LEFT_FILES, PRODUCERS, rule=access.IN_HANDLER, body=LEFT_FILES, answers=_FREED)
    async def delete_left(self, call: Call) -> dict[str, Any]:
        """Delete the files that deleted jobs have left for later jobs. Repeat the request until `is_done`."""
        is_dry_run = call.body["dry_run"]
        expiry = None
        if is_dry_run and call.body["older_than"] is not None:
            expiry = Expiry(call.body["older_than"], frozenset(call.body["states"]))
        remover = self._remover(call.ns)
        owner = _take_owner(call)

        def free() -> int:
            blobs = self._files.blobs(is_local_only=False)
            return remover.free_left(blobs, expiry, dry_run=is_dry_run, owner=owner)

        request = (call.ns, owner, is_dry_run, expiry)
        now = time.monotonic()
        # The result of a request that its client has abandoned would be out of date.
        self._freeing = {key: each for key, each in self._freeing.items() if now < each.wanted_until}
        work = (
            self._freeing[request].work if request in self._freeing else in_thread(free, "lakeshore-storage")
        )
        self._freeing[request] = _Freeing(work, now + 3 * _ANSWER_SECONDS)
        await asyncio.wait([asyncio.wrap_future(work)], timeout=_ANSWER_SECONDS)
        if not work.done():
            return {"is_done": False, "freed_bytes": 0}
        self._freeing.pop(request, None)
        return {"is_done": True, "freed_bytes": work.result()}

    async def _jobs_with_files(self, call: Call) -> set[str]:
        """Return the call's existing jobs that have files. Other files may be of a replaced database."""

        def find() -> set[str]:
            ids = self._list(call.ns).sizes.keys() & set(call.body["ids"])
            return ids - deleted_among(call.plane, ids)

        return await self._in_storage(find, default=set())

    @serves(protocol.PRUNABLE, PRODUCERS | WORKERS, rule=access.IN_HANDLER, body=PRUNABLE, answers=_REMOVAL)
    async def prunable(self, call: Call) -> dict[str, Any]:
        """Return the number of jobs that a prune would delete, and the bytes that it would free."""
        plane = self._of_owner(call)
        removal = await self._context.read(plane.prunable, call.body["older_than"], call.body["states"])

        def measure_files() -> int:
            files = self._list(call.ns)
            return files.freed_by(plane.expired(**call.body)) if files.sizes else 0

        return _with_files(removal, await self._in_storage(measure_files, default=0))

    @serves(protocol.DELETE, PRODUCERS, rule=Rule(_check_delete), body=DELETE, answers=_REMOVAL, payload=True)
    async def delete(self, call: Call) -> dict[str, Any]:
        """Delete finished jobs by id. Ids that do not exist are ignored."""
        is_dry_run = call.body["dry_run"]
        known = await self._jobs_with_files(call)
        removal = await self._context.write(_delete, call.plane, call.body["ids"], dry_run=is_dry_run)
        ids = known - removal.refused.keys()

        def free_files() -> int:
            files = self._list(call.ns)
            if not is_dry_run:
                files.remove(deleted_among(call.plane, ids))
            return files.freed_by(ids)

        file_bytes = await self._in_storage(free_files, default=0)
        if removal.n_jobs and not is_dry_run:
            await self._context.write(call.plane.compact)
        return _with_files(removal, file_bytes)

    @serves(protocol.SUPERSEDED, PRODUCERS, rule=access.IN_HANDLER, body=SUPERSEDED, answers=_REMOVAL)
    async def drop_superseded(self, call: Call) -> dict[str, Any]:
        """Delete the large variables of the cells that have run again since."""
        removal = await self._context.write(
            self._of_owner(call).drop_superseded, dry_run=call.body["dry_run"]
        )
        return removal._asdict()

    @serves(
        protocol.UNKNOWN_FILES,
        PRODUCERS,
        rule=access.shared("delete unknown files"),
        body=UNKNOWN_FILES,
        answers=_REMOVAL,
    )
    async def delete_unknown(self, call: Call) -> dict[str, Any]:
        """Delete the large data and the files of jobs that the database does not list."""
        older_than = call.body["older_than"]
        is_dry_run = call.body["dry_run"]

        def free_files() -> int:
            files = JobFiles(self._files.blobs(is_local_only=call.body["quick"]), call.ns)
            ids = deleted_among(call.plane, files.written_before(time.time() - older_than))
            if not is_dry_run:
                files.remove(ids)
            return files.freed_by(ids)

        file_bytes = await self._context.use_storage(free_files, more_seconds=_LISTING_SECONDS)
        n_bytes = await self._context.write(call.plane.delete_unknown_files, older_than, dry_run=is_dry_run)
        return Removal(0, n_bytes + file_bytes, {})._asdict()

    def _of_owner(self, call: Call) -> PruningStore:
        return PruningStore(self._context.engine, call.ns, _take_owner(call))

    def _list(self, ns: str) -> JobFiles:
        with contextlib.suppress(OSError, ValueError):  # jobs do not depend on the storage of files
            return JobFiles(self._files.blobs(is_local_only=True), ns)
        return JobFiles(None, ns)

    async def _in_storage(self, work: Callable[[], T], *, default: T) -> T:
        """Return the result of `work`, or `default` if it fails. The daily sweep makes up for a failure."""
        with contextlib.suppress(PlaneUnavailable, OSError):
            return await self._context.use_storage(work)
        return default


def _prune(plane: Plane, **options: Any) -> int:
    with hooks.pruning_files(plane):
        return plane.prune(**options)


def _delete(plane: BasePlane, ids: list[str], *, dry_run: bool) -> Removal:
    with contextlib.nullcontext() if dry_run else hooks.pruning_files(plane):
        return plane.delete(ids, dry_run=dry_run)


def _cached(query: Callable[[], T]) -> QueryCache[T]:
    return QueryCache(query, lambda _, took: 0.0 if took < _QUICK_SECONDS else COUNT_SHARE * took)


def _with_files(removal: Removal, file_bytes: int) -> dict[str, Any]:
    return removal._replace(freed_bytes=removal.freed_bytes + file_bytes)._asdict()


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
        for entry in blobs.names(folder):
            with contextlib.suppress(FileNotFoundError):  # it was removed meanwhile
                record = json.loads(blobs.read(f"{folder}/{entry}"))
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
                if blobs.common(file.key).storage == FILES:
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
        return {file.job for file in every if file.job and blobs.owner_of(file.key) == owner}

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
