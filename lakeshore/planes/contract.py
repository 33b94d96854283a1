"""The plane contract: the `Plane` protocol, the types that it uses, and the validators of its arguments.

Any object with the methods of `Plane` is a plane. `lakeshore.conformance` tests a plane against the contract.

Methods that wait are woken by notifications. Their `poll` argument is the maximum time between two checks, in
seconds. None lets the plane choose.
"""

from __future__ import annotations

import graphlib
import math
import numbers
import re
import reprlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal, NamedTuple, NotRequired, Protocol, TypedDict, cast, runtime_checkable

from lakeshore.errors import DispatchError
from lakeshore.settings import MAX_BYTES
from lakeshore.states import TERMINAL, State

KINDS: tuple[str, ...] = ("fifo", "priority", "filo", "boltzmann", "fair")
"""The claim orders, which `Store._next_row` implements. "priority" is an alias of "fifo"."""
POISON_LOSSES = 3
"""A job that has lost its worker this many times is not run again."""
LONGEST_ID = 128
"""The maximum number of characters in a job id."""
_ID = re.compile(f"[A-Za-z0-9_-]{{1,{LONGEST_ID}}}")
LONGEST_NAME = 255
"""The maximum number of bytes in a name, a key or a worker id."""
LONGEST_SPAN = 10 * 366 * 86400
"""The maximum length of a delay or a lease, in seconds."""
SEQ_LIMIT = 2**62
"""The exclusive upper bound on the sequence number of a frame."""
LOG_SUFFIX = ".log"
"""The suffix of the journal that contains the printed and displayed output."""
PROGRESS_SUFFIX = ".progress"
"""The suffix of the journal that contains progress, metrics and resource use."""
RESULT_SUFFIX = ".result"
"""The suffix of the journal that contains a large result."""
CHECKPOINT_SUFFIX = ".checkpoint"
"""The suffix of the journal that contains the latest checkpoint."""
VARIABLES_SUFFIX = ".variables"
"""The suffix of the journal that contains the variables of a notebook cell, and the files that it read."""
SIBLINGS = (LOG_SUFFIX, PROGRESS_SUFFIX, RESULT_SUFFIX, CHECKPOINT_SUFFIX, VARIABLES_SUFFIX)
"""The suffixes of the journals that a job has in addition to its main journal."""
MOST_TAGS = 32
"""The maximum number of tags on a job."""
TAG_BYTES = 64
"""The maximum length of a tag, in bytes."""


@dataclass(frozen=True, slots=True)
class Claimed:
    """A job that a worker has claimed, and may run until its lease expires.

    Attributes
    ----------
    id, queue : str
        The job's id and queue.
    envelope : bytes
        The submitted bytes, unchanged.
    attempt : int
        The number of this attempt, starting at 1.
    fence : int
        The fencing token. It increases with every claim of this id, even if the id is reused after a prune.
    lease_expires_at : float
        When the lease expires, in Unix seconds by the plane's clock.
    owner : str or None
        The job's owner, if it has one.
    """

    id: str
    envelope: bytes
    attempt: int
    queue: str
    fence: int = 0
    lease_expires_at: float = 0.0
    owner: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Submission:
    """A job to enqueue with `submit_many`. The fields are the arguments of `submit`.

    A submission may depend on other submissions in the same call. Without an `owner`, a job inherits the
    owner of its parent. A control plane ignores `owner`, and records the user of the caller's token instead.
    """

    envelope: bytes
    id: str
    key: str | None = None
    priority: float = 0.0
    parent: str | None = None
    delay: float = 0.0
    after: tuple[str, ...] = ()
    after_any: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()
    owner: str | None = None


@dataclass(frozen=True, slots=True)
class ClaimSpec:
    """The parameters of a claim: the queue, the order, and the length of the lease."""

    queue: str
    kind: str = "fifo"
    temperature: float = 1.0
    lease: float = 30.0


class JobRow(TypedDict):
    """A job, as `Plane.get` and `Plane.invocations` return it. At run time it is a plain dict.

    Attributes
    ----------
    id, ns, queue, state : str
        The job's id, namespace, queue and `State`.
    priority, key, parent, tags
        As submitted. A legacy control plane does not report `tags`.
    result : bytes or None
        The serialized result. Listings do not have this key.
    envelope : bytes or None
        The submitted bytes. Only the first row that `BasePlane.newest` returns for a job has this key.
    error, traceback : str or None
        The error of the last failed attempt.
    worker_id : str or None
        The worker that is running the job, or that finished it.
    attempt, fence, losses : int
        The number of attempts, the fence of the last claim, and the number of attempts that lost a worker.
    submitted_at, not_before, lease_expires_at, started_at, finished_at : float or None
        Unix seconds. `not_before` is set only for a delayed job, and `lease_expires_at` for a running job.
    owner, cancelled_by : str
        The job's owner, and who cancelled the job. Each key exists only if it has a value.
    interrupted_at : float
        When the current or final attempt was last interrupted. The key exists only if it was.
    private : str
        Why the caller cannot read the job's key, tags, error and result. The key exists only in that case.
    """

    id: str
    ns: str
    queue: str
    state: str
    priority: float
    key: str | None
    result: NotRequired[bytes | None]
    envelope: NotRequired[bytes | None]
    error: str | None
    traceback: str | None
    worker_id: str | None
    attempt: int
    fence: int
    losses: int
    parent: str | None
    submitted_at: float
    not_before: float | None
    lease_expires_at: float | None
    started_at: float | None
    finished_at: float | None
    tags: NotRequired[list[str]]
    owner: NotRequired[str]
    cancelled_by: NotRequired[str]
    interrupted_at: NotRequired[float]
    private: NotRequired[str]


class WorkerRow(TypedDict):
    """A worker of one queue, as `Plane.workers` returns it. At run time it is a plain dict.

    Attributes
    ----------
    worker_id, queue, host, pid
        The worker's id and queue, and the hostname and id of its process.
    version : str
        The worker's version of lakeshore.
    seen_at : float
        When the worker last asked for a job, in Unix seconds.
    running : int
        The number of jobs that the worker is running.
    owner : str, optional
        The member who has started a personal worker. Only a control plane reports it.
    """

    worker_id: str
    queue: str
    host: str
    pid: int
    version: str
    seen_at: float
    running: int
    owner: NotRequired[str]


class Need(NamedTuple):
    """A dependency of a job.

    Attributes
    ----------
    id : str
        The id of the job that must finish first.
    state : str or None
        The state of that job, or None if it was deleted.
    any_ending : bool
        Whether the dependency is satisfied even if that job fails or is cancelled.
    """

    id: str
    state: str | None
    any_ending: bool


class Ending(NamedTuple):
    """The completion of a claim: which method of the plane to call, and its arguments.

    Attributes
    ----------
    verb : {"ack", "nack", "release", "drop"}
        The name of the method. "drop" means that nothing is called, because another worker has the job.
    """

    verb: Literal["ack", "nack", "release", "drop"]
    result: bytes | None = None
    frame: bytes | None = None
    error: str | dict[str, Any] | None = None
    retry: bool = False
    delay: float = 0.0


class Ended(NamedTuple):
    """The result of `end_many`.

    Attributes
    ----------
    claims : list of Claimed
        The jobs that were claimed next.
    refused : dict
        The error for each completion that was rejected, by job id.
    """

    claims: list[Claimed]
    refused: dict[str, DispatchError]


@runtime_checkable
class Plane(Protocol):
    """The interface of a plane, which stores jobs and their journals.

    Any object with these methods is a plane. Job ids are unique within a namespace, and fields named `*_at`
    are Unix seconds by the plane's clock.

    Every method raises `ValueError` for an invalid argument before anything is written, and
    `PlaneUnavailable` if the plane cannot be reached or used.
    """

    @property
    def trusted(self) -> bool:
        """Whether only this user can write to the plane. If so, workers run pickled functions by default."""
        ...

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
        """Enqueue a job and return its id.

        If the queue already has a job with the same `key`, nothing is written and that job's id is returned.
        Submitting the same id with the same envelope again also writes nothing, so a call is safe to retry.

        Parameters
        ----------
        after : iterable of str
            The ids of jobs that must succeed first. If one of them fails or is cancelled, this job fails.
        after_any : iterable of str
            The ids of jobs that must finish first, whether or not they succeed.
        delay : float
            Seconds until the job is due. With `after`, the delay starts when the last dependency finishes.
        tags : iterable of str
            Up to 32 labels for finding the job later. A tag is at most 64 bytes of UTF-8, without commas.

        Raises
        ------
        DispatchError
            If `id` is already used by a job with a different envelope.
        UnknownInvocation
            If a dependency does not exist.
        """
        ...

    def submit_many(self, queue: str, items: Iterable[Submission]) -> list[str]:
        """Enqueue many jobs in one transaction, each as `submit` would, and return their ids in order.

        Raises
        ------
        ValueError
            If a submission is invalid, or if the dependencies form a cycle.
        """
        ...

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
        """Claim the next job that is due or whose lease has expired. Return None if there is no such job.

        Parameters
        ----------
        kind : {"fifo", "priority", "filo", "boltzmann", "fair"}
            The claim order. "priority" is an alias of "fifo". With "fair", the owners of jobs take turns.
        temperature : float
            The temperature of the "boltzmann" order. With 0, the highest priority is always chosen.
        lease : float
            Seconds until another worker may claim the job, unless `heartbeat` extends the lease.
        wait : float
            Seconds to wait for a job. With 0, the queue is checked once.
        """
        ...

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
        """Claim up to `n` jobs in one transaction, each as `claim` would."""
        ...

    def heartbeat(
        self, inv_id: str, worker_id: str, *, lease: float = 30.0, fence: int | None = None
    ) -> None:
        """Extend a lease to `lease` seconds from now. A worker calls this after each third of its lease.

        Raises
        ------
        ClaimLost
            If the job is not running under this claim.
        """
        ...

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
        """Mark a running job as succeeded. The worker that holds the claim calls this.

        In the same transaction, `frame` is appended as the job's final frame and, if `next` is given, another
        job is claimed and returned. Repeating the call with the same fence returns the same value.

        Raises
        ------
        ClaimLost
            If the job is not running under this claim.
        """
        ...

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
        """Report an error in a running job. The job is queued again if `retry` is true, and fails otherwise.

        Parameters
        ----------
        error : str or dict
            ``"Type: message"``, or a dict with the keys ``"type"``, ``"message"`` and ``"traceback"``.
        delay : float
            Seconds until the retry is due.
        frame, next
            As for `ack`. `frame` requires ``retry=False``.

        Raises
        ------
        ClaimLost
            If the job is not running under this claim.
        """
        ...

    def release(self, inv_id: str, worker_id: str, *, fence: int | None = None) -> None:
        """Return a running job to its queue without counting the attempt. A draining worker calls this.

        The job is due again immediately.

        Raises
        ------
        ClaimLost
            If the job is not running under this claim.
        """
        ...

    def cancel(self, inv_id: str) -> bool:
        """Cancel a queued or running job. Return False if the job has already finished or does not exist."""
        ...

    def requeue(self, inv_id: str, *, resume: bool = False) -> bool:
        """Queue a failed or cancelled job again and clear its error. Return False for any other state.

        The job starts from the beginning. With `resume`, it continues from its checkpoint, if it has one.
        """
        ...

    def get(self, inv_id: str) -> JobRow | None:
        """Return a job's row without its envelope, or None if the job does not exist."""
        ...

    def envelope(self, inv_id: str) -> bytes | None:
        """Return the submitted bytes of a job unchanged, or None if the job does not exist."""
        ...

    def result(self, inv_id: str, *, timeout: float | None = 30.0, poll: float | None = None) -> bytes:
        """Wait for a job to finish and return its serialized result, or ``b""`` if `ack` was given none.

        Raises
        ------
        InvocationFailed, InvocationCancelled
            If the job failed or was cancelled.
        UnknownInvocation
            If no job has this id.
        WaitTimeout
            If the job does not finish within `timeout` seconds. None waits forever.
        """
        ...

    def count(self, queue: str, state: str = State.QUEUED) -> int:
        """Count the jobs of a queue that are in a given state. A job with an expired lease is running."""
        ...

    def queues(self) -> dict[str, dict[str, int]]:
        """Return ``{queue: {state: count}}`` for every queue that has jobs."""
        ...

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
        """List the jobs that match all given filters, newest first, without their envelopes and results.

        Parameters
        ----------
        before : str, optional
            The last id of the previous page.
        tags : iterable of str
            A job must have all of these tags.
        name : str, optional
            The name of the job or of its function.
        args : mapping, optional
            Some of the call's arguments, by name. The values must have exactly the same type. Calls larger
            than 1 MiB are not searched.
        since, until : float, optional
            A job must have been submitted at or after `since`, and before `until` (Unix seconds).
        """
        ...

    def workers(self, queue: str | None = None) -> list[WorkerRow]:
        """List the workers that have asked for jobs.

        Each row is a dict with the keys worker_id, queue, host, pid, version, seen_at and running.
        """
        ...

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
        """Append a frame to a journal and return its sequence number.

        If `seq` is None, the next number is used. If a frame with that `seq` exists, nothing is written.
        `final` closes the journal after this frame, unless the journal is already closed or nothing is
        written.

        Raises
        ------
        ClaimLost
            If `worker_id` or `fence` is given and does not match the current claim.
        """
        ...

    def journal_extend(
        self,
        inv_id: str,
        frames: Sequence[bytes],
        *,
        worker_id: str | None = None,
        fence: int | None = None,
    ) -> int:
        """Append many frames in one transaction. Return the last sequence number, or -1 if there are none."""
        ...

    def journal_read(
        self, inv_id: str, *, since: int = -1, timeout: float | None = 30.0, poll: float | None = None
    ) -> Iterator[tuple[int, bytes]]:
        """Yield ``(seq, frame)`` for each frame after `since`, until the final frame or the end of the job.

        ``since=-1`` starts at the beginning of the current attempt.

        Raises
        ------
        WaitTimeout
            If no new frame arrives for `timeout` seconds. None waits forever.
        """
        ...

    def journal_trim(self, inv_id: str, *, keep_last: int = 0) -> int:
        """Delete all but the last `keep_last` frames of a journal, and return the number deleted."""
        ...

    def prune(
        self, *, older_than: float, states: Iterable[str] = tuple(sorted(TERMINAL)), limit: int | None = None
    ) -> int:
        """Delete jobs that finished at least `older_than` seconds ago, and return the number deleted.

        Their journals and keys are deleted too. Topics that have been inactive for as long are also deleted,
        provided that `states` includes all finished states and `limit` is not reached. Jobs with the tag
        ``keep``, and jobs that an unfinished job depends on, are not deleted.
        """
        ...

    def close(self) -> None:
        """Close the plane's files and connections. Any later call raises an error."""
        ...


def linked(plane: Plane, data: bytes, label: str | None = None) -> bytes:
    """Link serialized bytes to a plane's content store, so that `wire.unpack` can load referenced content.

    If `label` is given, a long transfer displays a progress bar with that label.
    """
    from lakeshore.wire.codecs import CONTENT_MARK  # a new worker starts its child without it

    store = getattr(plane, "content_store", None) if type(data) is bytes and CONTENT_MARK in data else None
    if store is None:
        return data
    from lakeshore.wire.content import link
    from lakeshore.wire.owned import FillingOpener

    return link(data, FillingOpener(partial(store.load, label=label), partial(store.load_into, label=label)))


def invocation_of(journal: str) -> str:
    """Return the id of the job that a journal belongs to, by removing a suffix listed in `SIBLINGS`."""
    for suffix in SIBLINGS:
        if journal.endswith(suffix):
            return journal[: -len(suffix)]
    return journal


def check_id(value: object, what: str = "id") -> str:
    """Return a valid job id, or raise `ValueError`."""
    if not isinstance(value, str):
        hint = ""
        if isinstance(value, (list, tuple)):
            hint = " Pass one id at a time."
        elif isinstance(value, Mapping) and "id" in value:
            hint = " Pass row['id'] instead of the row."
        elif hasattr(type(value), "__envelope__"):
            hint = " Submit the call first to get its id: id = q.submit(call)"
        raise ValueError(f"{what}: expected a str, got {type(value).__name__} {reprlib.repr(value)}.{hint}")
    if _ID.fullmatch(value) is None:
        raise ValueError(
            f"{what}: expected 1 to {LONGEST_ID} characters from A-Z a-z 0-9 _ -, got {value[:140]!r}."
        )
    return value


def check_name(value: object, what: str) -> str:
    """Return a valid namespace, queue name, topic, key or worker id, or raise `ValueError`."""
    if not isinstance(value, str):
        raise ValueError(f"{what}: expected a str, got {type(value).__name__} {value!r}.")
    if not value.isprintable() and any(
        ord(c) < 32 or 127 <= ord(c) < 160 or 0xD800 <= ord(c) < 0xE000 for c in value
    ):
        raise ValueError(f"{what}: expected a str without control characters, got {value[:60]!r}.")
    if not 1 <= len(value.encode("utf-8", "surrogatepass")) <= LONGEST_NAME:
        raise ValueError(f"{what}: expected 1 to {LONGEST_NAME} bytes of UTF-8, got {value[:60]!r}.")
    return value


def check_number(value: object, what: str, *, minimum: float = -math.inf) -> float:
    """Return a finite number >= `minimum` as a float, or raise `ValueError`."""
    if type(value) is float and minimum <= value < math.inf and value != -math.inf:
        return value
    if isinstance(value, bool) or not isinstance(value, numbers.Real):  # numpy's scalars are Real
        raise ValueError(f"{what}: expected a number, got {type(value).__name__} {value!r}.")
    try:
        number = float(value)
    except OverflowError:
        number = math.inf
    if not math.isfinite(number) or number < minimum:
        bound = "" if minimum == -math.inf else f" >= {minimum:g}"
        raise ValueError(f"{what}: expected a finite number{bound}, got {value!r}.")
    return number


def check_span(value: object, what: str) -> float:
    """Return a delay or a lease between zero and ten years, or raise `ValueError`."""
    seconds = check_number(value, what, minimum=0)
    if seconds > LONGEST_SPAN:
        raise ValueError(f"{what}: expected at most {LONGEST_SPAN:,} seconds (ten years), got {seconds:.4g}.")
    return seconds


def check_spec(spec: ClaimSpec) -> ClaimSpec:
    """Return a valid `ClaimSpec`, or raise `ValueError`."""
    if not isinstance(spec, ClaimSpec):
        raise ValueError(f"expected a ClaimSpec as the 'next' argument, got {type(spec).__name__} {spec!r}.")
    check_name(spec.queue, "queue")
    if spec.kind not in KINDS:
        raise ValueError(f"kind: expected one of {', '.join(KINDS)}, got {spec.kind!r}.")
    check_number(spec.temperature, "temperature", minimum=0)
    check_span(spec.lease, "lease")
    return spec


def check_submission(item: Submission) -> Submission:
    """Return a valid, normalized `Submission`, or raise `ValueError`."""
    check_id(item.id)
    if item.key is not None:
        check_name(item.key, "key")
    if item.parent is not None:
        check_id(item.parent, "parent")
    if item.owner is not None:
        check_name(item.owner, "owner")
    envelope, priority = check_bytes(item.envelope, "envelope"), check_number(item.priority, "priority")
    delay, tags = check_span(item.delay, "delay"), item.tags and check_tags(item.tags)
    if item.id in item.after or item.id in item.after_any:
        raise ValueError(
            f"job {item.id!r} cannot depend on itself. Remove its id from 'after' and 'after_any'."
        )
    if envelope is item.envelope and priority is item.priority and delay is item.delay and tags is item.tags:
        return item  # copying would cost more than all of the checks
    return replace(item, envelope=envelope, priority=priority, delay=delay, tags=tags)


def _one_or_many(value: object) -> Iterable[object]:
    return value if isinstance(value, Iterable) and not isinstance(value, str) else [value]


def ids_of(value: Iterable[str], what: str) -> tuple[str, ...]:
    """Return the ids of a job's dependencies as a tuple, or raise `ValueError`."""
    if not value:
        return ()
    return tuple(check_id(id, what) for id in _one_or_many(value))


def check_tags(value: Iterable[str]) -> tuple[str, ...]:
    """Return valid tags, sorted and without duplicates, or raise `ValueError`."""
    if not value:
        return ()
    tags = sorted({_check_tag(tag) for tag in _one_or_many(value)})
    if len(tags) > MOST_TAGS:
        raise ValueError(f"tags: expected at most {MOST_TAGS} tags, got {len(tags)}.")
    return tuple(tags)


def _check_tag(value: object) -> str:
    tag = check_name(value, "tag")
    if "," in tag or tag != tag.strip() or len(tag.encode()) > TAG_BYTES:
        raise ValueError(
            f"tag: expected 1 to {TAG_BYTES} bytes of UTF-8 without commas or surrounding spaces, "
            f"got {tag[:TAG_BYTES]!r}."
        )
    return tag


def check_order(jobs: list[Submission]) -> None:
    """Raise `ValueError` if the dependencies among the jobs of one call form a cycle."""
    graph = {job.id: {*job.after, *job.after_any} for job in jobs if job.after or job.after_any}
    if graph:
        try:
            graphlib.TopologicalSorter(graph).prepare()
        except graphlib.CycleError as error:
            cycle = " after ".join(map(repr, error.args[1]))
            raise ValueError(
                f"these jobs could never start, because their dependencies form a cycle: {cycle}."
            ) from None


def check_claim(spec: ClaimSpec, worker_id: str, n: int, wait: float) -> ClaimSpec:
    """Check the arguments of a claim and return `spec`, or raise `ValueError`."""
    check_name(worker_id, "worker_id")
    check_number(wait, "wait", minimum=0)
    check_whole(n, "n", 1)
    return check_spec(spec)


def check_held(inv_id: str, worker_id: str, fence: int | None) -> tuple[str, str, int | None]:
    """Return the job id, worker id and fence that identify a claim, or raise `ValueError`."""
    if fence is not None and (isinstance(fence, bool) or not isinstance(fence, int)):
        raise ValueError(f"fence: expected an int or None, got {type(fence).__name__} {fence!r}.")
    return check_id(inv_id), check_name(worker_id, "worker_id"), fence


def check_writer(journal: str, worker_id: str | None, fence: int | None) -> None:
    """Raise `ValueError` if a journal id, or the optional claim that guards the write, is invalid."""
    check_name(journal, "journal id")
    if worker_id is not None or fence is not None:
        check_held(invocation_of(journal), "-" if worker_id is None else worker_id, fence)


def check_wait(timeout: float | None, poll: float | None) -> tuple[float | None, float | None]:
    """Return a valid timeout and polling interval in seconds, or raise `ValueError`."""
    return (
        None if timeout is None else check_number(timeout, "timeout", minimum=0),
        None if poll is None else check_number(poll, "poll", minimum=0),
    )


def check_bytes(value: object, what: str) -> bytes:
    """Return a bytes-like value as bytes, or raise `ValueError` if a plane cannot store it."""
    if not isinstance(value, (bytes, bytearray, memoryview)):
        raise ValueError(f"{what}: expected bytes, got {type(value).__name__}.")
    body = bytes(value)
    if len(body) > MAX_BYTES:
        raise ValueError(
            f"{what}: expected at most {MAX_BYTES:,} bytes, got {len(body):,}. "
            "Write large data to a file and pass the file name instead."
        )
    return body


def check_whole(value: object, what: str, minimum: int) -> int:
    """Return an integer >= `minimum`, or raise `ValueError`."""
    if isinstance(value, bool) or not isinstance(value, int) or value < minimum:
        raise ValueError(f"{what}: expected an integer >= {minimum}, got {value!r}.")
    return value


def check_seq(value: object) -> int:
    """Return a valid sequence number of a frame, or raise `ValueError`."""
    if check_whole(value, "seq", 0) >= SEQ_LIMIT:
        raise ValueError(f"seq: expected None or an integer below 2**62, got {value!r}.")
    return cast(int, value)


def check_state(state: str) -> str:
    """Return a valid state name, or raise `ValueError`."""
    if state not in State.__members__.values():
        raise ValueError(f"state: expected one of {', '.join(State)}, got {state!r}.")
    return str(state)
