"""Display the log of a cell's job as the cell's own output until the job finishes."""

from __future__ import annotations

import contextlib
import math
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final, cast

from lakeshore.cell_jobs.client.status import STARTING, Status
from lakeshore.cells.stored import Stored
from lakeshore.errors import PlaneUnavailable, UnknownInvocation, WaitTimeout
from lakeshore.notebook import detached_workers, job_refs
from lakeshore.notebook.panels.frame_buffer import FrameBuffer
from lakeshore.notebook.panels.turn_notes import GpuNote, TurnNotes
from lakeshore.notebook.planes import impatient
from lakeshore.notebook.render.text import place_text
from lakeshore.operations.metrics import JobMetrics
from lakeshore.operations.rewinds import Redraws
from lakeshore.operations.stored import StoredFacts
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import LOG_SUFFIX, PROGRESS_SUFFIX, VARIABLES_SUFFIX, JobRow, Plane, linked
from lakeshore.planes.default import agent_url
from lakeshore.planes.remote import RemotePlane
from lakeshore.planes.workers import absence
from lakeshore.queues.stream import Stream
from lakeshore.states import TERMINAL, State

LOOK_SECONDS: Final = 0.2
"""How long one read of the log waits for new output."""
STATUS_SECONDS: Final = 1.0
_ROW_SECONDS: Final = 1.0
"""How often an unchanged row is requested again. A renewed lease does not change its version."""
_BACKLOG_BYTES: Final = 128 * 1024
_BACKLOG_FRAMES: Final = 1000
"""A response has only a part of a long journal. After this much, the rest is streamed, which is faster."""


class Follower:
    """Follow one job. `follow` can be called again after an interrupt."""

    def __init__(self, shell: Any, plane: Plane, id: str, queue: str, status: Status) -> None:
        self._shell = shell
        self._patient = plane
        # Outages are routine on the way to an agent, so show them early.
        self._plane = plane if agent_url(plane) is None else impatient(plane)
        self._reader = job_reader(plane, id, watched=self._plane)
        self._id = id
        self._queue = queue
        self._status = status
        self._log = self._open_log()
        self._redraws = Redraws()
        self._metrics = JobMetrics(self._reader, id)
        status.metrics = self._metrics
        self._facts = StoredFacts(self._reader, id)
        self._turn = TurnNotes(self._plane)
        self._gpu_note = GpuNote(self._plane)
        self._created_at = time.monotonic()
        self._run: int | None = None

    def _open_log(self) -> Stream:
        journal = f"{self._id}.log"
        return Stream(
            self._reader, self._id, timeout=LOOK_SECONDS, journal=journal, raises=False, can_redraw=True
        )

    def ensure_worker(self) -> None:
        """Start a worker if the plane is local and has no worker for the job."""
        detached_workers.ensure(self._plane, self._queue)

    def follow(self) -> JobRow:
        """Display outputs as they arrive, and return the job's row once it has finished."""
        status_at = time.monotonic() + LOOK_SECONDS
        while True:
            try:
                if time.monotonic() >= status_at:
                    try:
                        self._update_status()
                    finally:  # a slow update must leave time for the log
                        status_at = time.monotonic() + STATUS_SECONDS
                item = next(self._log, None)
                if item is not None:
                    self._take(item)
                    continue
                row = self._row()
                if row["state"] in TERMINAL:
                    self._metrics.poll()
                    self._status.note_finished()
                    return row
                self._log = self._open_log()  # the log has ended, but the job was just requeued
            except WaitTimeout:
                continue
            except PlaneUnavailable as error:
                self._status.note_outage(error)
                time.sleep(STATUS_SECONDS)

    def read_stored(self, row: JobRow) -> Stored:
        """Return what the finished job has stored."""
        stored = Stored(self._reader, self._id)
        stored.read_all(row)
        stored.plane = self._patient  # its variables and files are downloaded later
        return stored

    def _take(self, item: dict[str, Any]) -> None:
        """Show an item, or start again if the job has resumed from before the output that is shown."""
        seq = self._log.cursor
        if self._redraws.is_due(seq, item):
            self._clear()
            self._run = None
            self._log = self._open_log()
        elif self._redraws.admits(seq, item):
            self.show(item)

    def _clear(self) -> None:
        self._shell.display_pub.clear_output(wait=True)
        self._status.cleared()

    def _row(self) -> JobRow:
        row = self._reader.get(self._id)
        if row is None:
            raise UnknownInvocation("the job was deleted while the cell waited for it. Run the cell again.")
        return row

    def read_place(self) -> None:
        """Read what the job has reported so far, and give the status line its hardware."""
        with contextlib.suppress(PlaneUnavailable):  # `follow` reports an outage
            self._facts.read(until_ending=True)
        self.note_place(self._facts)

    def note_place(self, facts: StoredFacts) -> None:
        """Give the status line what the job has reported about its hardware and its snapshots."""
        self._status.saving.note(facts.saving)
        self._status.place = None
        if facts.hardware is not None:
            self._status.place = place_text(facts.hardware, agent_url(self._plane))

    def _update_status(self) -> None:
        row = self._row()
        # A short job is spared this read, since its journal is read when it ends.
        is_under_way = row["fence"] and row["state"] not in TERMINAL
        if is_under_way and time.monotonic() - self._created_at >= STATUS_SECONDS:
            self.read_place()
        detail = ""
        if row["state"] == State.QUEUED or absence(row, time.time()):
            self.ensure_worker()
            why = job_refs.why(self._plane, row)
            is_starting = detached_workers.is_starting(self._plane, self._queue)
            detail = str(why)
            if why.running:
                detail = self._turn.running(row, why)
            elif is_starting and why.cause in ("no_worker", "lost", "turn"):
                detail = STARTING
            if detail != STARTING:
                position = self._turn.position(row, why, even_if_next=bool(why.running))
                detail = "; ".join([*position, detail])
        self._metrics.poll(LOOK_SECONDS)
        if row["state"] == State.RUNNING:
            detail = detail or self._metrics.reported.waiting or self._gpu_note.of(row) or ""
        self._status.show(row, detail)

    def show(self, item: dict[str, Any]) -> None:
        """Show one item of the log."""
        publisher = self._shell.display_pub
        if item.get("clear") or self._run not in (None, self._log.run):  # a new attempt replaces the output
            self._clear()
        self._run = self._log.run
        self._status.note_output(item)
        if "text" in item:
            stream = sys.stderr if item["stream"] == "stderr" else sys.stdout
            stream.write(item["text"])
        elif item.get("result"):
            hook = self._shell.displayhook
            hook.start_displayhook()
            hook.write_output_prompt()
            hook.write_format_data(item["display"], item["metadata"])
            hook.finish_displayhook()
        elif item["display"]:
            transient = {"display_id": item["id"]} if "id" in item else {}
            publisher.publish(
                item["display"], item.get("metadata"), transient=transient, update=bool(item.get("update"))
            )


@dataclass(slots=True)
class _Journal(FrameBuffer):
    """The unread frames. If it `is_behind`, further frames are read from the plane itself."""

    is_behind: bool = False

    def restart(self, cursor: int) -> None:
        self.is_behind = True
        self.is_finished = False
        self.frames.clear()
        self.size_bytes = 0
        self.cursor = cursor


class JobReader:
    """Stands in for a plane in the readers of one job.

    A read that waits for a journal also brings the row and the other journals up to date. Reads that do not
    wait return what it has brought.
    """

    def __init__(self, plane: Plane, watched: RemotePlane, id: str) -> None:
        self._plane = plane
        self._watched = watched
        self._id = id
        suffixes = (LOG_SUFFIX, PROGRESS_SUFFIX, VARIABLES_SUFFIX, "")
        self._journals = {id + suffix: _Journal() for suffix in suffixes}
        self._row: JobRow | None = None
        self._version: int | None = None
        self._row_at = -math.inf
        self._fence = 1

    def __getattr__(self, name: str) -> Any:
        return getattr(self._plane, name)

    def get(self, inv_id: str) -> JobRow | None:
        """Return the job's row as of the last request."""
        assert inv_id == self._id
        while self._version is None:  # a full response omits the row
            self._request(0.0)
        return self._row

    def journal_read(self, inv_id: str, *, since: int, timeout: float) -> Iterator[tuple[int, bytes]]:
        """Yield the frames after `since`. Raise `WaitTimeout` after them, unless the job has finished."""
        journal = self._journals[inv_id]
        if since != journal.cursor:
            journal.restart(since)
        is_complete = journal.is_finished and self._state() in TERMINAL
        if timeout and not (journal.frames or journal.is_behind or is_complete):
            self._request(timeout)
        state = self._state()
        while journal.frames:
            seq, frame = journal.pop()
            yield seq, linked(self._plane, frame)
        has_ended = state in TERMINAL
        is_incomplete = not journal.is_finished and (journal.is_behind or has_ended)
        is_still_written = state == State.CANCELLED and inv_id.endswith(VARIABLES_SUFFIX)
        if is_incomplete or is_still_written:
            yield from self._stream(inv_id, journal)
        journal.is_behind = False
        if not (has_ended and journal.is_finished):
            raise WaitTimeout(f"job {self._id!r} has no new output yet")

    def _state(self) -> str | None:
        row = self.get(self._id)
        return None if row is None else row["state"]

    def _stream(self, name: str, journal: _Journal) -> Iterator[tuple[int, bytes]]:
        journal.restart(journal.cursor)
        with contextlib.suppress(WaitTimeout):
            for seq, frame in self._plane.journal_read(name, since=journal.cursor, timeout=0):
                journal.cursor = seq
                yield seq, frame
            journal.is_finished = True

    def _request(self, hold: float) -> None:
        """Wait up to `hold` seconds for any change, and record it."""
        cursors = {
            name: journal.position for name, journal in self._journals.items() if not journal.is_behind
        }
        is_recent = time.monotonic() < self._row_at + _ROW_SECONDS
        try:
            news = self._watched.look(cursors, {self._id: self._version if is_recent else None}, hold=hold)
        except PlaneUnavailable:
            self._version = None  # the old row must not hide the outage
            raise
        for name, (frames, is_finished) in news.journals.items():
            self._journals[name].add(frames, is_finished)
            n_bytes = sum(len(frame) for _, frame in frames)
            self._journals[name].is_behind = n_bytes >= _BACKLOG_BYTES or len(frames) >= _BACKLOG_FRAMES
        if self._id in news.rows:
            self._take_row(*news.rows[self._id])

    def _take_row(self, version: int, row: JobRow | None) -> None:
        if row is not None and row["fence"] > self._fence:  # a new attempt may have replaced unread frames
            for journal in self._journals.values():
                journal.restart(journal.cursor)
            self._fence = row["fence"]
        self._row = row
        self._version = version
        self._row_at = time.monotonic()


def job_reader(plane: Plane, id: str, *, watched: Plane) -> Plane:
    """Return what the readers of a job should read. `watched` is `plane` with the timeout for an outage."""
    remote = capabilities(watched).remote
    if remote is None:
        return plane
    return cast(Plane, JobReader(plane, remote, id))
