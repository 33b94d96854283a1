"""`BasePlane`, and how the planes of other packages get its methods."""

from __future__ import annotations

import contextlib
import math
import time
from collections import ChainMap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self, cast

from lakeshore.errors import DispatchError, PlaneUnavailable, job_not_found
from lakeshore.planes.base.core import CorePlane, finished_states, not_supported
from lakeshore.planes.base.journals import JournalPlane
from lakeshore.planes.contract import (
    Claimed,
    ClaimSpec,
    Ended,
    Ending,
    JobRow,
    Need,
    Plane,
    check_bytes,
    check_held,
    check_id,
    check_name,
    check_number,
    check_tags,
    check_whole,
    ids_of,
)
from lakeshore.planes.holders import Holder
from lakeshore.planes.limits import Limits, NameLimits, check_changes
from lakeshore.planes.owners import OwnerCount
from lakeshore.planes.search import Listing
from lakeshore.states import TERMINAL, State

if TYPE_CHECKING:
    from lakeshore.inventory import Inventory
    from lakeshore.planes.content.store import ContentStore
    from lakeshore.planes.health import Finding, Measure
    from lakeshore.planes.remote import RemotePlane
    from lakeshore.planes.schedules import Schedule
    from lakeshore.planes.space import Removal, Space
    from lakeshore.planes.workers import DescribedWorker


class SpacePlane(CorePlane):
    """The part of `BasePlane` that measures and deletes stored data."""

    _pruned_owner: str | None = None
    """If this is set, `prune`, `prunable` and `drop_superseded` apply only to the jobs of this owner."""

    @contextlib.contextmanager
    def pruning_only(self, owner: str | None) -> Iterator[Self]:
        """Yield a plane on which `prune`, `prunable` and `drop_superseded` apply to the jobs of one owner.

        None means all jobs. Outside this block, they apply to the jobs of a personal token's user.
        """
        earlier = self._pruned_owner
        self._pruned_owner = owner
        try:
            yield self
        finally:
            self._pruned_owner = earlier

    def compact(self) -> None:
        """Reclaim the disk space of deleted jobs, if that is worthwhile and possible from this process."""

    def space(self, n_jobs: int = 5) -> Space:
        """Return the size of the store, the free space of its disk, and up to `n_jobs` of its largest jobs.

        Like the next four methods, this raises `NotSupported` on a control plane that is too old.
        """
        return self._space(check_whole(n_jobs, "n_jobs", 0))

    def prunable(self, older_than: float, states: Iterable[str] = tuple(sorted(TERMINAL))) -> Removal:
        """Return what `prune` would delete."""
        return self._prunable(check_number(older_than, "older_than", minimum=0), finished_states(states))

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

    def _space(self, n_jobs: int) -> Space:
        raise not_supported("space")

    def _prunable(self, older_than: float, states: list[str]) -> Removal:
        raise not_supported("prunable")

    def _delete(self, ids: list[str], dry_run: bool) -> Removal:
        raise not_supported("delete")

    def _drop_superseded(self, dry_run: bool) -> Removal:
        raise not_supported("drop_superseded")

    def _delete_unknown_files(self, older_than: float, dry_run: bool, quick: bool) -> int:
        raise not_supported("delete_unknown_files")


class WorkerPlane(CorePlane):
    """The part of `BasePlane` that handles inventories, holders and batches of jobs."""

    def would_take(self, worker_id: str, inv_id: str) -> bool:
        """Return whether a worker accepts a job in its queue. Some SQLite workers accept only a subset."""
        return True

    def has_jobs_for(self, worker_id: str, queue: str) -> bool:
        """Return whether the queue contains a job that this worker accepts, even if it is not due yet."""
        return self.count(queue, State.QUEUED) > 0

    def describe_worker(self, worker_id: str, inventory: Inventory | None) -> None:
        """Send an inventory with the future claims of a worker, or stop doing so. This does not block."""

    def announce_worker(self, queue: str, worker_id: str) -> None:
        """Record that a worker is present, and its inventory, without claiming a job.

        This raises `NotSupported` on a control plane that is too old.
        """

    def described_workers(self, queue: str) -> list[DescribedWorker]:
        """Return the workers of a queue that have reported an inventory, and poll for jobs or run one.

        Raises
        ------
        NotSupported
            If the plane is a control plane that is too old.
        """
        return []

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


class RulePlane(CorePlane):
    """The part of `BasePlane` that handles dependencies, limits and schedules."""

    def needs(self, inv_id: str) -> list[Need]:
        """Return the dependencies of a job with their states, including those that have finished."""
        return self._read_needs(check_id(inv_id))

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
        raise not_supported("schedules")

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

    def _read_needs(self, inv_id: str) -> list[Need]:
        raise not_supported("needs")

    def _read_limits(self, queue: str | None) -> dict[str, Limits]:
        raise not_supported("limits")

    def _set_limits(self, queue: str, limits: Limits) -> None:
        raise not_supported("set_limits")

    def _change_limits(self, queue: str, changes: Mapping[str, Any], name: str | None) -> None:
        before = self.limits(queue).get(queue, Limits())
        if name is None:
            self.set_limits(queue, replace(before, **changes))
        else:
            self.set_name_limits(queue, name, replace(before.names.get(name, NameLimits()), **changes))

    def _set_name_limits(self, queue: str, name: str, limits: NameLimits) -> None:
        raise not_supported("set_name_limits")

    def _set_schedule(self, schedule: Schedule) -> float:
        raise not_supported("set_schedule")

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
        raise not_supported("remove_schedule")


def _check_schedule(schedule: Schedule) -> Schedule:
    """Return a schedule that may be stored, or raise `ValueError`."""
    from lakeshore.planes.schedules import check_schedule  # a job's process does not need it

    check_name(schedule.name, "name")
    check_name(schedule.queue, "queue")
    check_bytes(schedule.envelope, "envelope")
    check_schedule(schedule, time.time())
    return schedule


class OwnerPlane(CorePlane):
    """The part of `BasePlane` that counts waiting jobs."""

    def jobs_ahead(self, inv_id: str) -> int | None:
        """Return how many queued jobs will start before a job, or None unless the job only needs a worker.

        The number assumes the "fifo" order, unless the queue's workers use the "fair" order. In that case it
        is an estimate, because the turns depend on which jobs finish first.

        Like `owner_counts`, this raises `NotSupported` on a control plane that is too old.
        """
        return self._jobs_ahead(check_id(inv_id))

    def owner_counts(self) -> list[OwnerCount]:
        """Count the queued and running jobs, by queue and owner."""
        raise not_supported("owner_counts")

    def _jobs_ahead(self, inv_id: str) -> int | None:
        raise not_supported("jobs_ahead")


class BasePlane(JournalPlane, OwnerPlane, RulePlane, SpacePlane, WorkerPlane):
    """The base class of lakeshore's planes.

    Each public method validates its arguments and then calls a private method, which a subclass implements
    without validating again. The private methods behind `Plane` are abstract. The remaining methods are
    optional capabilities, whose defaults either fall back on the methods of `Plane` or raise `NotSupported`.
    The defaults call public methods, which a subclass may override.
    """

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

    def listings(self, wanted: Sequence[Listing]) -> list[list[JobRow]]:
        """Return the jobs of each listing. They are read in order, and a control plane gets one request."""
        listings = []
        for each in wanted:
            # The planes of other packages do not have this parameter.
            by_owner: dict[str, Any] = {} if each.owner is None else {"owner": each.owner}
            rows = self.invocations(
                each.queue, state=each.state, limit=each.limit, tags=each.tags, **by_owner
            )
            listings.append(rows)
        return listings

    def checks(self) -> Iterable[Finding]:
        """Check the resources that this plane depends on, for `lakeshore doctor`."""
        return ()

    def measures(self) -> Iterable[Measure]:
        """Return measurements of the store, for a server's metrics."""
        return ()

    def withdraw(self, inv_id: str) -> bool:
        """Cancel a job only if no worker has ever claimed it. True guarantees that the job has not started.

        Stores do this atomically. Other planes check first and then cancel, so they may also cancel a job
        that is claimed in between. In that case they return False.
        """
        return self._withdraw_job(check_id(inv_id))

    def interrupt(self, inv_id: str, *, fence: int, at: float) -> bool:
        """Ask the worker of the claim with this fence to interrupt its job. Return False if it is over.

        The row then has `at` as its ``interrupted_at``, so a repeated call is harmless, and another time is
        another interrupt. From then on, `nack` cancels the job.

        Raises
        ------
        NotSupported
            If the plane is a control plane that is too old.
        """
        return self._interrupt(check_id(inv_id), check_whole(fence, "fence", 0), check_number(at, "at"))

    def save_post_mortem(self, inv_id: str, worker_id: str, *, data: bytes, fence: int | None = None) -> None:
        """Store the frames of a running job's error, instead of any earlier ones.

        Like `post_mortem`, this raises `NotSupported` on a control plane that is too old.

        Raises
        ------
        ClaimLost
            If the caller does not hold the job's claim.
        """
        self._save_post_mortem(*check_held(inv_id, worker_id, fence), check_bytes(data, "data"))

    def post_mortem(self, inv_id: str) -> tuple[bytes, bool] | None:
        """Return what `save_post_mortem` has stored, and whether only this user can have written it.

        A control plane refuses a producer token whose user is not the job's owner.
        """
        return self._post_mortem(check_id(inv_id))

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

    def _withdraw_job(self, inv_id: str) -> bool:
        def is_unclaimed(state: State) -> bool:
            row = self.get(inv_id)
            return row is not None and row["state"] == state and not row.get("fence") and not row["attempt"]

        return is_unclaimed(State.QUEUED) and self.cancel(inv_id) and is_unclaimed(State.CANCELLED)

    def _interrupt(self, inv_id: str, fence: int, at: float) -> bool:
        raise not_supported("interrupt")

    def _save_post_mortem(self, inv_id: str, worker_id: str, fence: int | None, data: bytes) -> None:
        raise not_supported("save_post_mortem")

    def _post_mortem(self, inv_id: str) -> tuple[bytes, bool] | None:
        raise not_supported("post_mortem")

    def _change_tags(self, inv_id: str, add: tuple[str, ...], remove: tuple[str, ...]) -> list[str]:
        raise not_supported("tag")


_DEFAULTS: Final = ChainMap(*(dict(vars(part)) for part in (BasePlane, *BasePlane.__bases__)))


class _ForeignPlane:
    """A wrapper that adds the default capabilities of `BasePlane` to a plane that does not subclass it."""

    def __init__(self, plane: Plane) -> None:
        self._plane = plane

    def __getattr__(self, name: str) -> Any:
        default = None if name in vars(Plane) else _DEFAULTS.get(name)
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


def existing_row(plane: Plane, id: str, action: str = "") -> JobRow:
    """Return a job's row, or raise `UnknownInvocation` with a message that starts with `action`."""
    row = plane.get(id)
    if row is None:
        raise job_not_found(id, action)
    return row
