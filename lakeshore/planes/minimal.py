"""The adapter that makes a plane of any object with the twelve verbs in `VERBS`.

`as_plane` applies it wherever a user passes a plane. Such an object has no leases, no transactions across
verbs and no agreed exceptions, and its rows may have nothing but a ``state``. The adapter therefore reads the
row to learn what has happened. Further verbs and keywords of `Plane` are used if the object has them, and
raise `NotSupported` otherwise.
"""

from __future__ import annotations

import contextlib
import inspect
import logging
import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn, cast
from weakref import WeakValueDictionary

from lakeshore import wire
from lakeshore.base.caching import remember
from lakeshore.base.text import encodable
from lakeshore.errors import (
    ClaimLost,
    DispatchError,
    InvocationCancelled,
    InvocationFailed,
    LakeshoreError,
    NotSupported,
    PlaneUnavailable,
    UnpackError,
    WaitTimeout,
    job_not_found,
)
from lakeshore.planes import contract
from lakeshore.planes.base import BasePlane
from lakeshore.planes.contract import Claimed, ClaimSpec, Ending, JobRow, Plane, Submission, invocation_of
from lakeshore.states import TERMINAL, State

VERBS: Final = (
    *("submit", "claim", "ack", "nack", "cancel", "get", "result", "count", "close"),
    *("journal_append", "journal_read", "journal_trim"),
)
_FURTHER_VERBS: Final = (
    *("claim_many", "requeue", "envelope", "queues", "invocations", "workers", "prune", "checkpoint"),
    *("cut_log", "needs", "limits", "set_limits", "set_name_limits", "schedules", "set_schedule"),
    *("remove_schedule", "space", "prunable", "delete", "drop_superseded", "delete_unknown_files"),
    *("interrupt", "save_post_mortem", "post_mortem", "tag", "jobs_ahead", "owner_counts"),
)
"""The methods of `BasePlane` that the twelve verbs cannot replace."""
_EMPTY_ROW: Final[dict[str, Any]] = {
    **dict.fromkeys(("key", "result", "error", "traceback", "worker_id", "parent", "not_before")),
    **dict.fromkeys(("submitted_at", "started_at", "finished_at", "lease_expires_at")),
    **dict.fromkeys(("attempt", "fence", "losses"), 0),
    "ns": "default",
    "queue": "",
    "priority": 0.0,
}
_TRACEBACK_MARK: Final = "\n\n--- traceback of the job ---\n"
"""Separates the two parts of an error, for which `nack` takes a single string."""
_DEFAULT_LEASE: Final = ClaimSpec("").lease
_POLL_SECONDS: Final = 0.02
_LEAST_WAIT: Final = 0.001
"""With a timeout of 0, an object may give up before it has read anything."""
_LONGEST_WAIT: Final = 0.5
_MOST_REMEMBERED: Final = 10_000

_log = logging.getLogger("lakeshore.worker")
_adapters: WeakValueDictionary[int, MinimalPlane] = WeakValueDictionary()
"""By the id of the object, since workers and panels compare planes by identity."""


def as_plane(given: Any) -> Plane:
    """Return an adapter for an object that has the twelve verbs but is no `Plane`, and else the object."""
    if Plane in type(given).__mro__ or type(given) is MinimalPlane:
        return cast(Plane, given)
    adapter = _adapters.get(id(given))
    if adapter is None:
        has_leases = _has(given, "heartbeat") and _takes(given, "claim", "lease")
        if (has_leases and hasattr(given, "trusted")) or not all(_has(given, verb) for verb in VERBS):
            return cast(Plane, given)  # such as a proxy of one of our planes, or a partial stand-in
        adapter = _adapters.setdefault(id(given), MinimalPlane(given))
    return cast(Plane, adapter)


def require(plane: Plane, feature: str, verb: str, keyword: str | None = None) -> None:
    """Raise `NotSupported` if `plane` is an adapter whose object lacks a verb, or that verb's keyword."""
    if isinstance(plane, MinimalPlane):
        plane.require(feature, verb, keyword)


def require_logs(plane: Plane, feature: str) -> None:
    """Raise `NotSupported` if `plane` is an adapter that does not store what jobs print and log."""
    if isinstance(plane, MinimalPlane) and not plane._has_siblings:
        plane._refuse(feature, "journal_extend")


def check_worker(plane: Plane, spec: ClaimSpec, backoff: float) -> None:
    """Refuse a worker's options before it starts, instead of in its thread or at a job's third attempt."""
    if isinstance(plane, MinimalPlane):
        plane.check_spec(spec)
        if backoff:
            plane.require("backoff", "nack", "delay")


def feasible(plane: Plane, end: Ending) -> Ending:
    """Turn a retry that cannot be delayed into a failure. Otherwise the worker would retry without end."""
    try:
        if end.delay:
            require(plane, "a delayed retry", "nack", "delay")
    except NotSupported as refusal:
        assert isinstance(end.error, dict)
        return Ending("nack", error={**end.error, "message": f"{end.error['message']} ({refusal})"})
    return end


class _Held(NamedTuple):
    """A claim that was made through the adapter. The object's row need not record it."""

    worker_id: str
    attempt: int
    fence: int


class MinimalPlane:
    """An object with the twelve verbs, as a `Plane`. `capabilities` adds the defaults of `BasePlane`."""

    # ruff: noqa: D102 - the methods of `Plane` are documented there

    def __init__(self, given: Any) -> None:
        self._given = given
        self._held: dict[str, _Held] = {}
        self._posted: dict[str, int] = {}  # for each topic, a seq up to which it is known to be open
        self._has_siblings = _has(given, "journal_extend") or _takes(given, "journal_append", "worker_id")
        self._repeats_attempts = _has(given, "release") or _has(given, "requeue")  # these lower the count
        self._has_warned = False

    def __repr__(self) -> str:
        return repr(self._given)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name == "end_many":  # every completion must go through `ack` or `nack`
            raise AttributeError(name)
        if not _has(self._given, name):
            if name in _FURTHER_VERBS:
                return lambda *_, **__: self._refuse("this feature", name)
            if name != "content_store" and hasattr(BasePlane, name):
                raise AttributeError(name)  # the object's own `path` or `remote` means something else
        return getattr(self._given, name)

    @property
    def trusted(self) -> bool:
        return getattr(self._given, "trusted", False) is True

    def require(self, feature: str, verb: str, keyword: str | None = None) -> None:
        """Raise `NotSupported` unless the object has a verb, and that verb takes `keyword`."""
        if keyword is None and not _has(self._given, verb):
            self._refuse(feature, verb)
        if keyword is not None and not _takes(self._given, verb, keyword):
            self._refuse(feature, f"{verb}({keyword}=...)")

    def _refuse(self, feature: str, verb: str) -> NoReturn:
        raise NotSupported(
            f"{feature} needs the verb {verb}, which the plane {type(self._given).__name__} lacks. Add it as "
            "lakeshore.Dispatch defines it, or use one of lakeshore's planes."
        )

    @contextlib.contextmanager
    def _translating(self, verb: str) -> Iterator[None]:
        """Replace the object's exceptions with those that callers handle."""
        try:
            yield
        except LakeshoreError:
            raise
        except Exception as exc:
            if isinstance(exc, TypeError) and "unexpected keyword argument" in str(exc):
                self._refuse("this feature", f"{verb} with further keywords ({exc})")  # behind ``**kwargs``
            kind = PlaneUnavailable if isinstance(exc, (ConnectionError, TimeoutError)) else DispatchError
            name = type(self._given).__name__
            raise kind(f"{name}.{verb} raised {type(exc).__name__}: {exc}") from exc

    def _call(self, verb: str, *args: Any, **keywords: Any) -> Any:
        with self._translating(verb):
            return getattr(self._given, verb)(*args, **keywords)

    def _named(self, verb: str, **keywords: Any) -> dict[str, Any]:
        """Return those of some dispensable keywords that a verb names in its signature."""
        names = _parameters(self._given, verb)
        return {name: value for name, value in keywords.items() if name in names}

    # Jobs

    def submit(self, queue: str, envelope: bytes, **fields: Any) -> str:
        item = Submission(envelope=envelope, **fields)
        return self._prepare_submit(queue, item)()

    def submit_many(self, queue: str, items: Iterable[Submission]) -> list[str]:
        jobs = list(items)
        submits = [self._prepare_submit(queue, job) for job in jobs]  # a refusal must precede the first job
        if _has(self._given, "submit_many"):
            return list(self._call("submit_many", queue, jobs))
        return [submit() for submit in submits]

    def _prepare_submit(self, queue: str, item: Submission) -> Callable[[], str]:
        contract.check_name(queue, "queue")
        job = contract.check_submission(item)
        further = {"delay": job.delay, "after": job.after, "after_any": job.after_any, "tags": job.tags}
        used = {name: value for name, value in further.items() if value}
        for name in used:
            self.require("a dependency" if "after" in name else f"a job with {name}", "submit", name)
        with contextlib.suppress(UnpackError):  # a plain payload has no options
            options = wire.Envelope.from_bytes(job.envelope, copy=False).cfg
            if options.get("backoff"):
                self.require("backoff", "nack", "delay")
            if options.get("resume"):
                self.require("resume", "checkpoint")
            if ("process" in options or "keep" in options) and not self._has_siblings:
                self._refuse("a cell", "journal_extend")
        keywords = {"id": job.id, "key": job.key, "priority": job.priority, "parent": job.parent}
        return partial(self._call, "submit", queue, job.envelope, **keywords, **used)

    def check_spec(self, spec: ClaimSpec) -> None:
        """Raise `NotSupported` for a lease or an order that the object's `claim` does not know."""
        if _takes(self._given, "claim", "lease"):
            return
        if spec.lease != _DEFAULT_LEASE:
            self._refuse("a lease", "claim(lease=...) with heartbeat")
        if spec.kind == "fair":
            self._refuse("the fair order", "claim(kind='fair')")

    def claim(self, queue: str, worker_id: str, *, wait: float = 0.0, **fields: Any) -> Claimed | None:
        spec = contract.check_claim(ClaimSpec(queue, **fields), worker_id, 1, wait)
        self.check_spec(spec)
        keywords: dict[str, Any] = {"kind": spec.kind, "temperature": spec.temperature}
        if spec.lease != _DEFAULT_LEASE or self._named("claim", lease=spec.lease):
            keywords["lease"] = spec.lease
        deadline = time.monotonic() + wait
        while (found := self._call("claim", queue, worker_id, **keywords)) is None:
            if not _pause_until(deadline, None):
                return None
        fence = getattr(found, "fence", 0) or found.attempt
        remember(self._held, found.id, _Held(worker_id, found.attempt, fence), most=_MOST_REMEMBERED)
        if fence > 1 or self._repeats_attempts:
            self._begin_attempt(found.id, worker_id, found.attempt)
        expires_at = getattr(found, "lease_expires_at", 0.0)
        return Claimed(found.id, found.envelope, found.attempt, found.queue, fence, expires_at)

    def _begin_attempt(self, id: str, worker_id: str, attempt: int) -> None:
        """Mark where this attempt's frames begin, unless the object has done so."""
        siblings = (contract.LOG_SUFFIX, contract.PROGRESS_SUFFIX, contract.RESULT_SUFFIX)
        try:
            for suffix in ("", *siblings) if self._has_siblings else ("",):
                for seq, frame in deque(self._so_far(id + suffix), maxlen=1):
                    if _attempt_in(frame) != attempt:
                        self._call("journal_append", id + suffix, None, wire.attempt_frame(seq + 1, attempt))
        except DispatchError:
            self.release(id, worker_id)  # no lease would return the job
            raise

    def heartbeat(self, inv_id: str, worker_id: str, **keywords: Any) -> None:
        self.require("a lease", "heartbeat")
        self._as_holder("heartbeat", inv_id, worker_id, **self._named("heartbeat", **keywords))

    def ack(
        self,
        inv_id: str,
        worker_id: str,
        *,
        result: bytes | None = None,
        fence: int | None = None,
        frame: bytes | None = None,
        next: ClaimSpec | None = None,  # a worker that gets no next job claims one itself
    ) -> None:
        self._end("ack", inv_id, worker_id, fence, frame, result=result)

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
    ) -> None:
        keywords: dict[str, Any] = {"error": error, "retry": retry}
        if not self._named("nack", fence=fence):  # only our own `nack` is known to take a dict
            keywords["error"] = _text_of(error)
        if contract.check_span(delay, "delay"):
            self.require("a delayed retry", "nack", "delay")
            keywords["delay"] = delay
        self._end("nack", inv_id, worker_id, fence, frame, **keywords)

    def release(self, inv_id: str, worker_id: str, *, fence: int | None = None) -> None:
        if _has(self._given, "release"):
            self._end("release", inv_id, worker_id, fence, None)
        else:  # this counts as an attempt, but the job would otherwise stay running forever
            self.nack(inv_id, worker_id, error="Released: the worker has stopped", fence=fence)

    def _end(
        self, verb: str, id: str, worker_id: str, fence: int | None, frame: bytes | None, **keywords: Any
    ) -> None:
        self._check_claim(id, worker_id, fence)
        if frame is not None:
            # The frame is not final, so that a stream ends only once the row has the outcome. For the same
            # reason, readers can do without it.
            with contextlib.suppress(DispatchError):
                self._call("journal_append", id, None, frame)
        self._as_holder(verb, id, worker_id, **keywords, **self._named(verb, fence=fence))
        self._held.pop(id, None)

    def _as_holder(self, verb: str, id: str, worker_id: str, **keywords: Any) -> None:
        """Call a verb that needs the claim. If it raises, the row tells whether the claim was lost."""
        try:
            self._call(verb, id, worker_id, **keywords)
        except DispatchError:
            self._check_claim(id, worker_id, None)
            raise

    def _check_claim(self, id: str, worker_id: str | None, fence: int | None) -> None:
        row = self.get(id)
        if row is not None and row["state"] == State.RUNNING:
            is_same_worker = worker_id is None or row["worker_id"] in (None, worker_id)
            if is_same_worker and (fence is None or row["fence"] in (0, fence)):
                return
        raise ClaimLost(f"job {id!r} is no longer running under this claim, so discard this attempt.")

    def get(self, inv_id: str) -> JobRow | None:
        held = self._held.get(inv_id)
        found = self._call("get", contract.check_id(inv_id))
        if found is None:
            return None
        if not isinstance(found, Mapping) or "state" not in found:
            raise DispatchError(
                f"{type(self._given).__name__}.get must return None or a dict with the key 'state', which is "
                f"one of {', '.join(State)}. Add that key to the row."
            )
        row = {**_EMPTY_ROW, "id": inv_id, **found}
        row.pop("envelope", None)
        row["fence"] = row["fence"] or row["attempt"]
        if held is not None and found.get("attempt", held.attempt) == held.attempt:
            row["attempt"] = held.attempt
            if row["worker_id"] in (None, held.worker_id):
                row["fence"] = held.fence
        if row["state"] == State.FAILED and not row["error"]:
            row["error"] = self._error_of(inv_id)
        if row["error"] is not None:
            row["error"], _, traceback = _text_of(row["error"]).partition(_TRACEBACK_MARK)
            row["traceback"] = row["traceback"] or traceback or None
        if row["state"] == State.SUCCEEDED and not isinstance(row["result"], bytes):
            row["result"] = self._call("result", inv_id)
        return cast(JobRow, row)

    def result(self, inv_id: str, *, timeout: float | None = 30.0, poll: float | None = None) -> bytes:
        contract.check_wait(timeout, poll)
        deadline = _deadline_in(timeout)
        while (row := self.get(inv_id)) is not None:
            if row["state"] == State.SUCCEEDED:
                return row["result"] or b""
            if row["state"] == State.FAILED:
                raise InvocationFailed.from_row(row)
            if row["state"] == State.CANCELLED:
                raise InvocationCancelled(f"result: job {inv_id!r} was cancelled.")
            if not _pause_until(deadline, poll):
                raise WaitTimeout(
                    f"result: job {inv_id!r} did not finish within {timeout:g} s, and is still "
                    f"{row['state']}. To wait without a limit, pass timeout=None."
                )
        raise job_not_found(inv_id, "result")

    def _error_of(self, id: str) -> str:
        """Return the error of a failed job whose row has none, as the object's `result` reports it."""
        try:
            self._call("result", id)
        except DispatchError as exc:
            return str(exc.__cause__ or exc)
        return ""

    def cancel(self, inv_id: str) -> bool:
        return bool(self._call("cancel", contract.check_id(inv_id)))

    def count(self, queue: str, state: str = State.QUEUED) -> int:
        return int(self._call("count", queue, contract.check_state(state)))

    # Journals

    def journal_append(
        self, inv_id: str, seq: int | None, frame_bytes: bytes, *, final: bool = False, **claim: Any
    ) -> int:
        if claim:
            return self.journal_extend(inv_id, [frame_bytes], **claim)
        is_post = seq is None and not final and self._row_of(inv_id) is None
        if is_post:
            self._check_open(inv_id)
        written = int(self._call("journal_append", inv_id, seq, frame_bytes, final=final))
        if is_post:
            remember(self._posted, inv_id, written, most=_MOST_REMEMBERED)
        return written

    def _check_open(self, topic: str) -> None:
        """Refuse a value for a closed topic, which the object would store where no reader gets it."""
        with contextlib.suppress(WaitTimeout):  # only an open topic has no end
            deque(self._follow(topic, self._posted.get(topic, -1), 0.0, None), maxlen=0)
            raise DispatchError(
                f"cannot post to topic {topic!r}: it is closed. Post to a topic with a different name."
            )

    def journal_extend(
        self, inv_id: str, frames: Sequence[bytes], *, worker_id: str | None = None, fence: int | None = None
    ) -> int:
        job = invocation_of(inv_id)
        if worker_id is None and fence is None:  # the chunks of two writers could get mixed
            self.require("a value above 1 MiB in a topic", "journal_extend")
            return int(self._call("journal_extend", inv_id, frames))
        if job != inv_id and not self._has_siblings:
            self._drop(inv_id.removeprefix(job))
            return -1
        self._check_claim(job, worker_id, fence)
        seq = -1
        try:
            for frame in frames:
                seq = self._call("journal_append", inv_id, None, frame)
        except PlaneUnavailable as exc:  # the worker would repeat the call, and so duplicate values
            raise DispatchError(f"could not store the output of job {job!r}: {exc}") from exc
        return seq

    def _drop(self, suffix: str) -> None:
        """Handle a write to a further journal. Printing must not fail a job, and reading the log refuses."""
        if suffix == contract.RESULT_SUFFIX:
            self._refuse("a result of this size", "journal_extend")
        if suffix == contract.CHECKPOINT_SUFFIX:
            self._refuse("a checkpoint", "checkpoint")
        if suffix == contract.LOG_SUFFIX and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "the logs and metrics of jobs are not stored, because the plane %s lacks the verb "
                "journal_extend. Yield the values that you need",
                type(self._given).__name__,
            )

    def journal_read(
        self, inv_id: str, *, since: int = -1, timeout: float | None = 30.0, poll: float | None = None
    ) -> Iterator[tuple[int, bytes]]:
        contract.check_whole(since, "since", -1)
        contract.check_wait(timeout, poll)
        row = self._row_of(inv_id)
        if row is not None and row["id"] != inv_id and not self._has_siblings:
            if inv_id.endswith(contract.LOG_SUFFIX):
                self._refuse("a job's log", "journal_extend")
            return  # workers and panels look for checkpoints and progress, of which there are none
        if since == -1 and row is not None and (row["fence"] != 1 or self._repeats_attempts):
            starts = (seq for seq, frame in self._so_far(inv_id) if _attempt_in(frame))
            since = max(starts, default=0) - 1
        yield from self._follow(inv_id, since, timeout, poll)

    def _so_far(self, journal: str) -> Iterator[tuple[int, bytes]]:
        """Yield the stored frames. So short a read may time out between two of the object's pages."""
        since, before = -1, None
        while since != before:
            before = since
            for since, frame in self._read(journal, before, _LEAST_WAIT):
                yield since, frame

    def _follow(
        self, journal: str, since: int, timeout: float | None, poll: float | None
    ) -> Iterator[tuple[int, bytes]]:
        """Yield frames until the job has finished or the topic is closed, however the object's reads end."""
        deadline = _deadline_in(timeout)
        while True:
            row = self._row_of(journal)  # first, so that no frame can arrive between the read and the end
            is_over = row is not None and row["state"] in TERMINAL
            left = _POLL_SECONDS if is_over else deadline - time.monotonic()
            before = since
            start = max(-1, since - 1) if row is None else since  # a topic's last frame may have closed it
            for seq, frame in self._read(journal, start, min(max(left, _LEAST_WAIT), _LONGEST_WAIT)):
                if seq > since:
                    since = seq
                    yield seq, frame
                    deadline = _deadline_in(timeout)
                if row is None and frame[1:2] == bytes((wire.FrameKind.END,)):
                    return
            if is_over and since == before:
                return
            if not is_over and not _pause_until(deadline, poll):
                raise WaitTimeout(
                    f"journal_read: no frame was added to journal {journal!r} within {timeout:g} s. To wait "
                    "without a limit, pass timeout=None."
                )

    def _read(self, journal: str, since: int, wait: float) -> Iterator[tuple[int, bytes]]:
        poll = min(wait, _POLL_SECONDS)
        with self._translating("journal_read"):
            try:
                yield from self._given.journal_read(journal, since=since, timeout=wait, poll=poll)
            except Exception as exc:
                if not any("Timeout" in kind.__name__ for kind in type(exc).__mro__):
                    raise

    def _row_of(self, journal: str) -> JobRow | None:
        try:
            id = contract.check_id(invocation_of(journal))
        except ValueError:
            return None  # the name of a topic need not be a valid id
        return self.get(id)


def _has(given: object, verb: str) -> bool:
    return callable(getattr(given, verb, None))


def _parameters(given: object, verb: str) -> Mapping[str, inspect.Parameter]:
    try:
        return inspect.signature(getattr(given, verb)).parameters
    except (AttributeError, TypeError, ValueError):  # a compiled method may have no signature
        return inspect.signature(lambda *_, **__: None).parameters


def _takes(given: object, verb: str, keyword: str) -> bool:
    parameters = _parameters(given, verb)
    return keyword in parameters or any(each.kind is each.VAR_KEYWORD for each in parameters.values())


def _text_of(error: object) -> str:
    if not isinstance(error, Mapping):
        return str(error)
    text = ": ".join(str(part) for part in (error.get("type") or "Error", error.get("message")) if part)
    traceback = error.get("traceback")
    return encodable(f"{text}{_TRACEBACK_MARK}{traceback}" if traceback else text)


def _attempt_in(frame: bytes) -> int | None:
    """Return the attempt that a frame begins, or None for any other frame."""
    if frame[1:2] != bytes((wire.FrameKind.BEGIN,)):
        return None
    return (wire.Frame.from_bytes(frame).meta or {}).get("attempt")


def _deadline_in(timeout: float | None) -> float:
    return math.inf if timeout is None else time.monotonic() + timeout


def _pause_until(deadline: float, poll: float | None) -> bool:
    """Sleep until the next check. Return False if the deadline has passed."""
    left = deadline - time.monotonic()
    if left > 0:
        time.sleep(min(left, poll or _POLL_SECONDS))
    return left > 0
