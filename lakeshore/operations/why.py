"""Explain why a job has not finished, and suggest a command that helps.

A suggestion is data. Each front end renders it in its own syntax, with `Why.rendered`.
"""

from __future__ import annotations

import math
import os
import re
import shlex
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, Literal

from lakeshore import settings
from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import duration, first_line, one_line, plural, size, some
from lakeshore.errors import NotSupported, UnknownInvocation
from lakeshore.operations.find import recent_names
from lakeshore.operations.gpus import gpu_wait
from lakeshore.operations.holders import holders
from lakeshore.operations.metrics import status_of
from lakeshore.operations.mismatch import described_workers, job_mismatch
from lakeshore.operations.saving import saving_of
from lakeshore.operations.space import space_of
from lakeshore.operations.status import is_present, open_needs, origin_of, queue_limits
from lakeshore.operations.summary import is_resumable_call, listed_envelope, run_time
from lakeshore.operations.takers import Takers, advice_for_member
from lakeshore.planes.base import capabilities, existing_row
from lakeshore.planes.contract import JobRow, Plane, WorkerRow
from lakeshore.planes.holders import Holder, Wish
from lakeshore.planes.hosted import host_of
from lakeshore.planes.kernel_queues import kernel_of
from lakeshore.planes.limits import Limits, name_in
from lakeshore.planes.own_jobs import Ties
from lakeshore.planes.owners import may_change, reason_to_wait, user_of
from lakeshore.planes.personal import member_of, own_worker_advice
from lakeshore.planes.workers import PRESENT_SECONDS, absence, has_died, is_gone
from lakeshore.states import State
from lakeshore.wire.envelope import version_in
from lakeshore.wire.origin import Origin
from lakeshore.wire.versions import UPGRADE, WIRE_VERSION, newest_read_by, release_name

_MOST_NAMED: Final = 3
"""How many of the jobs that occupy the workers are named."""
IN_LINE: Final = ("turn", "gpu", "limit", "rate", "paused", "no_worker", "own_workers", "allocation")
"""The causes of `Why` for which a job's position tells the user something."""
_PAUSE_FACTOR: Final = 50
"""A count is reused for this many times as long as it took, so that a long queue is counted less often."""
_LONGEST_PAUSE: Final = 15.0
_FULL_BYTES: Final = 8 * 2**20
"""A full disk regains about this much whenever SQLite empties its WAL."""


@dataclass(frozen=True, slots=True)
class Suggestion:
    """A command that helps a job to run, independent of any front end's syntax.

    Attributes
    ----------
    action : {"worker start", "resume", "limit", "requeue", "why"}
        The command.
    target : str
        The job id for ``requeue`` and ``why``, and the queue name for the other commands.
    options : tuple of (str, value) pairs
        The command's options, named like the keyword arguments of the `SyncQueue` method.
    """

    action: Literal["worker start", "resume", "limit", "requeue", "why"]
    target: str
    options: tuple[tuple[str, str | float], ...] = ()

    def arguments(self) -> str:
        """Return the options and the target as shell-quoted words."""
        words = []
        for name, value in self.options:
            words.append(f"--{name.replace('_', '-')}")
            if value is not True:
                words.append(f"{value:g}" if isinstance(value, float) else str(value))
        return shlex.join([*words, self.target])

    def for_shell(self) -> str:
        """Return the `lakeshore` command line."""
        flag = " --queue" if self.action == "worker start" else ""
        return f"lakeshore {self.action}{flag} {self.arguments()}"

    def for_python(self) -> str:
        """Return the equivalent method call on a queue named ``q``."""
        arguments = [f"{name}={value!r}" for name, value in self.options]
        if self.action in ("requeue", "why"):
            arguments.insert(0, repr(self.target))
        method = "worker" if self.action == "worker start" else self.action
        return f"q.{method}({', '.join(arguments)})"


Render = Callable[[Suggestion], str]
"""A function that formats a suggestion for one front end."""


@dataclass(frozen=True, slots=True, repr=False)
class Why:
    """The main reason why a job has not finished, or the outcome of a finished job.

    Attributes
    ----------
    cause : str
        One of ``waits`` (for a dependency), ``paused``, ``later``, ``retry``, ``limit``, ``rate``,
        ``no_worker``, ``own_workers`` (the job needs its owner's workers, which are not running),
        ``old_workers`` (the workers have an older release of lakeshore than the job),
        ``turn`` (the workers are busy with other jobs), ``gpu`` (something else uses their GPUs),
        ``running``, ``space`` (it waits for disk space) and ``lost`` (the job's worker is gone), or
        the state of a finished job.
    text : str
        The cause as a sentence.
    command : str
        A command that helps, or an empty string if there is none.
    suggestion : Suggestion or None
        The same command as data.
    running : tuple of str
        For the cause ``turn``, the ids of the running jobs that occupy the workers.
    """

    cause: str
    text: str
    command: str = ""
    suggestion: Suggestion | None = field(default=None, compare=False)
    running: tuple[str, ...] = field(default=(), compare=False)

    def __str__(self) -> str:
        return f"{self.text.removesuffix('.')}. Run: {self.command}" if self.command else self.text

    def __repr__(self) -> str:
        # An id that the command repeats is given only there.
        return shorten_ids(re.sub(r"\b([0-9A-Z]{26})\b(?=.*\1)", "another job", str(self)))

    def rendered(self, render: Render) -> Why:
        """Return a copy whose `command` is formatted by `render`."""
        return self if self.suggestion is None else replace(self, command=render(self.suggestion))


def command_for(plane: Plane, suggestion: Suggestion, flags: Sequence[str] = ()) -> str:
    """Return a shell command that reaches `plane`, or a Python call if no shell command can reach it.

    `flags` are appended to a shell command.
    """
    own, database = capabilities(plane), settings.read().database
    path = own.path
    has_default_name = path is None or path.name == database.name
    # A worker process finds its SQLite file by directory, so the file must have the default name.
    needs_thread = not has_default_name or (path is not None and not hasattr(os, "fork"))
    if own.in_memory or (suggestion.action == "worker start" and needs_thread):
        return suggestion.for_python()
    if path is not None and str(path) != str(database):
        flags = ["--plane", str(path.parent if has_default_name else path), *flags]
    return f"{suggestion.for_shell()} {shlex.join(flags)}" if flags else suggestion.for_shell()


def explain(plane: Plane, id: str) -> Why:
    """Look up a job and explain its state, with a command that reaches `plane`.

    Raises
    ------
    UnknownInvocation
        If no job has this id.
    """
    row = existing_row(plane, id)
    return explain_row(plane, row)


def explain_row(plane: Plane, row: Mapping[str, Any], render: Render | None = None) -> Why:
    """Explain the state of the job in `row`. By default, the command is one that reaches `plane`."""
    reason, queue = why(plane, row), row["queue"]
    # A worker cannot report a disk that has no room for the report.
    space = space_of(plane, 0) if reason.cause in ("running", "lost", "turn") else None
    if space is not None and space.free_bytes is not None and space.free_bytes < _FULL_BYTES:
        text = (
            f"the store's disk is full ({size(space.free_bytes)} free), so jobs wait whenever they have to "
            "store something. Free space on that disk, or delete old jobs with `lakeshore prune`"
        )
        return Why("space", f"{text}. Apart from that, {reason.text}")
    # A worker that has just stopped looks like one that waits for the rate limit, for up to
    # `PRESENT_SECONDS`. Panels and waits ask again and correct themselves, but a single answer cannot.
    if reason.cause == "rate" and not plane.count(queue, State.RUNNING):
        text = (
            f"{reason.text}. The queue's worker may also have stopped: no job is running, and the queue was "
            f"last polled {_since_poll(plane, queue)} ago"
        )
        reason = replace(reason, text=text)
    if reason.cause == "turn":
        takers = Takers.of(plane, queue, row.get("owner"))
        if upgrade := needed_upgrade(plane, row, takers, is_quick=False):
            reason = Why("old_workers", upgrade)
    if reason.cause in ("turn", "failed") and (difference := job_mismatch(plane, row)):
        reason = replace(reason, text=f"{reason.text.removesuffix('.')}. {difference}")
    return with_position(plane, row, reason).rendered(render or partial(command_for, plane))


def with_position(plane: Plane, row: Mapping[str, Any], reason: Why) -> Why:
    """Add the number of jobs that are ahead to the reason why a job waits."""
    ahead = Position(plane).ahead_of(row["id"]) if reason.cause in IN_LINE else None
    if ahead is None or not (ahead or reason.running):
        return reason
    return replace(reason, text=f"{reason.text.removesuffix('.')}. {ahead_text(ahead).capitalize()}")


def why(plane: Plane, row: Mapping[str, Any]) -> Why:
    """Explain the state of the job in `row`, with a shell command that does not name a plane."""
    id, state, now = row["id"], row["state"], time.time()
    if kernel_of(row["queue"]) and (reason := _of_kernel(plane, row)):
        return reason
    if state == State.QUEUED:
        takers = Takers.of(plane, row["queue"], row.get("owner"))
        reason = next(_of_queued(plane, row, takers))
        if takers.has_own and reason.cause in ("turn", "gpu"):
            return replace(reason, text=f"{reason.text}. {reservation_of(takers)}")
        if reason.cause in ("paused", "limit", "rate") and not may_change(plane, None):
            return Why(reason.cause, f"{reason.text}, which only an admin can change")
        return reason
    if state == State.RUNNING:
        waiting = status_of(plane, id).waiting
        if not (fault := absence(row, now)):
            if waiting is not None:
                return Why("space", waiting)
            if gpus := gpu_wait(plane, row):
                return Why("gpu", gpus)
            since = duration(run_time(row, now) or 0.0)
            return Why("running", f"the job has been running for {since} on worker {row['worker_id']}")
        text = f"the job's worker {row['worker_id']} is "
        if fault == "silent":
            text += f"not responding: its lease expired {duration(now - row['lease_expires_at'])} ago"
            if waiting is not None:  # a full store may refuse even a heartbeat
                text += ", while it was waiting for disk space"
        else:
            text += "gone"
        takers = Takers.of(plane, row["queue"], row.get("owner"))
        if tie := absence_of(plane, row, takers):
            return Why("lost", f"{text}, and {tie}")
        if _is_served(plane, row, takers) or host_of(plane).worker_note(row["queue"]) is not None:
            return Why("lost", f"{text}. Another worker will run the job again")
        text += ", and no other worker is available"
        return _needing_worker(plane, "lost", text, row["queue"])
    if state == State.SUCCEEDED:
        return Why("succeeded", "the job succeeded")
    subject, origin = "the job", origin_of(plane, id)
    if origin != id and (needed := plane.get(origin)) is not None:
        subject, row = f"the job depends on {origin} ({_name_of(plane, origin)}), which", needed
    is_cancelled = row["state"] == State.CANCELLED
    if not is_cancelled and (row["error"] or "").startswith("TooFewGPUs:"):
        # A requeued job would fail again, and the error ends with the fix.
        return Why(str(state), f"{subject} failed: {first_line(row['error'], 600)}")
    outcome = "was cancelled" if is_cancelled else f"failed: {first_line(row['error'] or '', 200)}"
    if is_cancelled and (user := row.get("cancelled_by")):
        outcome += f" by {one_line(user, 120)}"
    if not may_change(plane, row.get("owner")):
        return Why(str(state), f"{subject} {outcome}")
    options = (("resume", True),) if is_cancelled and _is_saved_call(plane, row) else ()
    return _suggesting(str(state), f"{subject} {outcome}", Suggestion("requeue", origin, options))


def _is_saved_call(plane: Plane, row: Mapping[str, Any]) -> bool:
    """Return whether a job is a call with a snapshot, which a plain requeue would discard."""
    if not is_resumable_call(plane, row["id"]):
        return False
    report = saving_of(plane, row, is_resumable_call=True).report
    return report is not None and report["saved_at"] is not None


def _of_kernel(plane: Plane, row: Mapping[str, Any]) -> Why | None:
    """Explain the job of a durable kernel wherever the advice for other jobs would be wrong."""
    state = row["state"]
    again = "To start the kernel again, run a cell in its notebook"
    if state == State.RUNNING and not absence(row, time.time()):
        return Why("running", "the job is a notebook's kernel, and runs until that is shut down or idle")
    if state == State.FAILED:
        error = first_line(row["error"] or "", 200).removesuffix(".")
        return Why("failed", f"the kernel has failed: {error}. {again}")
    if state in (State.SUCCEEDED, State.CANCELLED):
        return Why(str(state), f"the kernel has ended. {again}")
    if without_worker(plane, row["queue"]) and host_of(plane).worker_note(row["queue"]) is None:
        return Why("no_worker", f"the kernel has no worker. {again}")
    return None


def without_worker(plane: Plane, queue: str) -> Why | None:
    """Return the cause ``no_worker`` if no worker of a queue serves the caller, and otherwise None."""
    return _without_worker(plane, queue, Takers.of(plane, queue, user_of(plane)))


def _without_worker(plane: Plane, queue: str, takers: Takers) -> Why | None:
    serving = list(_serving(plane, queue))
    if any(map(takers.include, serving)):
        return None
    if serving:
        text = f"all workers of queue {queue!r} are personal ones, which run only the jobs of their owners"
        return _needing_worker(plane, "no_worker", text, queue)
    if (note := host_of(plane).worker_note(queue)) is not None:
        return Why("no_worker", note.text) if note.is_stuck else None
    text = f"no worker has polled queue {queue!r} recently"
    return _needing_worker(plane, "no_worker", text, queue)


def shell_command(command: str, argument: str) -> str:
    """Return a `lakeshore` command line with one quoted argument."""
    return f"lakeshore {command} {shlex.quote(argument)}"


def _suggesting(cause: str, text: str, suggestion: Suggestion) -> Why:
    return Why(cause, text, suggestion.for_shell(), suggestion)


def _needing_worker(plane: Plane, cause: str, text: str, queue: str) -> Why:
    if advice := advice_for_member(plane, queue):
        return Why(cause, f"{text}. {advice}")
    return _suggesting(cause, text, Suggestion("worker start", queue))


def _of_queued(plane: Plane, row: Mapping[str, Any], takers: Takers) -> Iterator[Why]:
    """Yield the reasons why a queued job is not running, starting with the one that lasts longest."""
    queue, now = row["queue"], time.time()
    if needs := open_needs(plane, row["id"]):
        id, state, _ = needs[0]
        more = f" and {len(needs) - 1} more {plural(len(needs) - 1, 'job')}" if len(needs) > 1 else ""
        progress = _progress_of(plane, id) if state == State.RUNNING else ""
        text = f"the job is waiting for {id} ({_name_of(plane, id)}, {state}{progress}){more}"
        yield _suggesting("waits", text, Suggestion("why", id))
    limits = queue_limits(plane, queue)
    if limits.paused:
        yield _suggesting("paused", f"queue {queue!r} is paused", Suggestion("resume", queue))
    if upgrade := needed_upgrade(plane, row, takers, is_quick=True):
        yield Why("old_workers", upgrade)
    if (row["not_before"] or 0.0) > now:
        if reason := reason_to_wait(row["error"]):
            advice = "To run both at once, give each version its own file name"
            yield Why("later", f"{one_line(reason, 300)}. {advice}")
        wait = duration(row["not_before"] - now)
        if row["error"]:
            yield Why(
                "retry",
                f"the job will be retried in {wait}. The last attempt failed with "
                f"{first_line(row['error'], 200)}",
            )
        yield Why("later", f"the job is waiting for its start time: it is due in {wait}")
    if (problem := _without_worker(plane, queue, takers)) is not None:
        yield problem
    if tie := absence_of(plane, row, takers):
        yield Why("own_workers", tie)
    note = host_of(plane).worker_note(queue)
    if note is not None and note.is_stuck:
        yield Why("no_worker", note.text)
    if note is None and not _is_served(plane, row, takers):
        text = (
            f"no worker of queue {queue!r} accepts this job. Workers that a notebook started automatically "
            "only run cells from that notebook's Python environment. Workers that stop when the notebook's "
            "kernel stops do not run `%%lakeshore run` jobs"
        )
        yield _needing_worker(plane, "no_worker", text, queue)
    if note is not None and note.is_delayed:
        yield Why("allocation", note.text)
    yield from _of_limits(plane, row, limits)
    # The job may have started since its row was read.
    running = [each for each in plane.invocations(queue, state=State.RUNNING) if each["id"] != row["id"]]
    if (holder := _awaited_holder(plane, row)) is not None:
        text = (
            f"the job is waiting for worker {holder.worker_id} on {holder.host}, because it needs objects "
            "that exist only in that worker's process"
        )
        held = [each for each in running if each["worker_id"] == holder.worker_id]
        if held:
            text += f". That worker is running {_running_text(plane, held)}"
        yield Why("turn", text, running=_ids(held))
    rivals = occupying_jobs(plane, queue, running, takers)
    occupying, gpus = _occupying(plane, row, rivals), gpu_wait(plane, row)
    if occupying:
        workers = "the worker is" if len(occupying) == 1 else "the workers are"
        text = f"the job is waiting for a free worker; {workers} busy with {_running_text(plane, occupying)}"
        yield Why("turn", f"{text}; {gpus}" if gpus else text, running=_ids(occupying))
    if gpus:
        yield Why("gpu", gpus)
    polled = _since_poll(plane, queue)
    yield Why("turn", f"the job is waiting for a worker; a worker last polled the queue {polled} ago")


def _occupying(plane: Plane, row: Mapping[str, Any], running: Sequence[JobRow]) -> list[JobRow]:
    """Return the running jobs whose workers would accept a queued job, oldest first."""
    accepts = capabilities(plane).would_take
    return [each for each in reversed(running) if accepts(each["worker_id"] or "", row["id"])]


def _ids(rows: Sequence[JobRow]) -> tuple[str, ...]:
    return tuple(row["id"] for row in rows)


def _running_text(plane: Plane, rows: Sequence[JobRow]) -> str:
    """Name running jobs, as in "job 01J... (alice's cell-3 of train.ipynb, 45 %)"."""
    named = []
    for row in rows[:_MOST_NAMED]:
        id = row["id"]
        envelope = listed_envelope(plane, id)
        notebook = "" if envelope is None else one_line(Origin.of(envelope).notebook, 80)
        name = _name_of(plane, id)
        if owner := row.get("owner"):
            name = f"{one_line(owner, 64)}'s {name}"
        if notebook:
            name += f" of {notebook}"
        named.append(f"{id} ({name}{_progress_of(plane, id)})")
    rest = rows[_MOST_NAMED:]
    more = f" and {len(rest)} more" if rest else ""
    if owners := sorted({one_line(owner, 64) for row in rest if (owner := row.get("owner"))}):
        more += f" ({one_line(', '.join(owners), 80)})"
    return f"{plural(len(rows), 'job')} {', '.join(named)}{more}"


def _awaited_holder(plane: Plane, row: Mapping[str, Any]) -> Holder | None:
    """Return the holder that a cell waits for even if other workers are free, or None."""
    of_queue = [holder for holder in holders(plane) if holder.queue == row["queue"]]
    wish = Wish.in_envelope(plane.envelope(row["id"])) if of_queue else None
    if wish is None:
        return None
    holder = wish.holder_among(of_queue)
    return holder if holder is not None and wish.waits_for(holder) else None


def _since_poll(plane: Plane, queue: str) -> str:
    now = time.time()
    return duration(now - max((worker["seen_at"] for worker in plane.workers(queue)), default=now))


def _of_limits(plane: Plane, row: Mapping[str, Any], limits: Limits) -> Iterator[Why]:
    """Yield the limits on a job's queue and name that delay it, each with a command that raises the limit."""
    queue = row["queue"]
    scopes: list[tuple[str | None, str]] = [(None, "")]
    if limits.names:
        own = _name_of(plane, row["id"])
        scopes.append((own, f" named {own!r}"))
    for name, named in scopes:
        if (most := limits.of(name).running) is not None and _count_running(plane, queue, name) >= most:
            text = f"queue {queue!r} is limited to {most} {plural(most, 'job')}{named} at a time"
            yield _suggesting("limit", text, _raising(queue, limits, name, running=most + 1))
    for name, named in reversed(scopes):
        if (rate := limits.of(name).per_minute) is not None:
            text = f"queue {queue!r} is limited to {rate:g} {plural(rate, 'job')}{named} per minute"
            yield _suggesting("rate", text, _raising(queue, limits, name, per_minute=2.0 * rate))


def _raising(queue: str, limits: Limits, name: str | None, **raised: float) -> Suggestion:
    """Suggest a higher limit. The other limit is repeated, because `SyncQueue.limit` would remove it."""
    current = limits.of(name)
    options = {"running": current.running, "per_minute": current.per_minute, "name": name, **raised}
    return Suggestion(
        "limit", queue, tuple((key, value) for key, value in options.items() if value is not None)
    )


def _count_running(plane: Plane, queue: str, name: str | None) -> int:
    if name is None:
        return plane.count(queue, State.RUNNING)
    return recent_names(plane, queue, State.RUNNING).count(name)


def _name_of(plane: Plane, id: str) -> str:
    """Return the name that limits apply to, or a placeholder for a plain payload."""
    return name_in(plane.envelope(id)) or "a payload"


def _progress_of(plane: Plane, id: str) -> str:
    """Return a running job's progress as ``, 45 %``, or an empty string if the job reports no total."""
    progress = status_of(plane, id).progress
    fraction = None if progress is None else progress.fraction
    return "" if fraction is None else f", {100 * fraction:.0f} %"


def _serving(plane: Plane, queue: str) -> Iterator[str]:
    """Yield the ids of the workers that polled a queue recently or are running one of its jobs."""
    now = time.time()
    for worker in plane.workers(queue):
        if now - worker["seen_at"] <= PRESENT_SECONDS and not is_gone(worker):
            yield worker["worker_id"]
    for row in plane.invocations(queue, state=State.RUNNING):
        if (holder := row["worker_id"]) and (row["lease_expires_at"] or 0.0) > now and not has_died(holder):
            yield holder


def _is_served(plane: Plane, row: Mapping[str, Any], takers: Takers) -> bool:
    """Return whether any worker of the job's queue would accept the job."""
    serving = filter(takers.include, _serving(plane, row["queue"]))
    return any(capabilities(plane).would_take(id, row["id"]) for id in serving)


def ahead_text(ahead: int) -> str:
    """Return the sentence for a number of jobs that are ahead."""
    jobs = {0: "no job is", 1: "1 job is"}.get(ahead, f"{ahead:,} jobs are")
    return f"{jobs} ahead in the queue"


class Position:
    """Counts the jobs that are ahead of a waiting job, for a caller that asks repeatedly."""

    def __init__(self, plane: Plane) -> None:
        self._count: Callable[[str], int | None] | None = capabilities(plane).jobs_ahead
        self._ahead: int | None = None
        self._valid_until = -math.inf

    def ahead_of(self, id: str) -> int | None:
        """Return a recent count, or None if the plane cannot tell. A sweep passes its next job."""
        began = time.monotonic()
        if self._count is None or began < self._valid_until:
            return self._ahead
        try:
            self._ahead = self._count(id)
        except NotSupported:
            self._count = self._ahead = None
        except UnknownInvocation:  # the job has just been deleted
            self._ahead = None
        now = time.monotonic()
        self._valid_until = now + min(_PAUSE_FACTOR * (now - began), _LONGEST_PAUSE)
        return self._ahead


def needed_upgrade(plane: Plane, row: Mapping[str, Any], takers: Takers, *, is_quick: bool) -> str | None:
    """Return the workers to upgrade as a sentence, or None if they are not what delays a queued job.

    With `is_quick`, assume that the job is not newer than this process, which usually spares reading it.
    """
    workers = [
        worker
        for worker in plane.workers(row["queue"])
        if is_present(worker, time.time()) and takers.include(worker["worker_id"])
    ]
    if not workers or (is_quick and all(_newest(worker) >= WIRE_VERSION for worker in workers)):
        return None
    needed = version_in(plane.envelope(row["id"]) or b"")
    workers = [worker for worker in workers if capabilities(plane).would_take(worker["worker_id"], row["id"])]
    old = [worker for worker in workers if _newest(worker) < needed]
    # A worker of 0.6 or earlier that opens the store itself claims the job, and returns it with a delay.
    is_returned = (row["error"] or "").startswith("UnpackError:") and (row["not_before"] or 0.0) > time.time()
    if not old or (len(old) < len(workers) and not is_returned):
        return None
    names = [
        f"{each['worker_id']} ({one_line(each['version'], 40) or 'dreamlake-lakeshore'})" for each in old
    ]
    release = "lakeshore" if needed == 2 else f"lakeshore {release_name(needed)} or later"
    counted = plural(len(old), "worker")
    fix = f"To run it, upgrade lakeshore there with `{UPGRADE}`, and restart the {counted}"
    if len(old) < len(workers):
        fix = f"Another worker can run it, so stop the older {counted} or upgrade with `{UPGRADE}`"
    return f"the job needs a worker of {release}, so it is left by {counted} {some(names)}. {fix}"


def _newest(worker: WorkerRow) -> int:
    return newest_read_by(worker["version"])


def reservation_of(takers: Takers) -> str:
    """Return the sentence that says why shared workers do not take the job of an owner who has workers."""
    return f"Shared workers leave the job to the workers that {one_line(takers.owner or '', 64)} has started"


def absence_of(plane: Plane, row: Mapping[str, Any], takers: Takers) -> str | None:
    """Return a clause if a job waits for workers of its owner that are gone, and otherwise None."""
    if takers.has_own or takers.owner not in takers.owners.values():
        return None
    ties = Ties.in_envelope(plane.envelope(row["id"]))
    shared = [each for each in described_workers(plane, row["queue"]) if takers.include(each.worker_id)]
    reasons = [ties.against(worker.inventory) for worker in shared] or [ties.reason]
    if not all(reasons):
        return None
    text = (
        f"the job is waiting for the workers of {one_line(takers.owner or '', 64)}, which are not running. "
        f"Shared workers do not take the job, because {reasons[0]}"
    )
    if takers.owner != member_of(plane):
        return text
    return f"{text}. Cancel the job and submit it again, or {own_worker_advice(row['queue'])}"


def occupying_jobs(plane: Plane, queue: str, running: Sequence[JobRow], takers: Takers) -> list[JobRow]:
    """Return the running jobs that are on one of the `takers`, or on a GPU that one of them uses too."""
    if not takers.owners:
        return list(running)
    gpus = {
        worker.worker_id: {(worker.host, report.id) for report in worker.inventory.gpu_reports}
        for worker in described_workers(plane, queue)
    }
    wanted = {gpu for worker_id, used in gpus.items() if takers.include(worker_id) for gpu in used}

    def is_in_the_way(worker_id: str) -> bool:
        return takers.include(worker_id) or not wanted.isdisjoint(gpus.get(worker_id, ()))

    return [row for row in running if is_in_the_way(row["worker_id"] or "")]
