"""Measure the space of a store, and delete old jobs, chosen jobs or the variables of superseded cells."""

from __future__ import annotations

import contextlib
import heapq
import json
import re
import shutil
from collections.abc import Callable, Collection, Mapping
from functools import partial
from operator import attrgetter
from typing import Any, Final, TypeVar

from lakeshore.base import hooks, same_files
from lakeshore.errors import PlaneUnavailable, UnpackError
from lakeshore.planes.blobs import free_bytes
from lakeshore.planes.contract import LONGEST_SPAN
from lakeshore.planes.space import DROPPED_TAG, KEEP_TAG, JobSize, Removal, Space
from lakeshore.planes.store import journals
from lakeshore.planes.store.base import StoreBase
from lakeshore.planes.store.content import StoreWithContent
from lakeshore.planes.store.engine import RESERVED, Row, Transaction
from lakeshore.planes.store.lists import ALL
from lakeshore.planes.unfetched import UNFETCHED_OBSTACLE
from lakeshore.states import TERMINAL, State
from lakeshore.wire.envelope import Envelope
from lakeshore.wire.origin import is_submitted_cell

T = TypeVar("T")
Job = TypeVar("Job")
_FULL_BYTES: Final = 1024 * 1024
_CANDIDATES: Final = 3
"""How many jobs are measured for each one that is listed as large."""
_LEAST_LISTED_BYTES: Final = 100 * 1024
_ULID = re.compile("[0-7][0-9A-HJKMNP-TV-Z]{25}")
"""Matches ids that lakeshore generated, which are never reused."""
_KEEP_FENCES = 7 * 86400.0
"""How long the last fence of a pruned job with any other id is kept, in seconds."""
SUFFIX: Final = "\x02"
"""PostgreSQL's statement that prunes the journals of a job also has this character."""


class SpaceStore(StoreWithContent):
    """The methods of a plane that show and free its space."""

    _prune_batch = 100
    """The number of jobs deleted per transaction, so that other writers are not blocked for long."""

    def _space(self, n_jobs: int) -> Space:
        return self.space_with_files(n_jobs, {})

    def space_with_files(self, n_jobs: int, files: Mapping[str, JobSize]) -> Space:
        """Return `space`, and add the `files` that a server stores to the size of each job."""
        large = self._read(lambda tx: tx.rows("content_bytes", {}))[0]
        database = self._read(lambda tx: tx.rows("database_bytes", {}))[0]
        size_bytes = int(database.n + large.n - (large.in_rows if database.has_pieces else 0))
        space = Space(size_bytes, int(large.n), None, None, self._largest(n_jobs, files) if n_jobs else [])
        root = self._content_root()
        if root is not None:
            with contextlib.suppress(OSError):
                disk = shutil.disk_usage(root if root.exists() else root.parent)
                return space._replace(free_bytes=disk.free, disk_bytes=disk.total)
        return space

    def _largest(self, n_jobs: int, files: Mapping[str, JobSize]) -> list[JobSize]:
        by_size = attrgetter("size_bytes", "own_bytes", "id")
        params = {"ns": self._ns, "n": _CANDIDATES * n_jobs}
        ids = {row.id for row in self._read(lambda tx: tx.rows("large_jobs", params))}
        ids |= {job.id for job in heapq.nlargest(_CANDIDATES * n_jobs, files.values(), key=by_size)}
        jobs = []
        for id in ids:
            sizes = self._of_jobs("listed_sizes", [id])[0]
            its_files = files.get(id, JobSize(id, 0, 0))
            size_bytes = int(sizes.row_bytes + sizes.used_bytes) + its_files.size_bytes
            own_bytes = int(sizes.row_bytes + sizes.own_bytes) + its_files.own_bytes
            if sizes.n_jobs and size_bytes >= _LEAST_LISTED_BYTES:
                jobs.append(JobSize(id, size_bytes, own_bytes))
        return heapq.nlargest(n_jobs, jobs, key=by_size)

    def _prunable(self, older_than: float, states: list[str]) -> Removal:
        params = {"ns": self._ns, "cut": self._now() - older_than, "states": ",".join(states)}
        params["owner"] = self._pruned_owner
        sizes = self._read(lambda tx: tx.rows("prunable_sizes", params))[0]
        unused = self._read(lambda tx: tx.rows("unused_bytes", params))[0]
        return Removal(sizes.n_jobs, int(sizes.row_bytes + sizes.own_bytes + unused.n), {})

    def _prune(self, older_than: float, states: list[str], limit: int | None) -> int:
        cut, most, removed = self._now() - older_than, ALL if limit is None else limit, 0
        chosen: list[str] = []
        with self._freeing_space():
            for state in states:
                while removed < most:
                    batch = min(self._prune_batch, most - removed)
                    params = {"ns": self._ns, "state": state, "cut": cut, "limit": batch}
                    params["owner"] = self._pruned_owner
                    rows = self._read(lambda tx, params=params: tx.rows("prunable", params))  # type: ignore[misc]
                    if not rows:
                        break
                    removed += sum(self._in_batches(rows, lambda some, tx: self._prune_rows(tx, some, cut)))
                    chosen += [row.id for row in rows]
            if removed < len(chosen):  # some have been requeued or protected meanwhile
                chosen = list(set(chosen) - {row.id for row in self._of_jobs("listed_obstacles", chosen)})
            self._after_deleting(chosen, is_last=removed < most)
            self.content_store.prune()  # on a full disk, this makes room for the rest
            if TERMINAL.issubset(states) and removed < most and self._pruned_owner is None:
                while self._write(lambda tx: self._prune_topics(tx, cut)):
                    pass
            self._prune_rest(older_than)
        return removed

    def _prune_rest(self, older_than: float) -> None:
        """Delete any data that pruned jobs have left behind. Only some engines need this."""

    def _prune_rows(self, tx: Transaction, rows: list[Row], cut: float) -> int:
        """Delete those of the jobs that finished before `cut` and that nothing protects, and count them."""
        self._keep_fences(tx, rows)
        removed = 0
        for row in rows:
            seq, id = row.seq, row.id
            if tx.update("prune_row", {"seq": seq, "cut": cut}):
                tx.rows("prune_payload", {"seq": seq})
                tx.rows("prune_tags", {"seq": seq})
                journals = {**self._journal_ids(id), "post_mortem": id + SUFFIX}
                tx.rows("prune_frames", journals)
                tx.rows("prune_journals", journals)
                tx.rows("prune_dependencies", journals)
                removed += 1
        return removed

    def _keep_fences(self, tx: Transaction, rows: list[Row]) -> None:
        until = self._now() + _KEEP_FENCES
        tx.run_many(
            "keep_fence", [{"seq": row.seq, "until": until} for row in rows if not _ULID.fullmatch(row.id)]
        )

    def _prune_topics(self, tx: Transaction, cut: float) -> int:
        silent = tx.rows("silent_topics", {"ns": self._ns, "cut": cut})
        for topic in silent:
            tx.rows("prune_topic_frames", {"jid": topic.jid})
            tx.rows("prune_topic", {"jid": topic.jid})
        return len(silent)

    def _delete(self, ids: list[str], dry_run: bool) -> Removal:
        rows = self._of_jobs("listed_obstacles", ids)
        refused = _obstacles(rows)
        chosen = [row.id for row in rows if row.id not in refused]
        sizes = self._of_jobs("listed_sizes", chosen)[0]
        removal = Removal(len(chosen), int(sizes.row_bytes + sizes.own_bytes), refused)
        if dry_run or not chosen:
            return removal
        with self._freeing_space():
            for obstacles in self._in_batches(chosen, self._delete_rows):
                refused |= obstacles
            self.content_store.prune()
            self._after_deleting([id for id in chosen if id not in refused], is_last=True)
        return removal._replace(n_jobs=len(rows) - len(refused))

    def _after_deleting(self, ids: list[str], *, is_last: bool) -> None:
        """Delete what these jobs have outside the store. Unless `is_last`, more jobs may follow."""
        hooks.discard_versions(self, ids, is_last)

    def _delete_rows(self, ids: list[str], tx: Transaction) -> dict[str, str]:
        """Delete jobs, and return the obstacles of those that have been requeued or protected meanwhile."""
        rows = tx.rows("listed_obstacles", self._listing(ids))
        self._prune_rows(tx, rows, self._now() + LONGEST_SPAN)  # the clock may have been set back
        return _obstacles(tx.rows("listed_obstacles", self._listing(ids)))

    def _drop_superseded(self, dry_run: bool) -> Removal:
        if not dry_run:
            with self._freeing_space():
                self.content_store.prune()  # so that kernels that have died no longer keep their variables
        superseded = self._read(partial(superseded_jobs, ns=self._ns, owner=self._pruned_owner))
        rows = self._of_jobs("listed_obstacles", superseded)
        unprotected = [row.id for row in rows if _obstacle(row) is None]
        # A job stays whole if all of its data is needed elsewhere, since nothing would be gained.
        chosen = [row.id for row in self._of_jobs("listed_owners", unprotected)]
        freed_bytes = int(self._of_jobs("listed_sizes", chosen)[0].own_bytes)
        if chosen and not dry_run:
            with self._freeing_space():
                self._in_batches(chosen, self._drop_variables)
                self.content_store.prune()
        return Removal(len(chosen), freed_bytes, {})

    def _drop_variables(self, ids: list[str], tx: Transaction) -> None:
        for id in sorted(ids):
            tx.rows("needed", {"ns": self._ns, "id": id})  # on PostgreSQL, this keeps a requeue waiting
        for row in tx.rows("listed_obstacles", self._listing(ids)):
            if _obstacle(row) is None:
                tx.rows("add_tag", {"ns": self._ns, "seq": row.seq, "name": DROPPED_TAG})
                journals.drop_checkpoint(tx, self._ns, row.id)
                tx.rows("drop_job_uses", {"ns": self._ns, "id": row.id})

    def _delete_unknown_files(self, older_than: float, dry_run: bool, quick: bool) -> int:
        if dry_run:
            return sum(self.content_store.unknown_files(older_than).values())
        with self._freeing_space():
            return self.content_store.delete_unknown_files(older_than)

    def _listing(self, ids: Collection[str]) -> dict[str, Any]:
        return {"ns": self._ns, "ids": json.dumps(list(ids))}

    def _of_jobs(self, statement: str, ids: Collection[str]) -> list[Row]:
        return self._read(lambda tx: tx.rows(statement, self._listing(ids)))

    def _in_batches(self, jobs: list[Job], delete: Callable[[list[Job], Transaction], T]) -> list[T]:
        """Call `delete` in one transaction for each batch of jobs. A full disk makes the batches smaller."""
        results = []
        most = self._prune_batch
        done = 0
        while batch := jobs[done : done + most]:
            try:
                results.append(self._write(partial(delete, batch)))
                done += len(batch)
            except PlaneUnavailable:
                root = self._content_root()
                if len(batch) == 1 or root is None or free_bytes(root.parent) > _FULL_BYTES:
                    raise
                most = len(batch) // 2
                self.content_store.prune()  # frees the files of the earlier batches
        return results


def _obstacles(rows: list[Row]) -> dict[str, str]:
    reasons = {row.id: _obstacle(row) for row in rows}
    return {id: reason for id, reason in reasons.items() if reason is not None}


def _obstacle(row: Row) -> str | None:
    """Return why a row of the statement ``listed_obstacles`` must not be deleted, or None."""
    if row.state not in TERMINAL:
        return f"is {row.state}. Cancel it first, or wait until it has finished."
    if row.waiter is not None:
        return f"is needed by job {row.waiter}, which has not finished. Wait for that job, or cancel it."
    if row.is_kept:
        return f"has the tag {KEEP_TAG}. Remove the tag first."
    if row.is_unfetched:
        return UNFETCHED_OBSTACLE
    return None


def superseded_jobs(tx: Transaction, ns: str, owner: str | None = None) -> list[str]:
    """Return the ids of the superseded jobs, optionally of one `owner`.

    A cell is known by the id that the front end gives it, which outlasts edits. A cell without a lasting id
    is known by its code. Two cells of a notebook may have the same code, so an id takes precedence.
    """
    succeeded: set[tuple[object, ...]] = set()
    ids = []
    for job in tx.rows("cell_jobs", {"ns": ns}):
        envelope = _envelope_of_cell(tx, ns, job.id) if owner in (None, job.owned_by) else None
        if envelope is None:
            continue
        origin = envelope.cfg["origin"]
        machine = "this one" if same_files.is_listed(origin.get("machine")) else origin.get("machine")
        notebook: tuple[str, ...] = (str(machine), str(origin.get("folder")), str(origin.get("notebook")))
        notebook += (job.owned_by or "",)  # two members may run one shared notebook
        if not origin.get("notebook"):  # notebooks without a name can only be told apart by their kernels
            notebook += (envelope.cfg["process"],)
        cell_id = origin.get("cell_id")
        by_code = (*notebook, job.code)
        keys: set[tuple[object, ...]]
        if not isinstance(cell_id, str):
            keys = {by_code}
        elif cell_id.startswith("vscode-notebook-cell:"):
            # These ids are numbers within the open document, so they may differ in the next session.
            keys = {by_code, (envelope.cfg["process"], cell_id)}
        else:
            keys = {(*notebook, cell_id)}
        if not keys.isdisjoint(succeeded):
            ids.append(job.id)
        if job.state == State.SUCCEEDED:
            succeeded |= {by_code, *keys}
    return ids


def _envelope_of_cell(tx: Transaction, ns: str, id: str) -> Envelope | None:
    """Return a job's envelope, or None if the job is gone or is no cell. Users may give any tag to a job."""
    for row in tx.rows("find_id", {"ns": ns, "id": id}):
        with contextlib.suppress(UnpackError):
            envelope = Envelope.from_bytes(row.envelope or b"", copy=False)
            match envelope.cfg:
                case {"process": str(), "origin": dict()} if not is_submitted_cell(envelope.cfg):
                    return envelope
    return None


# The frames of a job's last error, which are stored in a journal that no client can name. They contain local
# variables, so a server must be able to show them only to the job's owner.


class PostMortemStore(StoreBase):
    """The part of a store that keeps one post-mortem for each job."""

    def _save_post_mortem(self, inv_id: str, worker_id: str, fence: int | None, data: bytes) -> None:
        claim = {**self._claim_params(inv_id, worker_id, fence), "any_worker": False}

        def work(tx: Transaction) -> None:
            self._check_claim(tx, claim)
            params = {"ns": self._ns, "id": inv_id + SUFFIX, "stem": inv_id, "n": 1, "now": self._now()}
            found = tx.rows("journal", params)
            jid = found[0].jid if found else tx.insert("open_journal", params)
            tx.rows("trim", {"jid": jid, "seq": 1})
            tx.rows("put_frame", {"jid": jid, "seq": 0, "body": data})

        self._write(work, durable=False)

    def _post_mortem(self, inv_id: str) -> tuple[bytes, bool] | None:
        params = {"ns": self._ns, "id": inv_id + SUFFIX, "stem": inv_id, "notes": RESERVED}

        def read(tx: Transaction) -> tuple[bytes, bool] | None:
            for journal in tx.rows("journal", params):
                for _, data in tx.frames({"jid": journal.jid, "since": -1, "last": 0}, 1)[0]:
                    return bytes(data), self.trusted and bool(tx.rows("is_own_journal", params))
            return None

        return self._read(read)
