"""`Stream` iterates over the values that a job yields. A `Topic` is a stream of values without a job."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from lakeshore import settings, wire
from lakeshore.base import hooks
from lakeshore.errors import (
    Detached,
    DispatchError,
    InvocationCancelled,
    InvocationFailed,
    PlaneUnavailable,
    UnknownInvocation,
    WaitTimeout,
)
from lakeshore.operations.full_ids import full_id
from lakeshore.operations.rewinds import Repeats, is_rewind
from lakeshore.operations.wait import Watch, warn
from lakeshore.planes.contract import LOG_SUFFIX, Plane, check_name, linked
from lakeshore.planes.minimal import as_plane
from lakeshore.queues import failures
from lakeshore.queues.job import load
from lakeshore.states import State

STREAMED: Final = "<lakeshore: the result is the values of this job's stream>"
"""The stored result of a pool's job if its function returned a generator without a return value."""


class Stream:
    """An iterator over the values that a job yields or that are posted to a topic.

    Iteration blocks until the next value arrives. It stops when the job succeeds or the topic is closed, and
    raises an error if the job fails. In a notebook, a stream is displayed as a live panel that keeps its own
    position.

    Attributes
    ----------
    id : str
        The job id or the topic name.
    cursor : int
        The sequence number of the last frame of the last returned value, or -1 at the start. Pass it as
        `since` to resume from this position, in any process.
    attempt : int
        The attempt that produced the last value.
    run : int
        The sequence number at which the run that produced the last value began, or -1 for the first run.
        Unlike `attempt`, it changes after every retry, release and requeue.
    gap : int
        The number of frames that were trimmed before this stream could read them.

    Raises
    ------
    InvocationFailed, InvocationCancelled
        If the job failed or was cancelled, after all earlier values have been returned.
    WaitTimeout
        If no frame arrives for `timeout` seconds. Iterate again to continue.
    UnknownInvocation
        If no job has this id.
    Detached
        On Ctrl-C, which stops the wait but not the job. Iterate again to continue.
    """

    def __init__(
        self,
        plane: Plane,
        id: str,
        *,
        since: int = -1,
        timeout: float | None = 30.0,
        journal: str | None = None,
        of_row: bool = True,
        raises: bool = True,
        can_redraw: bool = False,
    ) -> None:
        self.plane, self.id, self.timeout = as_plane(plane), id, timeout
        self.cursor, self.attempt, self.run, self.gap = since, 1, -1, 0
        self._journal = journal or id
        self._of_row, self._raises = of_row, raises
        self._last_seq = since
        self._frames: Iterator[tuple[int, bytes]] | None = None
        self._assembler = wire.Assembler()
        self._error: wire.Event | None = None
        self._finished = False
        self._exists = not of_row
        self._watch = Watch(self.plane) if of_row and timeout is None else None
        self._is_log = journal == id + LOG_SUFFIX
        # A reader of a log that can redraw handles a resumed job itself. See `lakeshore.operations.rewinds`.
        self._repeats = Repeats() if self._is_log and not can_redraw else None

    def __repr__(self) -> str:
        return f"Stream(id={self._journal!r}, cursor={self.cursor})"

    def __iter__(self) -> Stream:
        return self

    def __next__(self) -> Any:
        try:
            while True:
                try:
                    event = self._read(self.timeout if self._watch is None else self._watch.pause)[2]
                except WaitTimeout:
                    if self._watch is None:
                        raise
                    warn(self.id, self._watch.check(self.id))
                    continue
                if event is not None and event.kind == "value":
                    return load(event.value, self.plane, self._journal)
        except KeyboardInterrupt:
            raise self._detached() from None
        except failures.FAILURES as error:
            failures.link(error, self.plane, self.id)
            raise

    def frames(self) -> Iterator[tuple[int, wire.Frame]]:
        """Iterate over ``(sequence number, frame)`` pairs, starting at this stream's position."""
        while True:
            try:
                seq, data, _ = self._read(self.timeout)
            except StopIteration:
                return
            except KeyboardInterrupt:
                raise self._detached() from None
            yield seq, wire.Frame.from_bytes(data)

    def check(self) -> None:
        """Raise `UnknownInvocation` unless the job exists."""
        self._complete_id()
        if not self._exists and self.plane.get(self.id) is None:
            raise UnknownInvocation(
                f"cannot stream job {self.id!r}: job not found. Check the id, the namespace, and which "
                "store or control plane you are using (LAKESHORE_HOME, LAKESHORE_URL)."
            )
        self._exists = True

    def _complete_id(self) -> None:
        """Replace a short id. The constructor does not, because it must not block an event loop."""
        if not self._exists:
            suffix = self._journal.removeprefix(self.id)
            self.id = full_id(self.plane, self.id)
            self._journal = self.id + suffix

    def _read(self, timeout: float | None) -> tuple[int, bytes, wire.Event | None]:
        """Return the next frame and the event it completes, or raise `StopIteration` or the job's error."""
        if self._finished:
            raise StopIteration
        self.check()
        if self._frames is None:
            self._frames = self.plane.journal_read(self._journal, since=self._last_seq, timeout=timeout)
        try:
            frame = next(self._frames, None)
        except BaseException:
            self._frames = None  # a generator is exhausted after it raises, so the next call needs a new one
            raise
        if frame is None:
            self._finished = True
            self._raise_error()
            raise StopIteration
        try:
            return *frame, self._take(*frame)
        except (PlaneUnavailable, KeyboardInterrupt):
            # Reading the content has failed, so the next call retries this frame.
            self._frames = None
            raise

    def _take(self, seq: int, data: bytes) -> wire.Event | None:
        """Advance the position past a frame, and return the event that the frame completes."""
        if self._is_log and self._assembler.open and data[1] != wire.FrameKind.CHUNK:
            self._assembler.gap()  # the rest of a large display has been deleted
        event = self._assembler.feed(data)
        begins = event is not None and event.kind == "attempt"
        item = event.value if self._is_log and event is not None and type(event.value) is dict else None
        is_after_cut = item is not None and is_rewind(item)
        if not (is_after_cut or (begins and self._last_seq == -1)):
            self.gap += max(0, seq - self._last_seq - 1)
        if event is not None and begins:
            self.attempt = int((event.meta or {}).get("attempt", self.attempt + 1))
            self.run = seq
            self._error = None
            if self._repeats is not None:
                self._repeats = Repeats()
        elif event is not None and event.kind == "error":
            self._error = event
        self._last_seq = seq
        # A resumed job reuses the sequence number of its error frame, so the cursor must stay before it.
        is_failure = self._of_row and event is not None and event.kind == "error"
        if not self._assembler.open and not is_failure:
            self.cursor = seq
        if item is None or self._repeats is None:
            return event
        new = self._repeats.filter(seq, item)
        return None if new is None else wire.Event("value", new, None)

    def _detached(self) -> Detached:
        if self._of_row:
            return Detached.of(self.id)
        return Detached(f"detached: topic {self.id!r} is still open; resume reading with since={self.cursor}")

    def _raise_error(self) -> None:
        """Raise the error in the job's row, or else the error in the last ERROR frame."""
        if not self._raises:
            return
        row = self.plane.get(self.id) if self._of_row else None
        state = None if row is None else row["state"]
        if row is not None and state == State.FAILED:
            raise InvocationFailed.from_row(row)
        if state == State.CANCELLED:
            raise InvocationCancelled(f"stream: job {self.id!r} was cancelled.")
        if self._error is not None and state != State.SUCCEEDED:
            meta = self._error.meta or {}
            raise InvocationFailed(
                str(meta.get("message") or ""),
                type=str(meta.get("type") or "Error"),
                traceback=meta.get("traceback"),
                id=self.id,
            )

    def _ipython_display_(self) -> None:
        self._complete_id()
        hooks.show_stream(self)


class _Default(float):
    """A timeout that the caller has not chosen."""


QUIET_SECONDS: Final = _Default(5.0)


class Topic:
    """A named stream of values that any client of the plane can post to.

    Parameters
    ----------
    name : str
        A string of 1 to 255 UTF-8 bytes without control characters.
    dispatch : Plane
        The plane that stores the topic.

    Examples
    --------
    >>> from lakeshore import Dispatch, SyncQueue
    >>> topic = SyncQueue("gpu", dispatch=Dispatch(":memory:")).topic("metrics")
    >>> topic.post({"loss": 0.5})
    0
    >>> topic.post(None, final=True)
    1
    >>> list(topic.stream())
    [{'loss': 0.5}]
    """

    def __init__(self, name: str, *, dispatch: Plane) -> None:
        self.name = check_name(name, "topic")
        self.plane = as_plane(dispatch)

    def __repr__(self) -> str:
        return f"Topic({self.name!r})"

    def post(self, value: Any, final: bool = False) -> int:
        """Append a value, and return the sequence number of its last frame.

        Parameters
        ----------
        value : Any
            Any serializable value, including falsy ones.
        final : bool
            Close the topic permanently after this value. If `value` is None, close the topic without posting
            a value. Closing a closed topic has no effect.

        Raises
        ------
        PackError
            If the value cannot be serialized, or exceeds the payload limit.
        DispatchError
            If the topic is closed, because no reader would see the value.
        """
        seq = -1
        if not final or value is not None:
            frames = wire.value_frames(value, limit=settings.max_payload())
            if len(frames) == 1:
                seq = self.plane.journal_append(self.name, None, frames[0])
            else:
                seq = self.plane.journal_extend(self.name, frames)
            self._check_open(seq)
        if final:
            seq = self.plane.journal_append(self.name, None, wire.end_frame(seq + 1), final=True)
        return seq

    def _check_open(self, seq: int) -> None:
        """Raise an error if the topic was closed before `seq`. Checking after the append avoids a race."""
        try:
            frame = next(self.plane.journal_read(self.name, since=seq - 1, timeout=0), None)
        except WaitTimeout:
            return  # the frame was already trimmed, and the topic is open
        if frame is None:
            raise DispatchError(
                f"cannot post to topic {self.name!r}: it is closed, so no reader would see this value. Post "
                "to a topic with a different name."
            )

    def stream(self, since: int = -1, timeout: float | None = 5.0) -> Stream:
        """Return a stream of the topic's values. It raises `WaitTimeout` after `timeout` idle seconds."""
        return Stream(self.plane, self.name, since=since, timeout=timeout, of_row=False)

    def listen(
        self, since: int = -1, timeout: float | None = QUIET_SECONDS, with_seq: bool = False
    ) -> Iterator[Any]:
        """Yield the topic's values until the topic is closed or no value arrives for `timeout` seconds.

        If `with_seq` is true, yield ``(seq, value)`` pairs. Unless you pass a `timeout`, silence after a
        value raises `WaitTimeout`, because the values so far may be only a part.
        """
        stream = self.stream(since, timeout)
        try:
            for value in stream:
                yield (stream.cursor, value) if with_seq else value
        except WaitTimeout:
            if timeout is QUIET_SECONDS and stream.cursor != since:
                raise


def decode(result: bytes, plane: Plane, id: str) -> Any:
    """Deserialize the packed result of job `id`. An empty result is None."""
    value = wire.unpack(linked(plane, result)) if result else None
    if type(value) is str and value == STREAMED:
        return list(Stream(plane, id))
    if type(value) is wire.LargeResult:
        pieces = Stream(plane, value.journal, of_row=False, raises=False)
        value = wire.unpack_apart(value.sizes, pieces)
    return load(value, plane, id, is_result=True)
