"""`Job`, for programs that claim and process jobs manually, and `submission`, which prepares a submit."""

from __future__ import annotations

import contextlib
import functools
import inspect
import reprlib
import threading
import traceback
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from lakeshore import wire
from lakeshore.base.patching import Assigned
from lakeshore.base.stored_code import before_code, check_python
from lakeshore.context import active_context
from lakeshore.errors import ClaimLost, LakeshoreError, PackError, UnpackError
from lakeshore.ids import new_id
from lakeshore.planes import minimal
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Claimed, Plane, Submission, check_tags, ids_of, invocation_of
from lakeshore.queues.batch import Batch
from lakeshore.wire.id_completion import complete_id
from lakeshore.wire.parcel_calls import CALLS


class Job:
    """A claimed job, for programs that process a queue manually instead of running a worker.

    Finish the job with `ack` or `nack`, or give it back with `release`. For long work, call `heartbeat`
    before the lease expires, or use `SyncQueue.working`, which does so for you.

    Attributes
    ----------
    id : str
        The job id.
    queue : str
        The name of the job's queue.
    attempt : int
        The number of this attempt, starting at 1.
    fence : int
        A number that increases with every claim of the job. The plane rejects writes with an older fence.
    payload : Any
        The decoded payload. If a function call was submitted, this is its `Envelope`.
    result : Any
        The result that `SyncQueue.working` stores when its block exits. None unless you set it.
    """

    def __init__(self, plane: Plane, claimed: Claimed, worker_id: str, lease: float) -> None:
        self._plane, self._worker_id, self._lease = plane, worker_id, lease
        self.id, self.queue = claimed.id, claimed.queue
        self.attempt, self.fence = claimed.attempt, claimed.fence
        try:
            self.payload: Any = wire.Envelope.from_bytes(claimed.envelope)
        except UnpackError:
            self.payload = wire.unpack(claimed.envelope)
        self.result: Any = None
        self.ended = False

    def __repr__(self) -> str:
        return f"Job(id={self.id!r}, queue={self.queue!r}, attempt={self.attempt})"

    def heartbeat(self) -> None:
        """Renew the lease, so that the job is not given to another worker.

        Raises
        ------
        ClaimLost
            If this claim no longer owns the job.
        """
        self._plane.heartbeat(self.id, self._worker_id, lease=self._lease, fence=self.fence)

    def ack(self, result: Any = None) -> None:
        """Mark the job as succeeded and store `result`.

        Raises
        ------
        ClaimLost
            If this claim no longer owns the job.
        PackError
            If the result cannot be serialized. You still own the job.
        """
        self._plane.ack(self.id, self._worker_id, result=wire.pack(result), fence=self.fence)
        self.ended = True

    def nack(self, error: str | BaseException, *, retry: bool = True, delay: float = 0.0) -> None:
        """Report that this attempt failed.

        Parameters
        ----------
        error : str or BaseException
            The error to store. An exception is stored with its type, message and traceback.
        retry : bool
            If True (the default), queue the job for another attempt. If False, mark it as failed.
        delay : float
            Seconds to wait before the next attempt. Defaults to 0.

        Raises
        ------
        ClaimLost
            If this claim no longer owns the job.
        """
        report: str | dict[str, Any]
        if isinstance(error, str):
            report = error
        else:
            text = "".join(traceback.format_exception(error))
            report = {"type": type(error).__name__, "message": str(error), "traceback": text}
        self._plane.nack(self.id, self._worker_id, error=report, retry=retry, delay=delay, fence=self.fence)
        self.ended = True

    def release(self) -> None:
        """Return the job to its queue without counting this attempt."""
        minimal.require(self._plane, "returning a job without counting the attempt", "release")
        self._plane.release(self.id, self._worker_id, fence=self.fence)
        self.ended = True

    @contextlib.contextmanager
    def kept(self) -> Iterator[Job]:
        """Renew the lease while the block runs. Then `ack` with `result`, or `nack` if the block raised."""
        done = threading.Event()

        def renew() -> None:
            while not done.wait(self._lease / 3):
                try:
                    self.heartbeat()
                except ClaimLost:
                    return
                except LakeshoreError:  # the plane is unavailable, but the next heartbeat may succeed
                    continue

        threading.Thread(target=renew, name=f"lakeshore-lease-{self.id}", daemon=True).start()
        try:
            try:
                yield self
            finally:
                done.set()
        except BaseException as error:
            if not self.ended:
                self.nack(error)
            raise
        if not self.ended:
            self.ack(self.result)


MISSING: Any = object()
"""Marks an omitted argument for which None is a valid value."""


def is_call(payload: object) -> bool:
    """Return whether a payload is a function call, such as a `lakeshore.Thunk`."""
    return hasattr(type(payload), "__envelope__")


def submission(
    payload: Any,
    *more: object,
    batch: Batch,
    envelope: bytes | None = None,
    id: str | None = None,
    key: str | None = None,
    priority: float = 0.0,
    parent: str | None = None,
    delay: float = 0.0,
    after: str | Iterable[str] = (),
    after_any: str | Iterable[str] = (),
    tags: str | Iterable[str] = (),
    is_job: bool = True,
) -> Submission:
    """Build the `Submission` for a payload, check its size and store its content.

    The job also depends on the jobs that its call refers to through `Thunk.after` or `result_of`. The call
    refers to this job afterwards, unless `is_job` is False, as it is for the template of a schedule.

    Raises
    ------
    PackError
        If the payload cannot be serialized or exceeds the size limit.
    TypeError
        If both or neither of `payload` and `envelope` are given, or if there is more than one payload.
    """
    if more:
        name = getattr(payload, "__name__", "")
        call = ", ".join([name if name.isidentifier() else "f", *map(reprlib.repr, more)])
        raise TypeError(
            f"submit: expected one job, got {1 + len(more)} arguments. "
            f"To submit a function call, use q.submit(thunk({call}))"
        )
    if (payload is MISSING) == (envelope is None):
        raise TypeError(
            "submit() requires either `payload` (the call or value to submit) or `envelope` (an already "
            "serialized job), but not both."
        )
    has_call = is_call(payload)
    if has_call and is_job:
        id = payload.take_id(id)
    elif id is None:
        id = new_id()
    if isinstance(parent, str):
        parent = batch.full_id(parent)
    elif parent is None and (context := active_context()) is not None:
        parent = context.invocation_id
    if envelope is None:
        if has_call:
            with Assigned(complete_id, batch.full_id):
                made = payload.__envelope__(
                    id=id, plane=batch.plane, key=key, parent=parent, shared=batch.shared, split=batch.split
                )
            batch.note(getattr(made, "fn", {}))
            envelope = made.to_bytes()
        elif inspect.isgenerator(payload) or inspect.iscoroutine(payload) or inspect.isasyncgen(payload):
            name, kind = payload.__name__, type(payload).__name__
            raise PackError(
                f"cannot submit the result of {name}(...), because {kind} objects cannot be serialized. Let "
                f"the worker call the function instead: q.submit(thunk({name}, ...))"
            )
        elif isinstance(payload, (list, tuple)) and any(map(is_call, payload)):
            raise PackError("submit: expected one call, got several. Submit them with q.submit_many([...])")
        else:
            if payload is None:
                warnings.warn(
                    "submit: got None instead of a call. Did you call the function by mistake? Use "
                    "q.submit(thunk(f, x)), not q.submit(f(x))",
                    stacklevel=3,
                )
            envelope = wire.pack(payload)
    waits, own_tags = (payload.waits, payload.tags) if has_call else ({"after": (), "after_any": ()}, ())
    must_succeed = (*waits["after"], *ids_of(after, "after"))
    must_finish = (*waits["after_any"], *ids_of(after_any, "after_any"))
    item = Submission(
        envelope=envelope,
        id=id,
        key=key,
        priority=priority,
        parent=parent,
        delay=delay,
        after=(*map(batch.full_id, must_succeed), *wire.results_in(envelope)),
        after_any=tuple(map(batch.full_id, must_finish)),
        tags=check_tags((*own_tags, *check_tags(tags))),
    )
    batch.store(item)
    return item


def submissions(payloads: Iterable[Any], batch: Batch, **options: Any) -> list[Submission]:
    """Build the submissions for `submit_many`. Calls that refer to each other get the jobs of this batch.

    Raises
    ------
    ValueError
        If a call would depend on an earlier job of another call that is resubmitted in this batch.
    """
    is_lazy = type(payloads) not in (list, tuple)
    for payload in () if is_lazy else filter(is_call, payloads):
        payload.reserve_id()
    if not is_lazy and batch.shared is not None:
        batch.shared[CALLS] = [payload for payload in payloads if hasattr(payload, "takes_any_arguments")]
    items: dict[str, Submission] = {}
    replaced: dict[str, Any] = {}  # the earlier jobs of calls that are resubmitted, directly or as copies
    for payload in payloads:
        earlier = payload.named_ids() if is_call(payload) else ()
        item = submission(payload, batch=batch, **options)
        items[item.id] = item
        for id in earlier:
            if id not in item.after and id not in item.after_any:
                replaced[id] = payload
        if is_lazy:
            batch.split.forget()  # the iterator's code may change an array between two calls
    for item in items.values() if replaced else ():
        for id in (*item.after, *item.after_any):
            if id in replaced and id not in items:
                raise ValueError(
                    f"submit_many: this batch would give {replaced[id]!r} a new job id, but another call in "
                    f"the batch still depends on the old id, {id}. To depend on the old job, submit the "
                    "dependent call separately. To depend on the new job, pass the batch as a list, not an "
                    "iterator, and call any .with_options() or .after() before result_of()."
                )
    return list(items.values())


def load(value: Any, plane: Plane, source: str, *, is_result: bool = False) -> Any:
    """Unpickle a value from the journal `source`, or from that job's result, if it is safe to do so.

    A pickle is loaded only if this user wrote it: on a trusted plane, and not through a server.
    """
    if type(value) is dict and any(type(item) is wire.Pickled for item in value.values()):
        # Older workers pickled each item separately.
        return {key: load(item, plane, source, is_result=is_result) for key, item in value.items()}
    if type(value) is not wire.Pickled:
        return value
    if not capabilities(plane).is_own(source, is_result=is_result):
        return value.joined()
    check: Callable[[], None] = functools.partial(_check_python, plane, invocation_of(source))
    try:
        with Assigned(before_code, check):
            return value.load(copy=False)
    except UnpackError:
        check()  # a class of another Python may also fail to load before its first function
        raise


def _check_python(plane: Plane, id: str) -> None:
    """Refuse the code in a job's values if its function was pickled by another Python, and so ran in that."""
    runtime = None
    with contextlib.suppress(LakeshoreError, ValueError):  # a topic has no job, and a payload no function
        runtime = wire.Envelope.from_bytes(plane.envelope(id) or b"").fn.get("runtime")
    check_python(f"the values of job {id}", runtime)
