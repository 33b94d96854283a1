"""`SyncQueue`, the blocking API to submit, await, stream, cancel and claim jobs.

Methods import from `lakeshore.operations` when they are called, so that a submit loads as little as possible.
"""

from __future__ import annotations

import contextlib
import os
import warnings
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Never

from lakeshore import wire
from lakeshore.base import hooks
from lakeshore.errors import Detached, DispatchError, NotSupported, UnpackError
from lakeshore.operations.full_ids import full_id, full_ids
from lakeshore.operations.wait import packed_result
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import (
    Claimed,
    ClaimSpec,
    JobRow,
    Plane,
    Submission,
    WorkerRow,
    check_id,
    check_name,
    check_spec,
    ids_of,
)
from lakeshore.planes.default import default_plane
from lakeshore.planes.limits import Limits
from lakeshore.planes.minimal import as_plane, require_logs
from lakeshore.planes.schedules import Schedule
from lakeshore.planes.workers import new_worker_id
from lakeshore.queues import failures
from lakeshore.queues import schedule_names as naming
from lakeshore.queues.batch import Batch
from lakeshore.queues.job import MISSING, Job, is_call, submission, submissions
from lakeshore.queues.notice import Notify, submit_with_notice, with_notice
from lakeshore.queues.stream import Stream, Topic, decode
from lakeshore.states import TERMINAL, State

if TYPE_CHECKING:
    import pandas

    from lakeshore.operations.why import Why
    from lakeshore.planes.space import Removal


class SyncQueue:
    """A queue on a dispatch plane.

    Wherever a method takes the id of an existing job, it also accepts the last eight characters, which
    messages print. If several ids end in them, it raises `UnknownInvocation`, which lists those ids.

    Parameters
    ----------
    name : str
        A string of 1 to 255 UTF-8 bytes without control characters.
    dispatch : Plane, optional
        The plane that stores the queue. The default is the control plane at LAKESHORE_URL if that variable
        is set, and otherwise the local file in LAKESHORE_HOME.
    kind : {"fifo", "priority", "filo", "boltzmann", "fair"}
        The order in which this object and its workers claim jobs, default ``"fifo"``.
    temperature : float
        The temperature of the ``"boltzmann"`` order, default 1.

    Examples
    --------
    >>> from lakeshore import Dispatch, SyncQueue, run_worker, thunk
    >>> q = SyncQueue("gpu", dispatch=Dispatch(":memory:"))
    >>> inv = q.submit(thunk(pow, 2, 10))
    >>> run_worker(q, once=True)
    1
    >>> q.result(inv)
    1024
    """

    def __init__(
        self, name: str, *, dispatch: Plane | None = None, kind: str = "fifo", temperature: float = 1.0
    ) -> None:
        check_spec(ClaimSpec(check_name(name, "queue"), kind, temperature))
        self.name, self.kind, self.temperature = name, kind, temperature
        self.plane = default_plane() if dispatch is None else as_plane(dispatch)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r}, dispatch={self.plane!r})"

    def __len__(self) -> int:
        return self.count()

    def __bool__(self) -> bool:
        return True

    def submit(
        self,
        payload: Any = MISSING,
        *more: Never,
        envelope: bytes | None = None,
        id: str | None = None,
        key: str | None = None,
        priority: float = 0.0,
        delay: float = 0.0,
        parent: str | None = None,
        after: str | Iterable[str] = (),
        after_any: str | Iterable[str] = (),
        tags: str | Iterable[str] = (),
        notify: Notify = False,
    ) -> str:
        """Durably enqueue a job and return its id.

        Parameters
        ----------
        payload : Any
            A call such as ``thunk(f, ...)``, or any serializable value for a program that uses `claim`.
        envelope : bytes, optional
            An already serialized job, instead of `payload`.
        id : str, optional
            The job id. The default is a new ULID.
        key : str, optional
            An idempotency key. Submitting the same key to this queue again returns the existing job's id.
        priority : float
            Jobs with a higher priority run first, default 0.
        delay : float
            Seconds before the job can start, default 0. With `after`, the delay begins when the dependencies
            have finished.
        parent : str, optional
            The id of the parent job. The default is the job that calls `submit`, if any.
        after : str or iterable of str
            Jobs that must succeed before this job starts. If one fails or is cancelled, this job fails too.
        after_any : str or iterable of str
            Jobs that must finish before this job starts, even if they fail or are cancelled.
        tags : str or iterable of str
            Up to 32 labels for finding the job later. Each has at most 64 bytes and contains no comma.
        notify : bool, str or list of str
            Send one notification when the job finishes. True uses the address in the worker's
            LAKESHORE_NOTIFY. Otherwise, pass a webhook URL or a command. The command receives the message in
            place of an argument ``{}``, or else as its last argument.

        Raises
        ------
        PackError, TransportError
            If the payload cannot be serialized. Nothing is stored.
        DispatchError
            If another job already has this `id`.
        UnknownInvocation
            If a dependency does not exist.
        TypeError
            If there are positional arguments after the payload. Use ``thunk(f, ...)`` for a call.
        ValueError
            If `notify` is neither a URL nor a command.
        """
        with Batch(self.plane, is_single=True) as batch:
            item = submission(
                payload,
                *more,
                batch=batch,
                envelope=envelope,
                id=id,
                key=key,
                priority=priority,
                parent=parent,
                delay=delay,
                after=after,
                after_any=after_any,
                tags=tags,
            )
            batch.compare(self.name)
            id = batch.commit(lambda: self._submit_one(item, notify))
        return payload.take_id(id) if id != item.id and is_call(payload) else id  # `key` matched an older job

    def _submit_one(self, item: Submission, notify: Notify) -> str:
        if notify is not False:
            return submit_with_notice(self.plane, self.name, [item], notify)[0]
        # A third-party plane may not accept these arguments, so they are passed only if they are used.
        optional = {"after": item.after, "after_any": item.after_any, "tags": item.tags}
        return self.plane.submit(
            self.name,
            item.envelope,
            id=item.id,
            key=item.key,
            priority=item.priority,
            parent=item.parent,
            delay=item.delay,
            **{name: value for name, value in optional.items() if value},
        )

    def submit_many(
        self,
        payloads: Iterable[Any],
        *,
        priority: float = 0.0,
        delay: float = 0.0,
        parent: str | None = None,
        tags: str | Iterable[str] = (),
        notify: Notify = False,
    ) -> list[str]:
        """Enqueue many jobs in one transaction and return their ids in order.

        A function that several jobs send by value is pickled only once, in its state at the first job.
        `notify` works as in `submit`, but sends one notification when all the jobs have finished.
        """
        with Batch(self.plane, {}) as batch:
            items = submissions(payloads, batch, priority=priority, delay=delay, parent=parent, tags=tags)
            batch.compare(self.name)
            return submit_with_notice(self.plane, self.name, items, notify)

    def call(self, payload: Any, timeout: float | None = None) -> Any:
        """Submit a job and wait for its result. By default, there is no timeout."""
        try:
            return self.result(self.submit(payload), timeout=timeout)
        except failures.FAILURES as error:
            error.__traceback__ = None
            raise

    def result(self, id: str, timeout: float | None = 30.0) -> Any:
        """Wait for a job to finish and return its result.

        With ``timeout=None``, wait indefinitely, and warn after 5 s or more if the job is stalled, for
        example because its queue has no worker.

        Raises
        ------
        InvocationFailed
            If the job failed. The error contains the remote error's type, message and traceback.
        InvocationCancelled, UnknownInvocation
            If the job was cancelled or does not exist.
        WaitTimeout
            After `timeout` seconds. The job is not affected.
        Detached
            On Ctrl-C, which stops the wait but not the job. The message contains the job id.
        """
        id = full_id(self.plane, id)
        try:
            result = packed_result(self.plane, id, timeout)
        except KeyboardInterrupt:
            raise Detached.of(id) from None
        except failures.FAILURES as error:
            failures.link(error, self.plane, id)
            raise
        return decode(result, self.plane, id)

    def fetch(self, id: str, key: str, dest: str | os.PathLike[str] | None = None) -> Path:
        """Return the path of a file or directory that a job wrote with `run.write`, downloading it if needed.

        The result is this job's version, even if other jobs have written the same key.

        If the job ran in its owner's directory, `key` can also be any path that it wrote there, or ``"."``
        for all. A warning is logged if another job may have overwritten those files. While the job is
        running, its owner gets the present version of such a path. The call never waits for the job.

        Parameters
        ----------
        id : str
            The job id.
        key : str
            The key that the job returned, relative to the scope in which the job was submitted.
        dest : path, optional
            The destination. If it is an existing directory or ends with a slash, the file is put inside it.
            By default, a download goes to LAKESHORE_HOME, and a file on a local plane is not copied. A later
            job may then write to the returned path, so pass `dest` for a file that must not change.

        Raises
        ------
        KeyNotFound
            If the job has no file with this key, or its version is gone. This is also a `FileNotFoundError`.
        UnknownInvocation
            If no job has this id.
        PlaneUnavailable
            If the control plane does not respond.
        ValueError
            If a parent of `dest` is a file.
        """
        from lakeshore.queues.fetching import fetch  # few programs need it

        id = full_id(self.plane, check_id(id))
        return fetch(self.plane, id, key, dest)

    def notebook(self, id: str, file: str | os.PathLike[str], *, html: bool = False) -> Path:
        """Save the executed notebook of a `notebook_job`, including partial output, and return its path.

        Parameters
        ----------
        id : str
            The job id. The job may still be running, or may have failed.
        file : path
            The destination. An existing file is replaced.
        html : bool
            Also write an HTML version next to the notebook, default False. This requires nbconvert.

        Raises
        ------
        LakeshoreError
            If the job has not run any notebook cell.
        UnknownInvocation
            If no job has this id.
        """
        id = full_id(self.plane, check_id(id))
        return hooks.save_notebook(self.plane, id, file, html=html)

    def variables(
        self, id: str, *names: str, now: bool = False, allow_pickled: bool = False
    ) -> dict[str, Any]:
        """Return the variables that a notebook cell's job assigned or changed, by name.

        For a call that was submitted with ``resume``, return the local variables of its latest snapshot.

        Parameters
        ----------
        id : str
            The id of a job that ran a whole cell, or of such a call. It need not have succeeded.
        *names : str
            Return only these variables. If no names are given, a warning lists the unavailable variables.
        now : bool
            If the job has not finished, return the variables of its latest snapshot, default False.
        allow_pickled : bool
            Load the variables even if other users can write to the plane, default False. Loading a pickle can
            run arbitrary code.

        Raises
        ------
        PickleRefused
            If other users can write to the plane and loading pickles was not allowed.
        UnknownInvocation
            If no job has this id.
        DispatchError
            If the job stored no variables or did not store one of `names`. Also if it has not finished,
            unless `now` is true and the job has a snapshot.
        """
        id = full_id(self.plane, check_id(id))
        return hooks.load_variables(self.plane, id, names, now=now, allow_pickled=allow_pickled)

    def stream(self, id: str, since: int = -1, timeout: float | None = 30.0) -> Stream:
        """Return a `Stream` of the values that a job yields, starting after the frame `since`.

        Raises
        ------
        UnknownInvocation
            If no job has this id.
        """
        stream = Stream(self.plane, check_id(id), since=since, timeout=timeout)
        stream.check()
        return stream

    def logs(self, id: str, since: int = -1, timeout: float | None = 30.0) -> Stream:
        """Return a `Stream` of a job's output, as dicts with ``stream`` and ``text``, or with ``display``.

        The stream stops when the job finishes. It does not raise an error if the job failed.
        """
        require_logs(self.plane, "logs()")
        stream = Stream(
            self.plane, check_id(id), since=since, timeout=timeout, journal=f"{id}.log", raises=False
        )
        stream.check()
        return stream

    def status(self, id: str) -> JobRow | None:
        """Return a job's row as a dict, or None if the job does not exist."""
        return self.plane.get(full_id(self.plane, id))

    def cancel(self, id: str) -> bool:
        """Cancel a queued or running job. Return False if it has already finished or does not exist."""
        from lakeshore.operations.actions import cancel

        id = full_id(self.plane, id, exhaustive=True)
        return cancel(self.plane, [id])[id]

    def interrupt(self, id: str) -> bool:
        """Raise `KeyboardInterrupt` in a running job, as Jupyter's stop button does in a cell.

        If the job function catches it and returns, the job succeeds. Otherwise the job is cancelled without
        a retry, and so is a job that is still queued. This method does not wait for the job.

        Returns
        -------
        bool
            False if the job has already finished or does not exist.

        Raises
        ------
        NotSupported
            If the job has ranks, or if its worker is too old or is not responding. The job keeps running.
        """
        from lakeshore.operations.interrupts import interrupt

        id = full_id(self.plane, id, exhaustive=True)
        outcome = interrupt(self.plane, [id])[id]
        if outcome.sent:
            return True
        row = self.plane.get(id)
        if row is not None and row["state"] not in TERMINAL:
            raise NotSupported(f"interrupt: job {id!r} keeps running. {outcome.reason}")
        return False

    def requeue(self, id: str, *, resume: bool = False) -> bool:
        """Queue a failed or cancelled job again. Return False if the job is in any other state.

        The job starts from the beginning, or from its checkpoint if `resume` is true. Jobs that failed
        because of this job are queued again too, and wait for it.

        Raises
        ------
        DispatchError
            If one of the job's dependencies failed, was cancelled or was deleted.
        """
        from lakeshore.operations.actions import requeue

        id = full_id(self.plane, id, exhaustive=True)
        outcome = requeue(self.plane, [id], resume=resume)[id]
        if outcome.error is not None:
            raise outcome.error
        return outcome.requeued

    def rerun(self, id: str) -> str:
        """Submit a job again to its own queue, exactly as it was submitted, and return the new job's id.

        Raises
        ------
        UnknownInvocation
            If no job has this id.
        LakeshoreError
            If something that the job needs is gone, such as the record of its project.
        """
        return hooks.rerun(self.plane, [full_id(self.plane, id, exhaustive=True)])[0]

    def tag(self, id: str, *tags: str, remove: str | Iterable[str] = ()) -> list[str]:
        """Add and remove a job's tags, and return its resulting tags.

        Raises
        ------
        UnknownInvocation
            If no job has this id.
        ValueError
            If a tag is malformed.
        """
        from lakeshore.operations.actions import tag

        id = full_id(self.plane, id, exhaustive=True)
        return tag(self.plane, id, tags, remove)

    def share(self, ids: str | Iterable[str]) -> None:
        """Let the other members of a lab read one or several jobs, apart from their environment variables."""
        from lakeshore.operations.actions import share

        share(self.plane, full_ids(self.plane, ids_of(ids, "ids"), exhaustive=True), is_shared=True)

    def unshare(self, ids: str | Iterable[str]) -> None:
        """Make shared jobs private again."""
        from lakeshore.operations.actions import share

        share(self.plane, full_ids(self.plane, ids_of(ids, "ids"), exhaustive=True), is_shared=False)

    def rename(self, id: str, name: str) -> None:
        """Give a job another name, by which it is listed and found.

        Limits on jobs with one name still go by the original name. Renaming a job to that name undoes this.

        Raises
        ------
        UnknownInvocation
            If no job has this id.
        ValueError
            If the name is empty, or longer than 56 bytes.
        """
        from lakeshore.operations.actions import rename

        id = full_id(self.plane, id, exhaustive=True)
        rename(self.plane, id, name)

    def delete(self, ids: str | Iterable[str], *, dry_run: bool = False) -> Removal:
        """Delete finished jobs with their values and logs. Return their `n_jobs` and `freed_bytes`.

        With `dry_run`, nothing is deleted.

        Raises
        ------
        UnknownInvocation
            If an id does not exist. No job is deleted then.
        DispatchError
            If a job has not finished, has the tag ``keep``, or is a dependency of an unfinished job. No job
            is deleted then either.
        """
        from lakeshore.operations.space import delete_all

        wanted = full_ids(self.plane, ids_of(ids, "ids"), exhaustive=True)
        return delete_all(self.plane, wanted, dry_run=dry_run)

    def table(
        self,
        ids: str | Iterable[str | Mapping[str, Any]],
        *,
        rank: Literal["last", "best"] | None = None,
        metric: str | None = None,
    ) -> pandas.DataFrame:
        """Return a pandas DataFrame with one row for each job, indexed by job id.

        There is a column for each argument, and for the latest value of each number that the jobs yielded or
        returned in a dict. Values outside a dict are in the columns ``value`` (yielded) and ``result``
        (returned). The remaining columns are ``state``, ``seconds`` and ``error``. Arrays and tables are
        omitted. If a column name is already in use, an underscore is added to it.

        Parameters
        ----------
        ids : str or iterable
            One id, several ids, or rows returned by `invocations`.
        rank : {"last", "best"}, optional
            Put the best job first, by the last or by the best value of its curve. ``"best"`` also adds
            columns such as ``best_val_loss``. By default, the rows are in the order of `ids`.
        metric : str, optional
            The metric to rank by. Defaults to the main one, such as ``val_loss``.

        Raises
        ------
        UnknownInvocation
            If a job does not exist.
        NotSupported
            If pandas is not installed.
        ValueError
            If no job has the metric, or if it is unknown whether its low or its high values are better.

        Examples
        --------
        >>> runs = q.table(sweep)
        >>> runs.sort_values("loss").head()
        """
        from lakeshore.operations.tables import table  # other methods do not need it

        return table(self.plane, ids, rank=rank, metric=metric)

    def curves(self, ids: str | Iterable[str | Mapping[str, Any]]) -> pandas.DataFrame:
        """Return the whole curves of jobs as a pandas DataFrame, with one row for each job and step.

        The columns are ``id``, the axes, and the metrics that the jobs printed, logged or yielded. An axis is
        what the job counted, such as ``epoch`` or ``step``, or else ``position``, the number of the value.
        If an axis goes back, as in a loop over several learning rates, the column ``restart`` counts that.
        The arguments that differ between the jobs follow ``id``. One with the name of a metric ends in ``_``.

        A job stores the first 100,000 printed or logged values of each metric, and a sample of any further
        ones. There is a warning in that case.

        Parameters
        ----------
        ids : str or iterable
            One id, several ids, or rows returned by `invocations`.

        Raises
        ------
        UnknownInvocation
            If a job does not exist.
        NotSupported
            If pandas is not installed.

        Examples
        --------
        >>> q.curves(sweep).pivot(index="epoch", columns="id", values="loss").plot()
        """
        from lakeshore.operations.tables import curves  # other methods do not need it

        require_logs(self.plane, "curves()")
        return curves(self.plane, ids)

    def why(self, id: str) -> Why:
        """Explain why a job is not running, or how it finished, and suggest a command that helps.

        Raises
        ------
        UnknownInvocation
            If no job has this id.
        """
        from lakeshore.operations.why import explain

        return explain(self.plane, full_id(self.plane, id))

    def limits(self) -> Limits:
        """Return the limits of this queue: ``running``, ``per_minute``, ``paused`` and ``names``."""
        return capabilities(self.plane).limits(self.name).get(self.name, Limits())

    def limit(
        self, *, running: int | None = None, per_minute: float | None = None, name: str | None = None
    ) -> None:
        """Set this queue's concurrency limit and rate limit, which apply across all workers.

        Each call sets both limits. None removes a limit.

        Parameters
        ----------
        running : int, optional
            Maximum number of jobs that run at the same time.
        per_minute : float, optional
            Maximum number of jobs that start per minute. The starts are evenly spaced.
        name : str, optional
            Limit only the jobs with this name. By default, a job is named after its function.
        """
        from lakeshore.operations.actions import limit
        from lakeshore.operations.find import unknown_name

        limit(self.plane, self.name, running=running, per_minute=per_minute, name=name, clear=True)
        if name is None or not (running or per_minute):
            return
        if note := unknown_name(self.plane, self.name, name, only_near=True):
            warnings.warn(f"limit: {note}", stacklevel=2)

    def pause(self) -> None:
        """Stop starting jobs until `resume`. Running jobs continue, and submissions are still accepted."""
        from lakeshore.operations.actions import set_paused

        set_paused(self.plane, self.name, True)

    def resume(self) -> None:
        """Resume starting jobs after `pause`."""
        from lakeshore.operations.actions import set_paused

        set_paused(self.plane, self.name, False)

    def schedule(
        self,
        payload: Any,
        cron: str,
        *,
        name: str | None = None,
        tz: str = "UTC",
        missed: str = "once",
        overlap: bool = False,
        priority: float = 0.0,
        tags: str | Iterable[str] = (),
        notify: Notify = False,
    ) -> Schedule:
        """Submit a job periodically, on a cron schedule.

        Jobs are only submitted while a worker or a server is running on the store.

        Parameters
        ----------
        payload : Any
            The same as for `submit`.
        cron : str
            Minute, hour, day of month, month and day of week. ``"0 3 * * *"`` means every day at 03:00.
        name : str, optional
            The schedule's name. An existing schedule with this name is replaced. The default is the
            function's name, in which case only a schedule with the same queue, function and arguments is
            replaced.
        tz : str
            The time zone, such as ``"Europe/Berlin"``, default ``"UTC"``.
        missed : {"once", "skip", "all"}
            What to submit for the times that passed while no worker was running: one job in total (the
            default), no job, or one job for each time.
        overlap : bool
            Submit a job even if the previous one has not finished, default False.
        tags : str or iterable of str
            Tags for the schedule's jobs.
        notify : bool, str or list of str
            Send a notification when each job finishes, as in `submit`.

        Raises
        ------
        ValueError
            If the cron expression never matches or the time zone does not exist. Also if `name` is omitted,
            and the function's name is used by a schedule with a different queue or call.
        """
        with Batch(self.plane) as batch:
            is_given = bool(name)
            if not name:
                name, is_given = naming.name_of(payload)
            call = payload if is_given else naming.identified(payload)
            item = submission(call, batch=batch, parent="", tags=tags, is_job=False)
            if item.after_any or set(item.after).difference(wire.results_in(item.envelope)):
                raise ValueError(
                    "a scheduled job cannot use .after(), so remove that call. If the job needs another "
                    "job's result, pass that result as an argument with result_of()."
                )
            batch.compare(self.name)
            schedule = Schedule(
                name=name,
                queue=self.name,
                cron=cron,
                tz=tz,
                envelope=item.envelope if notify is False else with_notice(self.plane, item, notify),
                missed=missed,
                overlap=overlap,
                priority=priority,
                tags=item.tags,
            )
            plane = capabilities(self.plane)
            next_at = plane.set_schedule(schedule) if is_given else naming.put_same_call(plane, schedule)
            return replace(schedule, next_at=next_at)

    def schedules(self) -> list[Schedule]:
        """Return this queue's schedules, sorted by name."""
        return [each for each in capabilities(self.plane).schedules() if each.queue == self.name]

    def run_schedule(self, name: str) -> str:
        """Trigger a schedule now, and return the id of the new job. The regular times are not affected."""
        from lakeshore.operations.actions import run_schedule, schedule_not_found

        if (id := run_schedule(self.plane, name)) is None:
            raise DispatchError(schedule_not_found(self.plane, name))
        return id

    def pause_schedule(self, name: str) -> None:
        """Stop a schedule from submitting jobs until `resume_schedule` is called."""
        self._change_schedule(name, "pause")

    def resume_schedule(self, name: str) -> None:
        """Resume a paused schedule, starting at its next scheduled time."""
        self._change_schedule(name, "resume")

    def _change_schedule(self, name: str, action: str) -> None:
        from lakeshore.operations.actions import change_schedule, schedule_not_found

        if not change_schedule(self.plane, name, action):
            raise DispatchError(schedule_not_found(self.plane, name))

    def unschedule(self, name: str) -> bool:
        """Remove a schedule but keep its jobs. Return False if there is no such schedule."""
        from lakeshore.operations.actions import change_schedule

        return change_schedule(self.plane, name, "remove")

    def count(self, state: str = State.QUEUED) -> int:
        """Count this queue's jobs in one state."""
        return self.plane.count(self.name, state)

    def invocations(
        self, *, state: str | None = None, limit: int = 100, before: str | None = None, **search: Any
    ) -> list[JobRow]:
        """List this queue's jobs, newest first. For the next page, pass the last id as `before`.

        Parameters
        ----------
        **search
            The filters ``tags``, ``name``, ``args``, ``since`` and ``until``. A job must match all of them.
            See `Plane.invocations`, which can also list the jobs of all queues.
        """
        if before is not None:
            before = full_id(self.plane, before)
        return self.plane.invocations(self.name, state=state, limit=limit, before=before, **search)

    def workers(self) -> list[WorkerRow]:
        """List the workers that have polled this queue, most recently seen first."""
        return self.plane.workers(self.name)

    def claim(self, *, wait: float = 0.0, lease: float = 30.0) -> Job | None:
        """Claim the next job to process it in your own code, waiting up to `wait` seconds for one.

        If a job's payload cannot be decoded, that job is marked as failed and the next one is claimed.
        """
        while True:
            claimed = self.plane.claim(
                self.name,
                self.worker_id,
                kind=self.kind,
                temperature=self.temperature,
                lease=lease,
                wait=wait,
            )
            if claimed is None:
                return None
            if (job := self.taken(claimed, lease)) is not None:
                return job

    def taken(self, claimed: Claimed, lease: float) -> Job | None:
        """Return a `Job` for a claim. If the payload cannot be decoded, fail the job and return None."""
        try:
            return Job(self.plane, claimed, self.worker_id, lease)
        except UnpackError as exc:
            error = {"type": type(exc).__name__, "message": f"the submitted data cannot be decoded: {exc}"}
            self.plane.nack(claimed.id, self.worker_id, error=error, retry=False, fence=claimed.fence)
            return None

    def ack(self, job: Job, result: Any = None) -> None:
        """Mark a claimed job as succeeded. See `Job.ack`."""
        job.ack(result)

    def nack(self, job: Job, error: str | BaseException, *, retry: bool = True, delay: float = 0.0) -> None:
        """Queue a claimed job for a retry, or mark it as failed. See `Job.nack`."""
        job.nack(error, retry=retry, delay=delay)

    @contextlib.contextmanager
    def working(self, *, wait: float = 0.0, lease: float = 30.0) -> Iterator[Job | None]:
        """Claim a job for a ``with`` block, renew its lease during the block, and finish the job afterwards.

        The value is None if there is no job. Assign the job's result to ``job.result``. If the block raises
        an exception, the job is queued for a retry.
        """
        job = self.claim(wait=wait, lease=lease)
        if job is None:
            yield None
            return
        with job.kept():
            yield job

    @cached_property
    def worker_id(self) -> str:
        """The worker id under which this object claims jobs."""
        return new_worker_id()

    def worker(self, **options: Any) -> Any:
        """Start a worker for this queue in a thread of this process; see `WorkerThread`.

        In a notebook, repeating the call with the same options returns the running worker, so that a cell can
        be run again. With different options, or in a script, each call starts another worker.
        """
        return hooks.start_worker(self, **options)

    def topic(self, name: str) -> Topic:
        """Return a topic of this plane."""
        return Topic(name, dispatch=self.plane)

    def post(self, topic: str, value: Any, final: bool = False) -> int:
        """Post a value to a topic; see `Topic.post`."""
        return self.topic(topic).post(value, final=final)

    def _ipython_display_(self) -> None:
        hooks.show_queue(self)
