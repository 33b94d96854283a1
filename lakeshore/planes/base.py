"""`BasePlane`: argument validation for all of lakeshore's planes, and their optional capabilities."""

# ruff: noqa: D102 - the methods of `Plane` take their docstrings from it

from __future__ import annotations

import contextlib
import math
import time
import zlib
from abc import abstractmethod
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, cast

from lakeshore import wire
from lakeshore.errors import DispatchError, NotSupported, PlaneUnavailable, WaitTimeout
from lakeshore.install import install_command
from lakeshore.planes.contract import (
    SEQ_LIMIT,
    Claimed,
    ClaimSpec,
    Ended,
    Ending,
    JobRow,
    Need,
    Plane,
    Submission,
    WorkerRow,
    check_bytes,
    check_claim,
    check_held,
    check_id,
    check_name,
    check_number,
    check_order,
    check_seq,
    check_span,
    check_spec,
    check_state,
    check_submission,
    check_tags,
    check_wait,
    check_whole,
    check_writer,
    ids_of,
    linked,
)
from lakeshore.planes.holders import Holder
from lakeshore.planes.limits import Limits, NameLimits, check_changes
from lakeshore.planes.search import Listing, Search
from lakeshore.states import TERMINAL, State
from lakeshore.wire.codecs import CONTENT_MARK

if TYPE_CHECKING:
    from lakeshore.inventory import Inventory
    from lakeshore.planes.content.store import ContentStore
    from lakeshore.planes.health import Finding, Measure
    from lakeshore.planes.remote import RemotePlane
    from lakeshore.planes.schedules import Schedule
    from lakeshore.planes.space import Removal, Space
    from lakeshore.planes.workers import DescribedWorker


ANSWER_BYTES: Final = 4 * 1024 * 1024
"""The approximate maximum size of one result of `newest`."""
FRAME_BYTES: Final = 4096
"""The largest frame that `newest` returns."""
ENVELOPE_BYTES: Final = 4 * 1024 * 1024
"""The largest envelope that `newest` returns in full."""
OUTLINED_BYTES: Final = 64 * 1024 * 1024
"""The largest envelope for which `newest` returns an outline."""


def small_envelope(data: bytes) -> bytes | None:
    """Return an envelope as `newest` does: in full, as an outline, or as None, depending on its size."""
    if len(data) <= ENVELOPE_BYTES:
        return data
    from lakeshore.wire.arguments import outline  # imported lazily to keep submitting fast

    return outline(data) if len(data) <= OUTLINED_BYTES else None


class Newest(NamedTuple):
    """The changes in many jobs and journals, as returned by `BasePlane.newest`.

    Attributes
    ----------
    rows : dict
        The version and the row of each changed job, by id. The row is None if the job does not exist.
    journals : dict
        The ``(seq, frame)`` pairs after the cursor of each journal, by id.
    is_all : bool
        False if the result was truncated because of its size. The next call returns more.
    """

    rows: dict[str, tuple[int, JobRow | None]]
    journals: dict[str, list[tuple[int, bytes]]]
    is_all: bool = True


class BasePlane(Plane):
    """The base class of lakeshore's planes.

    Each public method validates its arguments and then calls a private method, which a subclass implements
    without validating again. The private methods behind `Plane` are abstract. The remaining methods are
    optional capabilities, whose defaults either fall back on the methods of `Plane` or raise `NotSupported`.
    """

    # The methods of `Plane`, where they are documented.

    def submit(
        self,
        queue: str,
        envelope: bytes,
        *,
        id: str,
        key: str | None = None,
        priority: float = 0.0,
        parent: str | None = None,
        delay: float = 0.0,
        after: Iterable[str] = (),
        after_any: Iterable[str] = (),
        tags: Iterable[str] = (),
    ) -> str:
        job = check_submission(
            Submission(
                envelope=envelope,
                id=id,
                key=key,
                priority=priority,
                parent=parent,
                delay=delay,
                after=ids_of(after, "after"),
                after_any=ids_of(after_any, "after_any"),
                tags=check_tags(tags),
            )
        )
        return self._submit(check_name(queue, "queue"), job)

    def submit_many(self, queue: str, items: Iterable[Submission]) -> list[str]:
        check_name(queue, "queue")
        jobs = [check_submission(item) for item in items]
        check_order(jobs)
        return self._submit_many(queue, jobs) if jobs else []

    def claim(
        self,
        queue: str,
        worker_id: str,
        *,
        kind: str = "fifo",
        temperature: float = 1.0,
        lease: float = 30.0,
        wait: float = 0.0,
    ) -> Claimed | None:
        spec = check_claim(ClaimSpec(queue, kind, temperature, lease), worker_id, 1, wait)
        claims = self._claim_many(spec, worker_id, 1, wait)
        return _with_link(self, claims[0]) if claims else None

    def claim_many(
        self,
        queue: str,
        worker_id: str,
        n: int,
        *,
        kind: str = "fifo",
        temperature: float = 1.0,
        lease: float = 30.0,
        wait: float = 0.0,
    ) -> list[Claimed]:
        spec = check_claim(ClaimSpec(queue, kind, temperature, lease), worker_id, n, wait)
        return [_with_link(self, each) for each in self._claim_many(spec, worker_id, n, wait)]

    def heartbeat(
        self, inv_id: str, worker_id: str, *, lease: float = 30.0, fence: int | None = None
    ) -> None:
        claim = check_held(inv_id, worker_id, fence)
        self._heartbeat(*claim, check_span(lease, "lease"))

    def ack(
        self,
        inv_id: str,
        worker_id: str,
        *,
        result: bytes | None = None,
        fence: int | None = None,
        frame: bytes | None = None,
        next: ClaimSpec | None = None,
    ) -> Claimed | None:
        claim = check_held(inv_id, worker_id, fence)
        return self._ack(
            *claim,
            result=None if result is None else check_bytes(result, "result"),
            frame=None if frame is None else check_bytes(frame, "frame"),
            next=None if next is None else check_spec(next),
        )

    def nack(
        self,
        inv_id: str,
        worker_id: str,
        *,
        error: str | dict[str, Any],
        retry: bool = True,
        delay: float = 0.0,
        fence: int | None = None,
        frame: bytes | None = None,
        next: ClaimSpec | None = None,
    ) -> Claimed | None:
        claim = check_held(inv_id, worker_id, fence)
        if retry and frame is not None:
            raise ValueError(
                "nack() cannot take a frame when retry=True. The frame would mark the end of the job's "
                "journal (its stored output), so the next attempt could not write to the journal. Omit the "
                "frame argument, or pass retry=False."
            )
        if not isinstance(error, (str, dict)):
            raise ValueError(f"error: expected a str or a dict, got {type(error).__name__}.")
        return self._nack(
            *claim,
            error=error,
            retry=bool(retry),
            delay=check_span(delay, "delay"),
            frame=None if frame is None else check_bytes(frame, "frame"),
            next=None if next is None else check_spec(next),
        )

    def release(self, inv_id: str, worker_id: str, *, fence: int | None = None) -> None:
        self._release(*check_held(inv_id, worker_id, fence))

    def cancel(self, inv_id: str) -> bool:
        return self._cancel(check_id(inv_id))

    def requeue(self, inv_id: str, *, resume: bool = False) -> bool:
        return self._requeue(check_id(inv_id), bool(resume))

    def get(self, inv_id: str) -> JobRow | None:
        row = self._get(check_id(inv_id))
        if row is not None and (result := row.get("result")):
            row["result"] = linked(self, result)
        return row

    def envelope(self, inv_id: str) -> bytes | None:
        data = self._envelope(check_id(inv_id))
        return None if data is None else linked(self, data)

    def result(self, inv_id: str, *, timeout: float | None = 30.0, poll: float | None = None) -> bytes:
        result = self._result(check_id(inv_id), *check_wait(timeout, poll))
        return linked(self, result, f"the result of {inv_id}")

    def count(self, queue: str, state: str = State.QUEUED) -> int:
        return self._count(check_name(queue, "queue"), check_state(state))

    def queues(self) -> dict[str, dict[str, int]]:
        return self._queues()

    def invocations(
        self,
        queue: str | None = None,
        *,
        state: str | None = None,
        limit: int = 100,
        before: str | None = None,
        tags: Iterable[str] = (),
        name: str | None = None,
        args: Mapping[str, Any] | None = None,
        since: float | None = None,
        until: float | None = None,
    ) -> list[JobRow]:
        search = Search(
            queue=None if queue is None else check_name(queue, "queue"),
            state=None if state is None else check_state(state),
            tags=check_tags(tags),
            name=None if name is None else check_name(name, "name"),
            args=_packed(args) if args else {},
            since=None if since is None else check_number(since, "since"),
            until=None if until is None else check_number(until, "until"),
        )
        before = None if before is None else check_id(before, "before")
        return self._invocations(search, check_whole(limit, "limit", 0), before)

    def workers(self, queue: str | None = None) -> list[WorkerRow]:
        return self._workers(None if queue is None else check_name(queue, "queue"))

    def journal_append(
        self,
        inv_id: str,
        seq: int | None,
        frame_bytes: bytes,
        *,
        final: bool = False,
        worker_id: str | None = None,
        fence: int | None = None,
    ) -> int:
        frame = check_bytes(frame_bytes, "frame")
        if seq is not None:
            check_seq(seq)
        check_writer(inv_id, worker_id, fence)
        return self._journal_append(inv_id, seq, frame, bool(final), worker_id, fence)

    def journal_extend(
        self,
        inv_id: str,
        frames: Sequence[bytes],
        *,
        worker_id: str | None = None,
        fence: int | None = None,
    ) -> int:
        checked = [check_bytes(frame, "frame") for frame in frames]
        check_writer(inv_id, worker_id, fence)
        return self._journal_extend(inv_id, checked, worker_id, fence) if checked else -1

    def journal_read(
        self, inv_id: str, *, since: int = -1, timeout: float | None = 30.0, poll: float | None = None
    ) -> Iterator[tuple[int, bytes]]:
        check_name(inv_id, "journal id")
        frames = self._journal_read(inv_id, check_whole(since, "since", -1), *check_wait(timeout, poll))
        return _linked_frames(self, frames)

    def journal_trim(self, inv_id: str, *, keep_last: int = 0) -> int:
        check_name(inv_id, "journal id")
        return self._journal_trim(inv_id, check_whole(keep_last, "keep_last", 0))

    def prune(
        self, *, older_than: float, states: Iterable[str] = tuple(sorted(TERMINAL)), limit: int | None = None
    ) -> int:
        seconds = check_number(older_than, "older_than", minimum=0)
        chosen = _finished_states(states)
        return self._prune(seconds, chosen, None if limit is None else check_whole(limit, "limit", 0))

    # Optional capabilities.

    @property
    def path(self) -> Path | None:
        """The SQLite file of this plane, or None if it has none."""
        return None

    @property
    def in_memory(self) -> bool:
        """Whether only this process can use the plane."""
        return False

    @property
    def remote(self) -> RemotePlane | None:
        """The plane itself if it is the client of a control plane, and None otherwise."""
        return None

    @property
    def content_store(self) -> ContentStore | None:
        """The deduplicating store for large data. Without one, envelopes, frames and results contain it."""
        return None

    @property
    def is_gone(self) -> bool:
        """Whether the file of this plane was deleted, moved or replaced since it was opened."""
        return False

    def is_own(self, source: str, *, is_result: bool = False) -> bool:
        """Return whether only this user wrote the journal `source` or, with `is_result`, that job's result.

        This requires a trusted plane, and that none of the data was written through a server. Call this
        method after reading the data.
        """
        return self.trusted

    def variables(self) -> dict[str, str]:
        """Return the environment variables that let another process open this plane, if there are any.

        They may contain a token or a password. A file with a non-default name also requires `path`.
        """
        return {}

    def would_take(self, worker_id: str, inv_id: str) -> bool:
        """Return whether a worker accepts a job in its queue. Some SQLite workers accept only a subset."""
        return True

    def has_jobs_for(self, worker_id: str, queue: str) -> bool:
        """Return whether the queue contains a job that this worker accepts, even if it is not due yet."""
        return self.count(queue, State.QUEUED) > 0

    def describe_worker(self, worker_id: str, inventory: Inventory | None) -> None:
        """Send an inventory with the future claims of a worker, or stop doing so. This does not block."""

    def described_workers(self, queue: str) -> list[DescribedWorker]:
        """Return the workers of a queue that have reported an inventory, and poll for jobs or run one.

        Raises
        ------
        NotSupported
            If the plane is a control plane that is too old.
        """
        return []

    def listings(self, wanted: Sequence[Listing]) -> list[list[JobRow]]:
        """Return the jobs of each listing. They are read in order, and a control plane gets one request."""
        return [
            self.invocations(each.queue, state=each.state, limit=each.limit, tags=each.tags)
            for each in wanted
        ]

    def holders(self) -> list[Holder]:
        """Return the living workers that keep a notebook's process.

        Like the next three methods, this raises `NotSupported` on a control plane that is too old.
        """
        return []

    def report_holder(self, holder: Holder) -> bool:
        """Record that a slot keeps a process, and return whether it was released. The record expires."""
        return False

    def forget_holder(self, queue: str, worker_id: str) -> None:
        """Record that a slot no longer keeps a process."""

    def release_holder(self, queue: str, worker_id: str, process: str) -> bool:
        """Ask a slot to end a process that it keeps. Return False if it keeps no such process."""
        return False

    def checks(self) -> Iterable[Finding]:
        """Check the resources that this plane depends on, for `lakeshore doctor`."""
        return ()

    def compact(self) -> None:
        """Reclaim the disk space of deleted jobs, if that is worthwhile and possible from this process."""

    def space(self, n_jobs: int = 5) -> Space:
        """Return the size of the store, the free space of its disk, and up to `n_jobs` of its largest jobs.

        Like the next four methods, this raises `NotSupported` on a control plane that is too old.
        """
        return self._space(check_whole(n_jobs, "n_jobs", 0))

    def prunable(self, older_than: float, states: Iterable[str] = tuple(sorted(TERMINAL))) -> Removal:
        """Return what `prune` would delete."""
        return self._prunable(check_number(older_than, "older_than", minimum=0), _finished_states(states))

    def delete(self, ids: Iterable[str], *, dry_run: bool = False) -> Removal:
        """Delete finished jobs as `prune` does, but by id. Ids that do not exist are ignored."""
        return self._delete(list(dict.fromkeys(ids_of(ids, "ids"))), bool(dry_run))

    def drop_superseded(self, *, dry_run: bool = False) -> Removal:
        """Delete the large variables and snapshots of the cells that have succeeded again since.

        The jobs stay, and get the tag `planes.space.DROPPED_TAG`. Data that anything else uses stays too.
        """
        return self._drop_superseded(bool(dry_run))

    def delete_unknown_files(self, older_than: float, *, dry_run: bool = False, quick: bool = False) -> int:
        """Delete the large data and stored files that the database does not list, and return their size.

        With `quick`, a server leaves out the files in an object store, which is slow to list.
        """
        seconds = check_number(older_than, "older_than", minimum=0)
        return self._delete_unknown_files(seconds, bool(dry_run), bool(quick))

    def measures(self) -> Iterable[Measure]:
        """Return measurements of the store, for a server's metrics."""
        return ()

    def end_many(
        self,
        worker_id: str,
        endings: Sequence[tuple[Claimed, Ending]],
        *,
        next: ClaimSpec | None = None,
        n: int = 1,
    ) -> Ended:
        """Complete several jobs and claim up to `n` others, in one transaction if the plane supports that.

        Each job is completed as by `ack`, `nack` or `release`, even if another completion is rejected. Like
        those methods, this one is safe to retry.

        If `n` is greater than 1, the jobs are claimed as a batch, for a worker that runs them sequentially.
        As soon as one job takes longer than a few milliseconds, the worker releases the jobs that it has not
        started, and calls `heartbeat` for the running job, which tells the plane that the job has started.
        Until then, a job in a batch is counted as queued, and an expired lease counts as neither an attempt
        nor a loss. Such a job can be cancelled. A job whose lease has expired is never claimed in a batch.

        The default implementation completes the jobs one at a time, and claims at most one job.
        """
        return end_each(self, worker_id, endings, next)

    def checkpoint(
        self,
        inv_id: str,
        worker_id: str,
        *,
        frame: bytes | None,
        pieces: int = 0,
        fence: int | None = None,
    ) -> None:
        """Store a checkpoint of a running job, replacing the previous one.

        Reading the journal ``inv_id + ".checkpoint"`` from the start returns the checkpoint's frames,
        followed by a marker frame that the plane adds. When the job is claimed again, the values that it
        yielded after the checkpoint are deleted. The next attempt yields them again, with the same sequence
        numbers.

        Parameters
        ----------
        frame : bytes or None
            The last frame of the checkpoint. None deletes the checkpoint and restarts the job's values. None
            together with `pieces` deletes only the frames of a checkpoint that failed partway.
        pieces : int
            The number of frames of this checkpoint that were already appended to that journal, default 0.

        Raises
        ------
        ClaimLost
            If the job is not running under this claim.
        NotSupported
            If this plane does not store checkpoints.
        """
        claim = check_held(inv_id, worker_id, fence)
        frame = None if frame is None else check_bytes(frame, "frame")
        self._store_checkpoint(*claim, frame, check_whole(pieces, "pieces", 0))

    def cut_log(
        self, inv_id: str, worker_id: str, *, after: int, before: int, fence: int | None = None
    ) -> None:
        """Delete the frames of a running job's log between two sequence numbers, both exclusive.

        The numbers of the deleted frames are not used again.

        Raises
        ------
        ClaimLost
            If the job is not running under this claim.
        NotSupported
            If this plane cannot delete frames of a log.
        """
        claim = check_held(inv_id, worker_id, fence)
        after = min(check_whole(after, "after", -1), SEQ_LIMIT - 1)
        before = min(check_whole(before, "before", 0), SEQ_LIMIT - 1)
        self._cut_log(*claim, after, before)

    def newest(self, rows: Mapping[str, int | None], journals: Mapping[str, int], *, most: int) -> Newest:
        """Return the rows that have changed, and a sample of the new frames of each journal.

        This is meant for callers that watch many jobs and do not need every value.

        Parameters
        ----------
        rows : mapping
            For each job id, the version that the previous call returned. Pass None in the first call, and the
            row also includes the ``"envelope"``. An envelope larger than `ENVELOPE_BYTES` is replaced by an
            outline, and one larger than `OUTLINED_BYTES` by None.
        journals : mapping
            For each journal id, the cursor, or -1 for the start. Frames of earlier attempts are ignored.
        most : int
            The maximum number of frames per journal, at least 2. Half of them are the newest frames, and the
            others are evenly spaced among the earlier ones, starting with the first. Frames larger than
            `FRAME_BYTES` are omitted.

        Raises
        ------
        NotSupported
            If the plane is a control plane that is too old.
        """
        return self._read_newest(rows, journals, check_whole(most, "most", 2))

    def withdraw(self, inv_id: str) -> bool:
        """Cancel a job only if no worker has ever claimed it. True guarantees that the job has not started.

        Stores do this atomically. Other planes check first and then cancel, so they may also cancel a job
        that is claimed in between. In that case they return False.
        """
        return self._withdraw_job(check_id(inv_id))

    def needs(self, inv_id: str) -> list[Need]:
        """Return the dependencies of a job with their states, including those that have finished."""
        return self._read_needs(check_id(inv_id))

    def tag(self, inv_id: str, add: Iterable[str] = (), remove: Iterable[str] = ()) -> list[str]:
        """Add tags to a job and remove others, and return the resulting tags.

        Raises
        ------
        ValueError
            If a tag is invalid.
        DispatchError
            If the job would have more than 32 tags.
        UnknownInvocation
            If no job has this id.
        """
        return self._change_tags(check_id(inv_id), check_tags(add), check_tags(remove))

    def limits(self, queue: str | None = None) -> dict[str, Limits]:
        """Return the limits of one queue or of all queues, by queue. Queues without limits are omitted."""
        return self._read_limits(None if queue is None else check_name(queue, "queue"))

    def set_limits(self, queue: str, limits: Limits) -> None:
        """Limit or pause a queue for all workers of the store. The limits of job names are not changed."""
        self._set_limits(check_name(queue, "queue"), limits)

    def change_limits(self, queue: str, changes: Mapping[str, Any], name: str | None = None) -> None:
        """Change some of a queue's ``running``, ``per_minute`` and ``paused``, or the first two of a name.

        Stores do this in one transaction, so concurrent changes are not lost. Other planes read, then write.
        """
        check_name(queue, "queue")
        if name is not None:
            check_name(name, "name")
        check_changes(changes, name)
        self._change_limits(queue, changes, name)

    def set_name_limits(self, queue: str, name: str, limits: NameLimits) -> None:
        """Limit the jobs with a given name in a queue. ``NameLimits()`` removes their limits."""
        self._set_name_limits(check_name(queue, "queue"), check_name(name, "name"), limits)

    def schedules(self) -> list[Schedule]:
        """Return all schedules, sorted by name."""
        raise _not_supported("schedules")

    def set_schedule(self, schedule: Schedule) -> float:
        """Add a schedule, or replace the one with the same name, and return its next scheduled time.

        Raises
        ------
        ValueError
            If the cron expression or the time zone is invalid, or if the expression never matches.
        """
        return self._set_schedule(_check_schedule(schedule))

    def swap_schedule(self, schedule: Schedule, expected: bytes | None) -> float | None:
        """Call `set_schedule` only if the stored schedule with the same name has the envelope `expected`.

        If `expected` is None, no such schedule may exist. If the condition does not hold, nothing changes and
        None is returned. Stores do this in one transaction. Other planes read, then write.
        """
        return self._swap_schedule(_check_schedule(schedule), expected)

    def pause_schedule(self, name: str, paused: bool = True) -> bool:
        """Pause a schedule, or resume it from its next scheduled time. Return False if it does not exist.

        Stores do this in one transaction. Other planes read, then write.
        """
        return self._pause_schedule(check_name(name, "name"), paused)

    def remove_schedule(self, name: str) -> bool:
        """Remove a schedule but keep its jobs. Return False if it does not exist."""
        return self._remove_schedule(check_name(name, "name"))

    def submit_due(self) -> float:
        """Submit the jobs of schedules that are due. Any number of workers and servers may call this.

        Returns
        -------
        float
            Seconds until the next schedule is due, or infinity if there is none.
        """
        return math.inf

    # The defaults of the optional capabilities. They call public methods, which a subclass may override.

    def _store_checkpoint(
        self, inv_id: str, worker_id: str, fence: int | None, frame: bytes | None, pieces: int
    ) -> None:
        raise _not_supported("checkpoint")

    def _cut_log(self, inv_id: str, worker_id: str, fence: int | None, after: int, before: int) -> None:
        raise _not_supported("cut_log")

    def _read_newest(self, rows: Mapping[str, int | None], journals: Mapping[str, int], most: int) -> Newest:
        return newest_of_each(self, rows, journals, most=most)

    def _withdraw_job(self, inv_id: str) -> bool:
        def is_unclaimed(state: State) -> bool:
            row = self.get(inv_id)
            return row is not None and row["state"] == state and not row.get("fence") and not row["attempt"]

        return is_unclaimed(State.QUEUED) and self.cancel(inv_id) and is_unclaimed(State.CANCELLED)

    def _space(self, n_jobs: int) -> Space:
        raise _not_supported("space")

    def _prunable(self, older_than: float, states: list[str]) -> Removal:
        raise _not_supported("prunable")

    def _delete(self, ids: list[str], dry_run: bool) -> Removal:
        raise _not_supported("delete")

    def _drop_superseded(self, dry_run: bool) -> Removal:
        raise _not_supported("drop_superseded")

    def _delete_unknown_files(self, older_than: float, dry_run: bool, quick: bool) -> int:
        raise _not_supported("delete_unknown_files")

    def _read_needs(self, inv_id: str) -> list[Need]:
        raise _not_supported("needs")

    def _change_tags(self, inv_id: str, add: tuple[str, ...], remove: tuple[str, ...]) -> list[str]:
        raise _not_supported("tag")

    def _read_limits(self, queue: str | None) -> dict[str, Limits]:
        raise _not_supported("limits")

    def _set_limits(self, queue: str, limits: Limits) -> None:
        raise _not_supported("set_limits")

    def _change_limits(self, queue: str, changes: Mapping[str, Any], name: str | None) -> None:
        before = self.limits(queue).get(queue, Limits())
        if name is None:
            self.set_limits(queue, replace(before, **changes))
        else:
            self.set_name_limits(queue, name, replace(before.names.get(name, NameLimits()), **changes))

    def _set_name_limits(self, queue: str, name: str, limits: NameLimits) -> None:
        raise _not_supported("set_name_limits")

    def _set_schedule(self, schedule: Schedule) -> float:
        raise _not_supported("set_schedule")

    def _swap_schedule(self, schedule: Schedule, expected: bytes | None) -> float | None:
        stored = {each.name: each.envelope for each in self.schedules()}
        return self.set_schedule(schedule) if stored.get(schedule.name) == expected else None

    def _pause_schedule(self, name: str, paused: bool) -> bool:
        for schedule in self.schedules():
            if schedule.name == name:
                self.set_schedule(replace(schedule, paused=paused))
                return True
        return False

    def _remove_schedule(self, name: str) -> bool:
        raise _not_supported("remove_schedule")

    # What every subclass implements.

    @abstractmethod
    def _submit(self, queue: str, job: Submission) -> str: ...

    @abstractmethod
    def _submit_many(self, queue: str, jobs: list[Submission]) -> list[str]: ...

    @abstractmethod
    def _claim_many(self, spec: ClaimSpec, worker_id: str, n: int, wait: float) -> list[Claimed]: ...

    @abstractmethod
    def _heartbeat(self, inv_id: str, worker_id: str, fence: int | None, lease: float) -> None: ...

    @abstractmethod
    def _ack(
        self,
        inv_id: str,
        worker_id: str,
        fence: int | None,
        *,
        result: bytes | None,
        frame: bytes | None,
        next: ClaimSpec | None,
    ) -> Claimed | None: ...

    @abstractmethod
    def _nack(
        self,
        inv_id: str,
        worker_id: str,
        fence: int | None,
        *,
        error: str | dict[str, Any],
        retry: bool,
        delay: float,
        frame: bytes | None,
        next: ClaimSpec | None,
    ) -> Claimed | None: ...

    @abstractmethod
    def _release(self, inv_id: str, worker_id: str, fence: int | None) -> None: ...

    @abstractmethod
    def _cancel(self, inv_id: str) -> bool: ...

    @abstractmethod
    def _requeue(self, inv_id: str, resume: bool) -> bool: ...

    @abstractmethod
    def _get(self, inv_id: str) -> JobRow | None: ...

    @abstractmethod
    def _envelope(self, inv_id: str) -> bytes | None: ...

    @abstractmethod
    def _result(self, inv_id: str, timeout: float | None, poll: float | None) -> bytes: ...

    @abstractmethod
    def _count(self, queue: str, state: str) -> int: ...

    @abstractmethod
    def _queues(self) -> dict[str, dict[str, int]]: ...

    @abstractmethod
    def _invocations(self, search: Search, limit: int, before: str | None) -> list[JobRow]: ...

    @abstractmethod
    def _workers(self, queue: str | None) -> list[WorkerRow]: ...

    @abstractmethod
    def _journal_append(
        self,
        journal: str,
        seq: int | None,
        frame: bytes,
        final: bool,
        worker_id: str | None,
        fence: int | None,
    ) -> int: ...

    @abstractmethod
    def _journal_extend(
        self, journal: str, frames: list[bytes], worker_id: str | None, fence: int | None
    ) -> int: ...

    @abstractmethod
    def _journal_read(
        self, journal: str, since: int, timeout: float | None, poll: float | None
    ) -> Iterator[tuple[int, bytes]]: ...

    @abstractmethod
    def _journal_trim(self, journal: str, keep_last: int) -> int: ...

    @abstractmethod
    def _prune(self, older_than: float, states: list[str], limit: int | None) -> int: ...


def _finished_states(states: Iterable[str]) -> list[str]:
    chosen = sorted({check_state(state) for state in ([states] if isinstance(states, str) else states)})
    if not TERMINAL.issuperset(chosen):
        raise ValueError(
            "only finished jobs can be pruned, so states may only contain "
            f"{', '.join(sorted(TERMINAL))}; got {chosen}."
        )
    return chosen


def _not_supported(method: str) -> NotSupported:
    return NotSupported(
        f"this store or control plane does not support the method {method}. Upgrade its server: "
        f"{install_command(upgrade=True)}"
    )


def end_each(
    plane: Plane, worker_id: str, endings: Sequence[tuple[Claimed, Ending]], next: ClaimSpec | None
) -> Ended:
    """Complete jobs one at a time with `ack`, `nack` and `release`. The last call claims the next job."""
    claims: list[Claimed | None] = []
    refused: dict[str, DispatchError] = {}
    for claimed, ending in endings:
        claim: dict[str, Any] = {"inv_id": claimed.id, "worker_id": worker_id, "fence": claimed.fence}
        following = next if claimed is endings[-1][0] else None
        try:
            if ending.verb == "ack":
                claims.append(plane.ack(**claim, result=ending.result, frame=ending.frame, next=following))
            elif ending.verb == "nack":
                failure: dict[str, Any] = {
                    "error": ending.error,
                    "retry": ending.retry,
                    "delay": ending.delay,
                }
                claims.append(plane.nack(**claim, **failure, frame=ending.frame, next=following))
            else:
                plane.release(**claim)
        except PlaneUnavailable:
            raise
        except DispatchError as exc:
            refused[claimed.id] = exc
    return Ended([job for job in claims if job is not None], refused)


def newest_of_each(
    plane: Plane, rows: Mapping[str, int | None], journals: Mapping[str, int], *, most: int
) -> Newest:
    """Emulate `BasePlane.newest` with `get` and `journal_read`, returning the last `most` frames."""
    check_whole(most, "most", 2)
    found = Newest({}, {})
    for id, before in rows.items():
        row = plane.get(id)
        shown = [] if row is None else [item for item in row.items() if item[0] != "lease_expires_at"]
        version = zlib.crc32(repr(shown).encode())
        if version == before:
            continue
        if row is not None and before is None:
            envelope = plane.envelope(id)
            row = {**row, "envelope": small_envelope(envelope or b"")}
        found.rows[id] = version, row
    for id, since in journals.items():
        frames: deque[tuple[int, bytes]] = deque(maxlen=most)
        with contextlib.suppress(WaitTimeout):  # raised after the last available frame
            frames.extend(plane.journal_read(id, since=since, timeout=0))
        if frames:
            found.journals[id] = list(frames)
    return found


def _with_link(plane: Plane, claimed: Claimed) -> Claimed:
    envelope = linked(plane, claimed.envelope)
    return claimed if envelope is claimed.envelope else replace(claimed, envelope=envelope)


def _linked_frames(plane: Plane, frames: Iterator[tuple[int, bytes]]) -> Iterator[tuple[int, bytes]]:
    try:
        for frame in frames:
            yield (frame[0], linked(plane, frame[1])) if CONTENT_MARK in frame[1] else frame
    finally:
        getattr(frames, "close", bool)()  # a stream over HTTP holds a connection


def _packed(args: Mapping[str, Any]) -> dict[str, bytes]:
    return {check_name(name, "args"): wire.pack(value, at=name) for name, value in args.items()}


def _check_schedule(schedule: Schedule) -> Schedule:
    """Return a schedule that may be stored, or raise `ValueError`."""
    from lakeshore.planes.schedules import check_schedule  # a job's process does not need it

    check_name(schedule.name, "name")
    check_name(schedule.queue, "queue")
    check_bytes(schedule.envelope, "envelope")
    check_schedule(schedule, time.time())
    return schedule


def inherit_public_methods(cls: type) -> None:
    """Give a third-party subclass of `Plane` the validating public methods of `BasePlane`.

    In released versions, `Plane` itself had these methods, so a subclass may implement only `_submit` and
    the other private methods.
    """
    bases: tuple[object, ...] = cls.__bases__
    if Protocol in bases:
        return
    names = vars(Plane).keys() & vars(BasePlane).keys()
    methods = {name: vars(BasePlane)[name] for name in names if not name.startswith("_")}
    validating = type("ValidatingPlane", (Plane,), {**methods, "__module__": __name__})
    cls.__bases__ = tuple(validating if base is Plane else base for base in cls.__bases__)


class _ForeignPlane:
    """A wrapper that adds the default capabilities of `BasePlane` to a plane that does not subclass it."""

    def __init__(self, plane: Plane) -> None:
        self._plane = plane

    def __getattr__(self, name: str) -> Any:
        default = None if name in vars(Plane) else vars(BasePlane).get(name)
        # A private attribute of the plane has nothing to do with the private method of that name.
        if default is None or (not name.startswith("_") and hasattr(self._plane, name)):
            return getattr(self._plane, name)
        return default.__get__(self)


def stores_content(plane: Plane) -> bool:
    """Return whether a plane has a content store. A control plane is asked only once."""
    store = capabilities(plane).content_store
    return store is not None and store.is_available()


def capabilities(plane: Plane) -> BasePlane:
    """Return the plane with every capability of `BasePlane`, wrapping it if it is not a subclass."""
    # Every job passes through here, and `isinstance` is slow for subclasses of a protocol.
    kind: type = type(plane)
    return cast(
        BasePlane, plane if BasePlane in kind.__mro__ or kind is _ForeignPlane else _ForeignPlane(plane)
    )
