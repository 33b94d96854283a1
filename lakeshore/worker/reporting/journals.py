"""The journals of a running job (values, log, reports, checkpoint), and the thread that flushes them.

If a job function yields slowly, its own thread commits each value immediately. Frequent values share a
commit, as `gathering` decides. They are buffered as frames, so a later change to a value does not reach them.
"""

from __future__ import annotations

import logging
import math
import os
import secrets
import threading
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cached_property, partial
from itertools import chain, islice, zip_longest
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, TypeVar

from lakeshore import wire
from lakeshore.base.locks import Lock
from lakeshore.base.switches import quick_switches
from lakeshore.errors import ClaimLost, DispatchError, NotSupported, PlaneUnavailable, UnknownInvocation
from lakeshore.metrics.numbers import Progress
from lakeshore.operations.frames import frames_so_far
from lakeshore.operations.rewinds import rewind_item
from lakeshore.planes import minimal
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import (
    CHECKPOINT_SUFFIX,
    LOG_SUFFIX,
    PROGRESS_SUFFIX,
    RESULT_SUFFIX,
    VARIABLES_SUFFIX,
    Claimed,
    Plane,
)
from lakeshore.planes.owners import may_read, privacy_of
from lakeshore.queues.stream import Stream
from lakeshore.wire.large import cut
from lakeshore.worker.display import log_item
from lakeshore.worker.full_disk import retry_unless_full
from lakeshore.worker.heartbeat import RunningJob, retry_while_unavailable
from lakeshore.worker.output import COMMIT_BYTES
from lakeshore.worker.reporting import checkpoints, positions, remembered
from lakeshore.worker.reporting.gathering import Gathering
from lakeshore.worker.reporting.log_buffer import Cut, LogBudget, LogBuffer, note_item
from lakeshore.worker.reporting.positions import LogState, Position
from lakeshore.worker.reporting.remembered import BEGINNING

if TYPE_CHECKING:
    from lakeshore.metrics.meter import Meter
    from lakeshore.metrics.recorder import Recorder
    from lakeshore.metrics.usage import Usage
    from lakeshore.worker.cancel import CancelScope
    from lakeshore.worker.content import JobContent
    from lakeshore.worker.reporting.stack_probes import StackPipes
    from lakeshore.worker.reporting.stack_reports import StackReports

LOG_GATHER: Final = 0.01
"""The batching window for output, in seconds. A single print makes two writes."""
SAVE_EVERY: Final = 0.1
"""The minimum seconds between two checkpoint writes. Values yielded meanwhile are written with the next."""
MOST_HELD: Final = 64
"""The maximum number of frames that are held back for the next checkpoint write."""

_CHUNK: Final = bytes((wire.FrameKind.CHUNK,))
"""The second byte of a frame that continues a value."""

_log = logging.getLogger("lakeshore.worker")

T = TypeVar("T")


class _Checkpoint(NamedTuple):
    """A buffered checkpoint, the number of pending frames that precede it, and where the curves stood."""

    frames: list[bytes]
    n_before: int
    mark: dict[str, Any] | None


class Flushed(Protocol):
    """An object that the flusher calls at a requested time: a job's journals, or a slot."""

    def flush_due(self) -> None:
        """Send whatever is due."""


class Flusher(threading.Thread):
    """The thread that commits what journals and slots have buffered. Each worker has one."""

    def __init__(self) -> None:
        super().__init__(name="lakeshore-flusher", daemon=True)
        self._wake = threading.Event()
        self._lock = Lock()
        self._waiting: dict[Flushed, float] = {}
        self._wakes_at = 0.0
        self._closed = False

    def at(self, journals: Flushed, when: float) -> None:
        """Call ``journals.flush_due`` at `when` (`time.monotonic`), unless an earlier call is scheduled."""
        with self._lock:
            before = self._waiting.get(journals)
            if before is not None and before <= when:
                return
            self._waiting[journals] = when
            is_next = when < self._wakes_at
        if is_next:
            self._wake.set()

    def forget(self, journals: Journals) -> None:
        """Cancel the scheduled flush of these journals."""
        if self._waiting:
            with self._lock:
                self._waiting.pop(journals, None)

    def close(self) -> None:
        """Stop the thread."""
        self._closed = True
        self._wake.set()

    def run(self) -> None:
        """Flush whatever is due until closed. This is the thread's main function."""
        while not self._closed:
            with self._lock:
                self._wakes_at = min(self._waiting.values(), default=math.inf)
            self._wake.wait(min(max(0.0, self._wakes_at - time.monotonic()), threading.TIMEOUT_MAX))
            self._wake.clear()
            now = time.monotonic()
            with self._lock:
                self._wakes_at = 0.0
                due = [journals for journals, when in self._waiting.items() if when <= now]
                for journals in due:
                    del self._waiting[journals]
            for journals in due:
                try:
                    journals.flush_due()
                except Exception:  # noqa: BLE001 - the buffered data is sent, or fails, when the job finishes
                    _log.exception("could not send the buffered output of a job (%r)", journals)


class Journals:
    """Writes the output of one running job: values promptly, and log lines and reports at a limited rate.

    Parameters
    ----------
    cancel : CancelScope, optional
        Shields commits made by the job function's own thread. None if the function runs in another process.
    tee : callable, optional
        Receives a copy of everything that the function prints.
    exact : bool
        Keep the order of all output, at any rate. Used if the log is a cell's output.

    Attributes
    ----------
    measured : tuple or None
        The id of the function's process and whether this is its first job, or None for this process.
    probed : sequence of tuple
        The id and the `StackPipes` of each of the function's processes, unless it runs in this one.
    has_own_checkpoints : bool
        Whether `snapshot` has found a checkpoint that is not a snapshot.
    """

    measured: tuple[int, bool] | None = None
    probed: Sequence[tuple[int, StackPipes]] = ()
    has_own_checkpoints = False
    _recorder: Recorder | None = None
    _meter: Meter | None = None
    _stacks: StackReports | None = None
    _is_watched = False  # whether the job has run for long enough to be measured
    _can_measure = True
    _has_remembered = False
    _last_logged: int | None = None  # the seq of the log's last frame, once this attempt has written one
    _resumable: Position | None = None  # set from `snapshot` until the job continues or starts over
    _tag = 0  # identifies the latest checkpoint: the checksum of its first frame

    def __init__(
        self,
        plane: Plane,
        job: RunningJob,
        flusher: Flusher,
        *,
        cancel: CancelScope | None = None,
        tee: Callable[[str], object] | None = None,
        exact: bool = False,
    ) -> None:
        self._plane, self._job, self._exact = plane, job, exact
        self._flusher, self._cancel, self._tee = flusher, cancel, tee
        self._lock = Lock()  # guards the buffers
        self._order = Lock()  # keeps commits in order
        self._pending: list[bytes] = []
        self._checkpoint: _Checkpoint | None = None
        self._parts = 0  # frames written of the current checkpoint; -1 after one was rejected
        self._is_stored = False  # whether the latest checkpoint was stored
        self._takes_checkpoints, self._failure_logged = True, False
        self._saved_at = 0.0
        self._has_begun = False  # whether the values of earlier attempts have been either kept or discarded
        self._gathering = Gathering()
        self._has_flushed = False
        self._error: DispatchError | None = None
        self._output: LogBuffer | None = None
        self._closed = self._has_lost_variables = False
        self._thread = threading.get_ident()
        job.on_check = self._watch

    @cached_property
    def content(self) -> JobContent:
        """The job's large data."""
        from lakeshore.worker.content import JobContent  # most jobs have none

        shield = nullcontext if self._cancel is None else self._cancel.shield_while_open
        return JobContent(self._plane, self._job, self._give_up_reason, shield, self._report_wait)

    @cached_property
    def _budget(self) -> LogBudget:
        return LogBudget()

    def _report_wait(self, text: str | None) -> None:
        """Tell the user that the job waits for disk space or, for None, that it no longer does."""
        self._reports.wait(text)
        self._flusher.at(self, time.monotonic())
        if text is not None and self._exact:  # the job is a cell
            text = f"{text.rstrip('.')}. If you cancel the job instead, it returns its small variables"
        self._print(**note_item(text or "the job is no longer waiting for disk space"))

    def values(self, frames: list[bytes]) -> None:
        """Write the frames of one yielded value. This is called from the job function's thread.

        Raises
        ------
        ClaimLost
            If the claim is lost, so that the job function must stop.
        """
        with self._cancel or nullcontext():
            self.hold(frames)
            if not self.holds_back:  # otherwise the flusher commits them with the checkpoint
                self.flush_soon()

    def hold(self, frames: list[bytes]) -> None:
        """Buffer frames without committing them. The caller must call `flush_soon` later."""
        if self._error is not None:
            raise self._error
        with self._lock:
            self._pending += frames
            self._gathering.add(time.monotonic(), sum(map(len, frames)))

    @property
    def holds_back(self) -> bool:
        """Whether values are being held back with a checkpoint that came too soon after the previous one."""
        is_early = self._checkpoint is not None and time.monotonic() < self._saved_at + SAVE_EVERY
        return is_early and len(self._pending) < MOST_HELD

    def flush_soon(self) -> None:
        """Commit what `hold` has buffered if that is due. Otherwise a later call or the flusher does so."""
        if self._pending and time.monotonic() < self._gathering.due_at:
            self._flusher.at(self, self._gathering.overdue_at)
        else:
            self.flush_values()

    def flush_values(self) -> None:
        """Commit the buffered values, and the buffered checkpoint at its position among them."""
        with self._order:
            self._commit_values()

    def _commit_values(self) -> None:
        """Act like `flush_values`. The caller must hold `_order`."""
        began_at = time.monotonic()
        with self._lock:
            if not (self._pending or self._checkpoint):
                return
            self._has_flushed = True  # set first, so that `close` waits for this commit
            self._gathering.begin_commit(began_at)
            frames, self._pending = self._pending, []
            checkpoint, self._checkpoint = self._checkpoint, None
        try:
            self._begin()
            if checkpoint is not None:
                saved, n, mark = checkpoint
                self._append(frames[:n])
                if mark is not None:
                    self._report(mark=mark)
                self._is_stored = self._save(saved)
                self._saved_at = time.monotonic()
                frames = frames[n:]
            self._append(frames)
        except DispatchError as exc:
            self._error = exc
            raise
        with self._lock:
            self._gathering.end_commit(began_at, time.monotonic())

    def checkpoint(
        self, frames: list[bytes], *, more: bool = False, wait: bool = False, is_snapshot: bool = False
    ) -> bool:
        """Buffer a checkpoint or, if `more` is set, immediately write a part of one.

        The checkpoint is written after the values that preceded it, and replaces one that is still buffered.
        With `wait`, write it immediately and return whether it was stored. With `is_snapshot`, commit the
        output first, and store its position with the checkpoint.

        Raises
        ------
        ClaimLost
            If the claim is lost, so that the job function must stop.
        """
        minimal.require(self._plane, "a checkpoint", "checkpoint")
        with self._shield():
            if self._error is not None:
                raise self._error
            if self._closed:
                return False
            if is_snapshot:
                mark = None
                if not self._parts:
                    frames = positions.frames_of(self._commit_position()) + frames
            else:
                mark = self._curves_at(frames, more=more)
            if more or self._parts:
                self.flush_values()
                with self._order:
                    self._begin()
                    if mark is not None:
                        self._report(mark=mark)
                    return self._save(frames, more=more)
            with self._lock:
                self._checkpoint = _Checkpoint(frames, len(self._pending), mark)
            if wait:
                self.flush_values()
                return self._is_stored
            self._flusher.at(self, self._saved_at + SAVE_EVERY)
            return False

    def _curves_at(self, frames: list[bytes], *, more: bool) -> dict[str, Any] | None:
        """Return where the curves stand, if the job has any and these frames complete a checkpoint."""
        if not self._parts and (more or self._recorder is not None):
            self._tag = zlib.crc32(frames[0])
        return None if more or self._recorder is None else self._recorder.mark(self._tag)

    def _commit_position(self) -> Position:
        """Commit the log and the curves, and return where they stand."""
        recorder = self._reports
        tag = secrets.randbits(63)
        with self._order:
            output = self._output or LogBuffer()
            self._commit_output(output, time.monotonic())
            blocks, dropped = [list(block) for block in self._budget.blocks], self._budget.dropped_bytes
            buffer = LogState(clears_next=output.clears_next, dropped=dropped, blocks=blocks)
            mark = recorder.mark(tag)
            if mark is not None:
                self._report(mark=mark)
            seq = self._last_logged
        if seq is None:
            what = f"reading the log of job {self._job.claimed.id}"
            seq = self._retrying(self._read_last_logged, what)
        seconds = recorder.earlier_seconds + time.monotonic() - self._job.started_at
        return Position(seq=seq, buffer=buffer, tag=tag, recorder=recorder.state(), seconds=seconds)

    def _read_last_logged(self) -> int:
        frames = frames_so_far(self._plane, self._job.claimed.id + LOG_SUFFIX)
        return max((seq for seq, _ in frames), default=-1)

    def _save(self, frames: list[bytes], *, more: bool = False) -> bool:
        """Write a checkpoint, or a part of one if `more` is set. On failure, the previous one is kept."""
        plane, claimed, n = self._plane, self._job.claimed, self._parts
        parts = frames if more else frames[:-1]
        self._parts = 0
        if n < 0 or not self._takes_checkpoints:
            self._parts = -1 if more else 0
            return False
        claim: dict[str, Any] = {"worker_id": self._job.worker_id, "fence": claimed.fence}
        try:
            if parts:
                self._write(partial(plane.journal_extend, claimed.id + CHECKPOINT_SUFFIX, parts, **claim))
            if more:
                self._parts = n + len(parts)
                return False
            save = partial(capabilities(plane).checkpoint, claimed.id, pieces=n + len(parts), **claim)
            self._write(partial(save, frame=frames[-1]))
        except ClaimLost:
            raise
        except DispatchError as exc:
            self._parts = -1 if more else 0
            if n + len(parts):  # delete the parts written so far, which would fill the disk
                with suppress(DispatchError):
                    drop = partial(capabilities(plane).checkpoint, claimed.id, frame=None, **claim)
                    drop(pieces=n + len(parts))
            self._takes_checkpoints = exc.too_large or isinstance(exc.__cause__, PlaneUnavailable)
            if not self._failure_logged:
                self._failure_logged = True
                self._print(**note_item(f"could not store a checkpoint, so the previous one is kept: {exc}"))
            return False
        self._job.has_checkpoint = True
        return True

    def _write(self, write: Callable[[], object]) -> None:
        """Write a part of a checkpoint. Retry while the plane is unavailable, unless its disk is full."""
        id = self._job.claimed.id
        retry_unless_full(self._plane, id, write, f"saving a checkpoint of job {id}", self._give_up_reason)

    def resume(self, read: Callable[[Iterable[bytes]], T]) -> T:
        """Call `read` with the frames of the latest checkpoint, or with none if that is a snapshot.

        Raises
        ------
        ClaimLost
            If the job is stopped while the plane is unavailable.
        """
        with self._shield():
            is_first, self._has_begun = not self._has_begun, True
            self.flush_values()
            position, frames = positions.split(self.stored_frames())
            if position is not None:
                return read(())
            head = list(islice(frames, 1))
            saved = read(chain(head, frames))
            if is_first and head:
                self._restore_curves(self._reports, zlib.crc32(head[0]))
            return saved

    def _restore_curves(self, recorder: Recorder, tag: int) -> None:
        from lakeshore.worker.reporting.earlier_reports import earlier_reports  # few jobs resume

        id = self._job.claimed.id
        what = f"reading the metrics of job {id}"
        self._retrying(lambda: recorder.restore(earlier_reports(self._plane, id), tag), what)

    def snapshot(self, read: Callable[[Iterable[bytes]], T]) -> T:
        """Call `read` with the frames of the latest snapshot, and return its result.

        If there is one, output is held back until `rewind` or `start_over`.
        """
        position, frames = positions.split(self.stored_frames())
        if position is None:
            self.has_own_checkpoints = next(frames, BEGINNING) != BEGINNING
            return read(())
        self._has_begun = True  # the snapshot stays until the next one replaces it
        self._resumable = position
        return read(frames)

    def store_beginning(self) -> None:
        """Give a call that resumes a checkpoint, unless it has one. See `remembered`."""
        first = next(self.stored_frames(), None) if self._job.claimed.fence > 1 else None
        if first is None:
            self.checkpoint([BEGINNING], wait=True)
        elif first == BEGINNING:
            self._has_begun = True

    def rewind(self) -> None:
        """Return the log and the curves to the snapshot that was read, and drop this attempt's output."""
        from lakeshore.metrics.recorder import Recorder  # most short jobs need none

        position = self._resumable
        if position is None:
            return
        output = LogBuffer(exact=self._exact)
        output.clears_next = position["buffer"]["clears_next"]
        recorder = Recorder(earlier_seconds=position["seconds"])
        self._restore_curves(recorder, position["tag"])
        recorder.restore_state(position["recorder"])
        with self._order:
            self._withdraw_log(position["seq"])
            self._output = output
            self._budget.blocks = position["buffer"].get("blocks", [])
            self._budget.dropped_bytes = position["buffer"]["dropped"]
            self._recorder = recorder
            self._resumable = None
        self._flusher.at(self, time.monotonic())

    def start_over(self) -> None:
        """Discard the log of earlier attempts. Each attempt starts without curves unless it rewinds."""
        with self._order:
            self._withdraw_log(-1)
            self._resumable = None
        self._flusher.at(self, time.monotonic())

    def _withdraw_log(self, last_kept: int) -> None:
        """Withdraw and delete the log's frames after a seq. See `lakeshore.operations.rewinds`."""
        if not self._job.log:
            return
        seq = self._commit(wire.value_frames(rewind_item(last_kept)), self._job.claimed.id + LOG_SUFFIX)
        self._last_logged = seq
        self._budget = LogBudget()
        self._cut_log(Cut(last_kept + 1, seq - 1))

    def _cut_log(self, part: Cut) -> None:
        id, worker_id, fence = self._job.claimed.id, self._job.worker_id, self._job.claimed.fence
        what = f"shortening the log of job {id}"
        delete = partial(capabilities(self._plane).cut_log, id, worker_id, fence=fence)
        with suppress(NotSupported):  # readers then skip withdrawn and replaced frames themselves
            self._retrying(partial(delete, after=part.first - 1, before=part.last + 1), what)
            for frame in () if part.mark is None else wire.value_frames(part.mark):
                append = partial(self._plane.journal_append, worker_id=worker_id, fence=fence)
                self._retrying(partial(append, id + LOG_SUFFIX, part.last, frame), what)

    def remember(self, value: Any) -> None:
        """Commit a small value for later attempts."""
        self._append(remembered.frames_of(value, is_first=not self._has_remembered), VARIABLES_SUFFIX)
        self._has_remembered = True

    def remembered(self) -> list[Any]:
        """Return the values of earlier attempts."""
        id = self._job.claimed.id
        read = partial(remembered.read, self._plane, id)
        return self._retrying(read, f"reading the earlier attempts of job {id}")

    def result_of(self, id: str, read: Callable[[Iterable[bytes]], T]) -> T:
        """Call `read` with another job's packed result, followed by its pieces if the result is large.

        Raises
        ------
        UnknownInvocation
            If that job has been deleted.
        """
        with self._shield():
            return read(self._pieces_of(id))

    def _pieces_of(self, id: str) -> Iterator[bytes]:
        what = f"reading the result of job {id}"
        # A shared worker can read all jobs, but must not hand one to a job of another member.
        user = self._job.claimed.owner
        row = None if user is None else self._retrying(partial(self._plane.get, id), what)
        if row is not None and not may_read(user, row.get("owner"), row.get("tags", ())):
            raise UnknownInvocation(privacy_of(id, row.get("owner")))
        read = partial(self._plane.result, id, timeout=0)
        packed = self._retrying(read, what)
        packed = bytes(packed)  # drop the link to the content store, because the job maps the content itself
        yield packed
        value = wire.unpack(packed) if packed else None
        if type(value) is wire.LargeResult:
            yield from Stream(self._plane, value.journal, of_row=False, raises=False)

    def failed_like(self, place: str) -> str | None:
        """Note where the job has failed. If its frames are not needed, return a job that has such frames."""
        from lakeshore.operations import post_mortems  # most jobs succeed

        return post_mortems.failed_like(self._plane, self._job.claimed.id, place)

    def yielded_keys(self, n_frames: int) -> bytes | None:
        """Return the packed manifest of the keys in the job's `n_frames` frames, or None if not all are keys.

        Raises
        ------
        ClaimLost
            If the job is stopped while the plane is unavailable.
        """
        id = self._job.claimed.id
        with self._shield():
            self.flush_values()
            read = partial(checkpoints.yielded_keys, self._plane, id, n_frames)
            return self._retrying(read, f"reading the values of job {id}")

    def notify(self, fn: dict[str, Any]) -> str:
        """Send a notification about the jobs that this job depends on. Return an error message, or "".

        Raises
        ------
        ClaimLost
            If the job is stopped while the plane is unavailable.
        """
        from lakeshore.worker.notifications import notice  # few jobs are notifications

        read = partial(notice.text_of, self._plane, self._job.claimed.id, str(fn.get("of") or ""))
        with self._shield():
            text = self._retrying(read, "preparing a notification")
            return notice.send(text, fn.get("address"), has_page=bool(fn.get("page")))

    def stored_frames(self) -> Iterator[bytes]:
        """Yield the frames of the latest checkpoint, and continue after any outage of the plane."""
        id, seq = self._job.claimed.id, -1
        frames = checkpoints.stored(self._plane, id)

        def advance() -> tuple[int, bytes] | None:
            nonlocal frames
            try:
                return next(frames, None)
            except PlaneUnavailable:
                frames = checkpoints.stored(self._plane, id, seq)  # it reads nothing until the next call
                raise

        what = f"reading the checkpoint of job {id}"
        while (entry := self._retrying(advance, what)) is not None:
            seq, self._job.has_checkpoint = entry[0], True
            yield entry[1]

    def _begin(self) -> None:
        """Discard the checkpoint and the values of earlier attempts, unless the function has resumed."""
        if self._has_begun:
            return
        self._has_begun = True
        claimed = self._job.claimed
        if claimed.fence > 1 and next(self.stored_frames(), None) is not None:
            begin = partial(capabilities(self._plane).checkpoint, claimed.id, self._job.worker_id, frame=None)
            self._retrying(partial(begin, fence=claimed.fence), f"starting job {claimed.id}")
            self._job.has_checkpoint = False

    def result(self, frames: list[bytes]) -> None:
        """Write a piece of a large result that cannot be stored as content.

        Raises
        ------
        ClaimLost
            If the claim is lost.
        """
        with self._cancel or nullcontext():
            self._append(frames, RESULT_SUFFIX)

    def variables(self, frames: list[bytes]) -> None:
        """Write frames to the journal of a cell's variables. A failure is reported in the job's log."""
        if self._has_lost_variables:
            return
        try:
            self._append(frames, VARIABLES_SUFFIX)
        except DispatchError as exc:  # the cell has finished, and its output and result are still valid
            self._has_lost_variables = True
            self._print(**note_item(f"the cell's variables were not stored: {exc}"))

    def _append(self, frames: Sequence[bytes], suffix: str = "") -> int:
        """Append `frames` to the job's journal, or to the one with `suffix`, and return the last seq.

        A commit has a few MiB. Once the job has a checkpoint, a value is never split across commits. The next
        attempt may reuse the sequence numbers, so a reader with the start of one value could otherwise get
        the rest of another.
        """
        seq = -1
        start = size = 0
        for index, (frame, following) in enumerate(zip_longest(frames, frames[1:], fillvalue=b"")):
            size += len(frame)
            is_cut = self._job.has_checkpoint and following[1:2] == _CHUNK
            if not following or (size >= COMMIT_BYTES and not is_cut):
                seq = self._commit(frames[start : index + 1], self._job.claimed.id + suffix)
                start, size = index + 1, 0
        return seq

    def _commit(self, frames: Sequence[bytes], id: str) -> int:
        claim: dict[str, Any] = {"worker_id": self._job.worker_id, "fence": self._job.claimed.fence}
        append: Callable[[], int]
        if len(frames) == 1:
            append = partial(self._plane.journal_append, id, None, frames[0], **claim)
        else:
            append = partial(self._plane.journal_extend, id, frames, **claim)
        return self._retrying(append, f"appending to journal {id}")

    def _shield(self) -> AbstractContextManager[None]:
        return nullcontext() if self._cancel is None else self._cancel.shield()

    def _retrying(self, call: Callable[[], T], what: str) -> T:
        return retry_while_unavailable(call, what, self._give_up_reason)

    def _give_up_reason(self) -> str | None:
        return None if self._job.reason in (None, "timeout", "saved") else "the job was asked to stop"

    def write(self, stream: str, text: str) -> None:
        """Buffer text that the job function wrote to stdout or stderr."""
        if self._tee is not None:
            self._tee(text)
        if not self._closed and self._job.log:
            (self._recorder or self._reports).text(stream, text)
            self._print(stream, text)

    def write_unread(self, stream: str, text: str) -> None:
        """Like `write`, but do not read metrics or progress from the text."""
        if self._tee is not None:
            self._tee(text)
        self._print(stream, text)

    def _print(self, stream: str, text: str) -> None:
        self._change_log(lambda output: output.add(stream, text))

    def _change_log(self, change: Callable[[LogBuffer], None]) -> None:
        if not self._job.log:
            return
        with self._lock:
            output = self._output = self._output or LogBuffer(exact=self._exact)
            change(output)
        self._flusher.at(self, max(output.next_at, time.monotonic() + LOG_GATHER))

    def display(
        self, bundle: dict[str, Any], id: str | None = None, metadata: dict[str, Any] | None = None
    ) -> None:
        """Buffer a ``{mime: data}`` display. It replaces an earlier one with the same `id`."""
        if bundle:
            self.output(log_item(bundle, id, metadata))

    def output(self, item: dict[str, Any]) -> None:
        """Buffer a display that is already in the form of a log item."""
        if not self._job.log or self._closed:
            return
        if isinstance(markup := item["display"].get("text/html"), str):
            self._reports.html(item.get("id"), markup)
        self._change_log(lambda output: output.show(item))

    def clear(self, *, wait: bool) -> None:
        """Clear the log for its readers: immediately or, with `wait`, when more output arrives."""
        if not self._closed:
            self._change_log(lambda output: output.clear(wait=wait))

    @property
    def _reports(self) -> Recorder:
        if self._recorder is None:
            from lakeshore.metrics.recorder import Recorder  # most short jobs need none

            with self._lock:
                self._recorder = self._recorder or Recorder()
        return self._recorder

    def progress(
        self, done: float, total: float | None = None, note: str | None = None, is_stage: bool = False
    ) -> None:
        """Buffer a progress report. At most ten per second are written, always including the last one."""
        if self._closed:
            return
        note = None if note is None else str(note)[:1000]
        self._reports.progress(Progress(done, total, note), is_stage=is_stage)
        self._flusher.at(self, self._reports.due_at)

    def record(self, values: dict[str, float], axis: str, step: float, is_captured: bool) -> None:
        """Buffer a point of each curve. The heartbeat's next check has it written."""
        if not self._closed and (self._job.log or not is_captured):
            self._reports.values(values, axis, step, is_captured)

    def observe(self, text: str) -> None:
        """Read metrics and progress from text that is not part of the log."""
        if not self._closed and self._job.log:
            self._reports.text("unseen", text)

    @property
    def usage(self) -> Usage | None:
        """The job's resource use at the last measurement."""
        return None if self._meter is None else self._meter.usage

    def _watch(self) -> None:
        if not self._closed:
            self._is_watched = True
            self._flusher.at(self, time.monotonic())
            if self._stacks is not None:
                self._stacks.begin_round()

    def _begin_stacks(self) -> None:
        """Start sampling the job's stack. The flusher calls this, since no import may delay a heartbeat."""
        from lakeshore.worker.reporting.stack_probes import ChildProbe, Probe, ThreadProbe
        from lakeshore.worker.reporting.stack_reports import StackReports

        probes: list[Probe] = [ChildProbe(pid, pipes) for pid, pipes in self.probed]
        if self.measured is None:
            probes = [ThreadProbe(self._thread)]
        with self._lock:
            if not self._closed:
                self._stacks = StackReports(self._job, probes, self._flusher.at, self._write_status)
                self._stacks.begin_round()

    def _write_status(self) -> None:
        self._reports.renew_status()
        self._flusher.at(self, time.monotonic())

    def _measure(self, *, last: bool) -> None:
        """Measure the job if that is due. At its end, measure it only if it has been measured before."""
        if (self.usage is None) if last else self._closed:
            return
        try:
            if self._meter is None:
                from lakeshore.metrics.meter import Meter  # loads psutil

                pid, is_new = self.measured or (os.getpid(), False)
                self._meter = Meter(pid, is_shared=self.measured is None, is_new=is_new)
            if (last or time.monotonic() >= self._meter.due_at) and (usage := self._meter.measure()):
                self._reports.use(usage._replace(seconds=round(time.monotonic() - self._job.started_at)))
        except Exception:  # noqa: BLE001 - measuring must never fail a job
            self._can_measure = False
            _log.exception("could not measure the resource use of job %s", self._job.claimed.id)

    def _report(self, *, last: bool = False, mark: dict[str, Any] | None = None) -> None:
        """Commit the new progress, metrics and resource use. The caller must hold `_order`."""
        reports = self._reports.take(last=last, mark=mark)
        is_measurement = len(reports) == 1 and reports[0]["done"] is None and "latest" not in reports[0]
        confirm_stack = self._stacks.add_to(reports) if reports and self._stacks is not None else None
        frames = [frame for report in reports for frame in wire.value_frames(report)]
        if is_measurement:  # which is no reason to wait for the plane
            job = self._job
            journal = job.claimed.id + PROGRESS_SUFFIX
            try:
                self._plane.journal_extend(journal, frames, worker_id=job.worker_id, fence=job.claimed.fence)
            except DispatchError:
                return
        else:
            self._append(frames, PROGRESS_SUFFIX)
        if confirm_stack is not None:
            confirm_stack()

    def flush_due(self) -> None:
        """Commit whatever is due. The flusher calls this."""
        try:
            self._flush_overdue_values()
            self._flush_side(time.monotonic(), last=False)
            if self._is_watched and self._stacks is None:
                self._begin_stacks()
        except DispatchError as exc:  # raised in the job function's thread at its next yield or at its end
            self._error = exc

    def _flush_overdue_values(self) -> None:
        if self.holds_back:
            self._flusher.at(self, self._saved_at + SAVE_EVERY)
        elif self._checkpoint:
            self.flush_values()
        elif self._pending and time.monotonic() < self._gathering.overdue_at:
            self._flusher.at(self, self._gathering.overdue_at)
        elif self._pending:
            with self._lock:
                self._gathering.start_over()
            with quick_switches():  # the job may be computing, and each frame releases the GIL
                self.flush_values()

    def _flush_side(self, now: float, *, last: bool) -> None:
        with self._order:
            output = self._output
            if self._resumable is not None and not last:
                output = None
            if output is not None and (last or (output.waits and now >= output.next_at)):
                self._commit_output(output, now)
            if self._is_watched and self._can_measure:
                self._measure(last=last)
            recorder = self._recorder
            if recorder is not None and (last or now >= recorder.due_at):
                with suppress(ClaimLost):  # the heartbeat stops the job, and its completion is rejected
                    self._report(last=last)
        if recorder is not None and not self._closed and (due_at := recorder.due_at) < math.inf:
            self._flusher.at(self, due_at)
        if output is not None and output.waits:
            self._flusher.at(self, output.next_at)

    def _commit_output(self, output: LogBuffer, now: float) -> None:
        """Commit the items that the buffer releases. The caller must hold `_order`."""
        with self._lock:
            items = output.take(now)
        if not items:
            return
        if self._pending and not self.holds_back:  # a reader of this output also finds the earlier values
            with suppress(DispatchError):  # `_error` keeps it
                self._commit_values()
        packed = [wire.value_frames(item) for item in items]
        try:
            self._last_logged = self._append(list(chain.from_iterable(packed)), LOG_SUFFIX)
        except ClaimLost:
            if not self._exact:
                raise
            # The log of a cancelled job is closed, but the notebook should still show the cell's last output.
            self._append(wire.value_frames({"output": items}), VARIABLES_SUFFIX)
            return
        seq = self._last_logged + 1 - sum(map(len, packed))
        for item, frames in zip(items, packed, strict=True):
            self._budget.add(item, seq, frames)
            seq += len(frames)
        with suppress(ClaimLost):  # the heartbeat stops the job
            for each in self._budget.cuts():
                self._cut_log(each)

    def flush_output(self) -> None:
        """Commit the buffered output."""
        if self._output is not None:
            self._output.next_at = 0.0
            self._flush_side(time.monotonic(), last=False)

    def close(self, *, has_result: bool = False) -> None:
        """Commit everything that is buffered, after the job function finishes and before the job completes.

        With `has_result`, discard the values of earlier attempts unless the function has resumed.

        Raises
        ------
        ClaimLost
            If the claim has been lost.
        """
        self._closed = True
        self._flusher.forget(self)
        if self._is_watched:
            with self._lock:
                if self._stacks is not None:
                    self._stacks.close()
        if self._pending or self._checkpoint or self._has_flushed:  # otherwise the job yielded nothing
            self.flush_values()
        if has_result:
            self._begin()
        if self._output is not None or self._recorder is not None:
            self._flush_side(time.monotonic(), last=True)
        if self._error is not None:
            raise self._error


def write_result(
    plane: Plane, claimed: Claimed, worker_id: str, result: bytes, give_up_reason: Callable[[], str | None]
) -> bytes:
    """Write a packed result to its journal in pieces, and return the placeholder for the job's row."""
    journal = claimed.id + RESULT_SUFFIX
    for piece in cut([result], COMMIT_BYTES):
        frames = wire.value_frames(piece)
        write = partial(plane.journal_extend, journal, frames, worker_id=worker_id, fence=claimed.fence)
        retry_while_unavailable(write, f"storing the result of job {claimed.id}", give_up_reason)
    return wire.pack(wire.LargeResult(journal, "result", "", [[b"", 0, len(result)]]))
