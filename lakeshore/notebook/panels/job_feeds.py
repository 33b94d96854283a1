"""Read the data that a panel shows for a job, a fan-out or a queue.

`poll` reads whatever is new, without waiting and within a time limit. A backlog takes several polls, and
every frame is counted. This module uses neither widgets nor IPython, so tests can poll directly.
"""

from __future__ import annotations

import re
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any

from lakeshore import wire
from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import timestamp
from lakeshore.cells.stored import Stored
from lakeshore.errors import DispatchError, NotSupported, PlaneUnavailable, UnknownInvocation, WireError
from lakeshore.job_files.kept import OutdatedReads
from lakeshore.metrics.numbers import Yielded, add_numbers
from lakeshore.metrics.reports import Reported
from lakeshore.notebook import detached_workers, shown_failures
from lakeshore.notebook.panels.job_details import DisplayNote, JobDetails, SnapshotNotes
from lakeshore.notebook.panels.job_displays import JobDisplays
from lakeshore.notebook.panels.reader import BatchReader, Cursor, WaitNotes, reader_of
from lakeshore.notebook.panels.turn_notes import GpuNote
from lakeshore.notebook.planes import impatient
from lakeshore.notebook.render import panel as job_panel
from lakeshore.notebook.render.queue import QueueState
from lakeshore.notebook.render.state import PanelState, Tail
from lakeshore.notebook.render.sweep import SweepState, live_parts, sweep_record, sweep_text
from lakeshore.notebook.render.terminal import Terminal
from lakeshore.notebook.render.text import RECORD_LINES, RECORD_ROWS, place_text, record_text, status_line
from lakeshore.notebook.render.values import Shown, call_shown, clip, result_shown, short_repr
from lakeshore.operations import interrupts
from lakeshore.operations.rewinds import Redraws
from lakeshore.operations.saving import Saving, is_cell, may_have_snapshots
from lakeshore.operations.scores import ExtremesReader
from lakeshore.operations.shown_workers import shown_workers
from lakeshore.operations.status import is_present, limits_text, origin_of, queue_limits
from lakeshore.operations.stored import StoredFacts
from lakeshore.operations.summary import is_resumable_call, listed_envelope
from lakeshore.operations.sweep import Sweep
from lakeshore.operations.takers import Takers, advice_for_member
from lakeshore.planes import minimal
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import PROGRESS_SUFFIX, Plane
from lakeshore.planes.default import agent_url
from lakeshore.planes.hosted import host_of
from lakeshore.planes.search import given_name
from lakeshore.planes.workers import absence, is_gone
from lakeshore.queues.notice import text_of_ending
from lakeshore.states import TERMINAL, State
from lakeshore.wire.origin import is_submitted_call
from lakeshore.worker.reporting import checkpoints, positions

POLL_SECONDS = 0.05
"""How long one poll spends on frames, unless fetching them is slow. See `Cursor.read`."""
WORKERS_SECONDS = 2.0
"""Interval between checks of whether the queue has a worker."""
SAVING_SECONDS = 2.0
"""Interval between reads of a cell's reports about its snapshots."""
RATE_SECONDS = 3.0
"""The period over which a job's rate is measured."""
RECENT = 10
"""The number of jobs listed in the view of a queue."""

_SLOT = re.compile(r"\.\d+$")
"""Matches the slot suffix in the id of a worker that shares its process with others."""


class KeptVariables:
    """Checks whether a finished cell job has stored variables, without reading the variables."""

    def __init__(self, plane: Plane, id: str) -> None:
        self._stored = Stored(impatient(plane), id)

    @cached_property
    def _are_kept(self) -> bool:
        envelope = listed_envelope(self._stored.plane, self._stored.id)
        cfg = {} if envelope is None else envelope.cfg
        return "keep" in cfg or "background" in cfg or is_submitted_call(cfg)

    def exist(self, row: Mapping[str, Any], now: float) -> bool | None:
        """Return whether any variables were stored, or None while a cancelled cell may still store some."""
        stored = self._stored
        try:
            if stored.ending is None:
                stored.read(until_ending=True)
            is_call = row["state"] != State.SUCCEEDED and is_resumable_call(stored.plane, stored.id)
            may_have_one = stored.ending is None and (is_call or may_have_snapshots(row))  # it was killed
            if may_have_one and positions.has_snapshot(stored.plane, stored.id):
                return True
        except WireError:
            return False
        if stored.ending is not None:
            return bool(stored.ending["records"]) and self._are_kept
        if stored.may_come(row, now) and self._are_kept:
            return None
        return False


class JobFeed:
    """The panel state of one job or topic.

    Parameters
    ----------
    name : str, optional
        The name to display. Defaults to the job's name.
    since : int
        Show only the values after this cursor. -1 shows all values of the current attempt.
    clock : callable
        Returns the plane's current time in Unix seconds.
    offers_load : bool
        Whether the panel can show the "Load variables" button. If so, the feed of a cancelled cell ends only
        after the cell has stored its variables.

    Attributes
    ----------
    has_variables : bool
        Whether the job has variables to load: its final ones, or those of a snapshot.
    news : object
        Changes with each poll that finds a change, or finds that a worker is running the job.
    """

    gestures = ("interrupt", "cancel", "requeue", "detach", "load")
    view = "StreamView"
    """The `lakeshore_widgets` class that displays this feed."""
    pause = 4.0
    """After each poll or redraw, the panel pauses for this multiple of the time that it took."""

    def __init__(
        self,
        plane: Plane,
        id: str,
        *,
        name: str | None = None,
        since: int = -1,
        clock: Callable[[], float] = time.time,
        offers_load: bool = False,
    ) -> None:
        self.plane = plane
        self._clock = clock
        self._reader = reader_of(plane)
        self.panel = PanelState(id, name)
        self.ended = False
        self.has_variables = False
        self.news: object = None
        self._offers_load = offers_load
        self._variables: KeptVariables | None = None
        self._since = since
        self._values = Cursor(self._reader, id, since)
        self._log = Cursor(self._reader, f"{id}.log")
        self._redraws = Redraws()
        self._progress = Cursor(self._reader, id + PROGRESS_SUFFIX)
        self._terminal = Terminal()
        self.displays = JobDisplays(impatient(plane), self.panel)
        self._tail = Tail(RECORD_ROWS)
        self._yielded = Yielded()
        self._reported = Reported()
        self._metrics_version: object = None
        """Changes whenever the panel's metrics may have changed."""
        self._plots: tuple[object, str] | None = None
        """The live plots, after everything that they were drawn from."""
        self._counts: deque[tuple[float, int]] = deque()
        self._claims = 0
        self._begun: int | None = None
        """The attempt that restarted the values, or None for the first attempt."""
        self._workers_at = 0.0
        self._has_worker = True
        self._wait_notes = WaitNotes(plane)
        self._gpu_note = GpuNote(impatient(plane))
        self._facts = StoredFacts(impatient(plane), id)
        self._details = JobDetails(impatient(plane), id)
        self._saving = Saving()
        self._saving_at = 0.0
        self._is_job = self._row() is not None
        if not self._is_job:
            self.panel.state = "topic"

    @property
    def id(self) -> str:
        """The job id."""
        return self.panel.id

    @property
    def state(self) -> str:
        """The job's state at the last poll."""
        return self.panel.state

    @property
    def stays(self) -> bool:
        """Whether the view stays useful at the end: for its buttons, or to choose a plot or an image."""
        options, _ = job_panel.plot_choices(self.panel, live=False)
        has_unsaved = any(map(self.panel.unsaved_images, self.panel.series))
        return self.state == State.FAILED or self.has_variables or bool(options) or has_unsaved

    @property
    def backlog(self) -> bool:
        """Whether the last poll stopped before the newest frame."""
        return self._values.behind or self._log.behind or self._progress.behind

    def require(self) -> None:
        """Raise `UnknownInvocation` if there is neither such a job nor a non-empty topic with this name."""
        if not self._is_job and not self.panel.frames and not self.ended:
            raise UnknownInvocation(
                f"job {self.id!r} not found. List the jobs with `%lakeshore ls`, and check the current "
                "store or control plane with `%lakeshore plane`"
            )

    def poll(self) -> bool:
        """Read whatever is new, and return whether the panel needs to be redrawn."""
        before = self._summary()
        row = self._row() if self._is_job else None
        if row is not None:
            self._take_row(row)
        deadline = time.monotonic() + POLL_SECONDS
        privacy = None if row is None else row.get("private")
        changed = not privacy and self._take_values(deadline)
        finished = self._values.finished
        notes = []
        if row is not None and privacy:
            finished = row["state"] in TERMINAL
            notes = [privacy]
        elif self._is_job:
            changed |= self._take_log(deadline) | self._take_progress(deadline)
            if row is None:
                finished = True
                notes = ["the job was deleted (pruned)"]
            else:
                is_read = finished and self._log.finished and self._progress.finished
                finished = is_read and row["state"] in TERMINAL
        if not finished or row is None or privacy:
            self._variables = None
            self.has_variables = False
        elif self._offers_load and not self._take_variables(row):
            finished = False
            notes = ["waiting for the cell to stop and store its variables"]
        self.ended = finished
        self._combine_metrics()
        changed |= self.displays.refresh(has_ended=self.ended)
        self._take_rate()
        if row is not None:
            with suppress(NotSupported):  # see `lakeshore.planes.minimal`
                notes += self._delay_notes(row)
                notes += self._details.apply(self.panel, row, self._clock())
                notes += self._take_saving(row)
        self.panel.notes = notes
        is_due = (self.panel.not_before or 0.0) <= self._clock()
        self.news = self._summary(), is_due, self._values.seq, self.panel.run_time(self._clock())
        return changed or self.ended or before != self._summary()

    def _delay_notes(self, row: Mapping[str, Any]) -> list[str]:
        """Explain why a queued job has not started, or what has become of a running job's worker."""
        notes = []
        if row["state"] == State.QUEUED:
            notes += self._wait_notes.of(row, names_running=True)
            if not self._wait_notes.is_about_allocation and not self._worker_present(row):
                notes.append(no_worker_note(row["queue"], self.plane))
        elif row["state"] == State.RUNNING and (gpus := self._gpu_note.of(row)):
            notes.append(gpus)
        fault = absence(row, self._clock())
        if fault == "gone" and is_cell(row) and not self._worker_present(row):
            notes += self._replace_worker(row["queue"])
        if fault:
            if fault == "silent":
                fault += f"; its lease expired at {timestamp(row['lease_expires_at'])}"
            notes.append(_absent_note(row["worker_id"], fault, self._worker_present(row)))
        return notes

    def _replace_worker(self, queue: str) -> list[str]:
        """Start the automatic worker, as a cell that waits for its job does. Return a note if that fails."""
        try:
            detached_workers.ensure(self.plane, queue)
        except DispatchError as error:
            return [str(error)]
        return []

    def _take_saving(self, row: Mapping[str, Any]) -> list[str]:
        """Record where a cell runs, and when a job was last saved. Return its notes about snapshots."""
        if not may_have_snapshots(row) and not (row["fence"] and self._is_resumable_call):
            return []
        if self.ended or time.monotonic() >= self._saving_at:
            self._saving_at = time.monotonic() + SAVING_SECONDS
            self._saving.read(self._facts)
        if self._facts.hardware is not None and self.panel.worker is not None:
            self.panel.place = place_text(self._facts.hardware, agent_url(self.plane))
        self.panel.saved = self._saving.text(row, is_lasting=self.panel.run_time(self._clock()) is None)
        if self.panel.saved:
            self.has_variables = True
        return self._saving.notes()

    @cached_property
    def _is_resumable_call(self) -> bool:
        return is_resumable_call(self.plane, self.id)

    def _combine_metrics(self) -> None:
        panel = self.panel
        reported = self._reported
        panel.metrics = reported.with_yielded(self._yielded.metrics)
        self._metrics_version = self._values, self._values.seq, self._progress, self._progress.seq
        panel.usage = reported.usage
        panel.earlier_seconds = reported.earlier_seconds
        panel.progress = reported.progress_or(self._yielded.progress)

    def _take_variables(self, row: Mapping[str, Any]) -> bool:
        """Check whether a finished job has variables. Return False if that is not known yet."""
        self._variables = self._variables or KeptVariables(self.plane, self.id)
        try:
            exist = self._variables.exist(row, self._clock())
        except NotSupported:  # such a plane runs no cells
            exist = False
        self.has_variables = bool(exist)
        return exist is not None

    def _summary(self) -> tuple[Any, ...]:
        panel = self.panel
        return panel.state, panel.is_interrupted, panel.attempt, tuple(panel.notes), panel.gap, panel.saved

    def note(self, text: str) -> None:
        """Show a note, such as a connection error, until the next poll."""
        self.panel.notes = [text]

    def end(self, how: str) -> None:
        """Record why the panel stopped following the job: ``"ended"``, ``"frozen"`` or ``"detached"``."""
        self.panel.following = how

    def cancel(self) -> None:
        """Cancel the job."""
        self.plane.cancel(self.id)
        self._forget_row()

    def interrupt(self, id: str = "") -> list[str]:
        """Interrupt the job. Return the reason if that is not possible."""
        if not self._is_job:
            return ["A topic has no job to interrupt."]
        reasons = _interrupt(self.plane, [self.id])
        self._forget_row()
        return reasons

    def requeue(self) -> None:
        """Requeue the job from the start. An unfinished job is cancelled first."""
        minimal.require(self.plane, "running a job again", "requeue")
        if self._is_job and self.state not in TERMINAL:
            self.plane.cancel(self.id)
        self.plane.requeue(origin_of(self.plane, self.id))
        self._forget_row()
        self.ended = False
        self.panel.following = "live"
        self._variables = None
        self.has_variables = False

    def _forget_row(self) -> None:
        if isinstance(self._reader, BatchReader):
            self._reader.forget(self.id)

    def question(self, gesture: str) -> str:
        """Return the confirmation prompt for a button, or an empty string if none is needed."""
        if gesture == "requeue" and self.state not in TERMINAL:
            return "Cancel and run again?"
        return ""

    def parts(self) -> dict[str, Callable[[], Any]]:
        """Map each attribute of the view to the function that renders that part of the live panel."""
        return {
            "html": self.html,
            "fold": partial(job_panel.fold_html, self.id),
            "details": partial(job_panel.details_html, self.panel),
            "figure": self.figure,
            "series": self._slides,
            "plot": self._plots_html,
            "choices": partial(job_panel.plot_choices, self.panel, live=True),
        }

    def ended_parts(self) -> dict[str, Callable[[], Any]]:
        """Return the parts of a finished panel, which shows the record."""
        choices = partial(job_panel.plot_choices, self.panel, live=False)
        record = partial(job_panel.record_html, self.panel, self._clock(), with_series=False)
        return {"html": record, "figure": str, "series": self._slides, "plot": str, "choices": choices}

    def _plots_html(self) -> str:
        """Return the live plots, which are the most expensive part and often change less than the log."""
        panel = self.panel
        inputs = self._metrics_version, panel.chosen, bool(panel.displays or panel.series)
        if self._plots is None or self._plots[0] != inputs:
            self._plots = inputs, job_panel.plots_html(panel)
        return self._plots[1]

    def _slides(self) -> list[tuple[int, int, int, str]]:
        self.displays.show_choices()
        return job_panel.slides(self.panel)

    def arrange(self, gesture: str) -> None:
        """Show the plot or the image that the user chose."""
        kind, _, choice = gesture.partition(" ")
        if kind == "image":
            self.displays.choose(*map(int, choice.split()))
        else:
            self.panel.chosen = choice

    def html(self) -> str:
        """Return the live panel."""
        return job_panel.panel_html(self.panel, self._clock())

    def figure(self) -> str:
        """Return the live panel's figure, or an empty string."""
        return job_panel.figure_html(self.panel)

    def opening(self) -> str:
        """Return one line of HTML for front ends that cannot show widgets."""
        return job_panel.opening_html(self.panel, self._clock())

    def record(self) -> str:
        """Return the static HTML record."""
        return job_panel.record_html(self.panel, self._clock())

    def text(self) -> str:
        """Return the record as plain text."""
        return record_text(self.panel, self._clock())

    def notice(self, name: str) -> str:
        """Return the notification text for the finished job, which is called `name` in the text."""
        return text_of_ending(name, [self.panel.state], self.panel.run_time(self._clock()))

    def line(self) -> str:
        """Return the job's state as one line of text."""
        return status_line(self.panel, self._clock())

    def _row(self) -> Mapping[str, Any] | None:
        try:
            return self._reader.get(self.panel.id)
        except ValueError:
            return None  # a topic name does not have to be a valid job id

    def _take_row(self, row: Mapping[str, Any]) -> None:
        panel = self.panel
        if row["attempt"] < panel.attempt:  # released or requeued; reread, as a checkpoint keeps old values
            self._restart()
            if not positions.has_snapshot(self.plane, self.id):  # otherwise the log continues
                self.displays.forget_log()
            self._values = Cursor(self._reader, self.id, self._since)
            self._progress = Cursor(self._reader, self.id + PROGRESS_SUFFIX)
            self._reported = Reported()
            self._details.restart()
        if row["state"] == State.SUCCEEDED and panel.state != State.SUCCEEDED:
            panel.result = result_shown(row["result"])
        if row["state"] in (State.FAILED, State.CANCELLED) and panel.state != row["state"]:
            panel.origin = origin_of(self.plane, self.id)
            panel.has_checkpoint = checkpoints.last_attempt(self.plane, panel.origin) > 0
        self.displays.owner = row.get("owner")
        panel.is_interrupted = interrupts.is_interrupted(row)
        panel.queue = row["queue"]
        panel.state = row["state"]
        panel.attempt = row["attempt"]
        self._claims = row["fence"]
        panel.worker = row["worker_id"] if row["state"] != State.QUEUED else None
        panel.submitted_at = row["submitted_at"]
        panel.not_before = row["not_before"]
        panel.started_at = row["started_at"]
        panel.finished_at = row["finished_at"]
        panel.lease_expires_at = row["lease_expires_at"]
        panel.error, panel.traceback = shown_failures.error_of(row)
        shown_failures.note(self.plane, row)
        if panel.name is None:
            with suppress(NotSupported):  # the panel then shows only the id
                panel.name = given_name(row.get("tags")) or call_shown(self.plane.envelope(self.id))

    def _restart(self) -> None:
        panel = self.panel
        panel.frames = 0
        panel.rate = 0.0
        panel.tail = []
        self._tail = Tail(RECORD_ROWS)
        self.displays.forget_values()
        self._yielded = Yielded()
        self._begun = None
        self._counts.clear()

    def _take_values(self, deadline: float) -> bool:
        changed = False
        for event in self._values.read(deadline):
            changed = True
            if isinstance(event, str):
                self.panel.frames += 1
                self._tail.add(Shown(event))
            elif event.kind == "value":
                self.panel.frames += 1
                self._tail.add(event.value)
                self.displays.take_value(event.value, self._values.start)
                self._take_numbers(event.value)
            elif event.kind == "attempt":
                self._restart()
                attempt = (event.meta or {}).get("attempt")
                if type(attempt) is int:
                    self.panel.attempt = attempt
                self._begun = self.panel.attempt
        if changed:
            self.panel.tail = self._tail.shown()
        self.panel.gap = self._values.gap
        return changed

    def _take_numbers(self, value: Any) -> None:
        """Extract metrics and progress from a dict."""
        if type(value) in (wire.Pickled, wire.Stored):
            value = value.numbers or value
        if type(value) is not dict:
            return
        reported = self._reported.progress
        if reported is None or reported.is_captured:
            self._yielded.take(value, self.panel.frames - 1)
        else:
            add_numbers(self._yielded.metrics, value, self.panel.frames - 1, without="")

    def _take_log(self, deadline: float) -> bool:
        changed = False
        for event in self._log.read(deadline):
            changed = True
            if isinstance(event, str):
                self._terminal.feed(f"{event}\n")
            elif event.kind == "attempt":
                # `_take_values` must not do this, since the log may be read before the values.
                self.displays.forget_log()
                attempt = (event.meta or {}).get("attempt")
                self._terminal.divide(clip(f"attempt {short_repr(attempt)}", 40))
            elif not isinstance(event.value, dict):
                continue
            elif self._redraws.is_due(self._log.seq, event.value):
                self._terminal = Terminal()
                self.displays.forget_log()
                self._log = Cursor(self._reader, f"{self.id}.log")
                self._take_log(deadline)
                break
            elif self._redraws.admits(self._log.seq, event.value):
                self._take_output(event.value)
        if changed:
            self.panel.log = self._terminal.lines(RECORD_LINES)
        return changed

    def _take_output(self, item: dict[str, Any]) -> None:
        """Process one log entry: text, a display, or a request to clear the earlier output."""
        text = item.get("text")
        if item.get("clear"):
            self._terminal = Terminal()
            self.displays.clear()
        if isinstance(text, str) and item.get("stream") != "stderr":
            self.displays.take_text(text)
        elif isinstance(item.get("display"), dict):
            text = self.displays.take_display(item, self._log.start)
        if isinstance(text, str):
            self._terminal.feed(text)

    def _take_progress(self, deadline: float) -> bool:
        changed = False
        for event in self._progress.read(deadline):
            if isinstance(event, str):
                continue
            changed = True
            if event.kind == "attempt":
                self._reported = Reported()
                self._details.restart()
            else:
                self._reported.take(event.value)
                self._details.stacks.take(event.value)
        return changed

    def _take_rate(self) -> None:
        panel = self.panel
        now = time.monotonic()
        self._counts.append((now, panel.frames))
        while len(self._counts) > 1 and now - self._counts[0][0] > RATE_SECONDS:
            self._counts.popleft()
        seconds = panel.run_time(self._clock())
        if panel.finished_at and seconds is not None:
            # After a resume, the frame count includes earlier attempts but the elapsed time does not.
            is_of_attempt = self._since < 0 and (self._claims <= 1 or self._begun == panel.attempt)
            if is_of_attempt and panel.frames > 1 and seconds > 0:
                panel.rate = panel.frames / seconds
            else:
                panel.rate = 0.0
        else:
            counted_at, counted = self._counts[0]
            seconds = now - counted_at
            frames = panel.frames - counted
            panel.rate = frames / seconds if seconds >= 0.5 else 0.0

    def _worker_present(self, row: Mapping[str, Any]) -> bool:
        now = time.monotonic()
        if now - self._workers_at >= WORKERS_SECONDS or not self._workers_at:
            self._workers_at = now
            workers = self._reader.workers(self.panel.queue or "")
            takers = Takers.among(workers, row.get("owner"))
            self._has_worker = any(
                is_present(worker, self._clock())
                and takers.include(worker["worker_id"])
                and capabilities(self.plane).would_take(worker["worker_id"], self.id)
                for worker in workers
            )
        return self._has_worker


def _interrupt(plane: Plane, ids: list[str]) -> list[str]:
    try:
        outcomes = interrupts.interrupt(plane, ids)
    except PlaneUnavailable as error:  # unlike a cancellation, an interrupt must not be repeated
        return [f"The interrupt may not have been sent: {error}"]
    except DispatchError as error:
        return [str(error)]
    return list(dict.fromkeys(outcome.reason for outcome in outcomes.values() if not outcome.sent))


def worker_present(plane: Plane | BatchReader, queue: str, now: float, owner: str | None = None) -> bool:
    """Return whether a worker for an owner is running a job from `queue` or has recently requested one."""
    workers = plane.workers(queue)
    takers = Takers.among(workers, owner)
    return any(is_present(worker, now) and takers.include(worker["worker_id"]) for worker in workers)


def _absent_note(worker: str, fault: str, taken_over: bool) -> str:
    """Return the note for a running job whose worker is silent or gone."""
    if taken_over:
        return f"worker {worker} is {fault}, and another worker will run the job again"
    return f"worker {worker} is {fault}, and no other worker serves the job's queue"


def no_worker_note(queue: str, plane: Plane) -> str:
    """Return the note for a queue without a worker, including the command that starts one."""
    note = host_of(plane).worker_note(queue)
    if note is not None:
        return note.text
    if detached_workers.is_starting(plane, queue):
        return "starting a worker"
    if advice := advice_for_member(plane, queue):
        return f"no worker is active on queue '{queue}'. {advice}"
    command = detached_workers.start_command(plane, queue)
    return f"no worker is active on queue '{queue}'; start one with `{command}`"


EXTREMES_SECONDS, ENDED_EXTREMES_SECONDS = 0.2, 10.0
"""How long the best values of a sweep are read: in one poll, and after a click in a panel without polls."""


class GroupFeed:
    """The panel state of a sweep, whose jobs are read together."""

    gestures = ("interrupt", "cancel", "requeue", "detach")
    view = "SweepView"
    pause = 50.0
    stays = True  # its table can be sorted
    has_variables = False

    def __init__(
        self, plane: Plane, ids: Sequence[str], *, name: str | None = None, rank: str | None = None
    ) -> None:
        self.plane = plane
        self._reader = reader_of(plane)
        self._extremes = ExtremesReader(impatient(plane))
        self._sweep = Sweep(impatient(plane), ids)
        self._wait_notes = WaitNotes(plane)
        self._snapshot_notes = SnapshotNotes(impatient(plane), ids)
        self._display_note = DisplayNote(impatient(plane))
        self._outdated = OutdatedReads(ids)
        self.panel = SweepState(name, rank=rank)
        self.ended = not ids
        self.news: object = None
        self._is_polled = True

    @property
    def id(self) -> str:
        """The first job's id, or ``""``."""
        return next(iter(self._sweep.jobs), "")

    @property
    def state(self) -> str:
        """The first of running, queued, failed, cancelled and succeeded that applies to any job."""
        states = {job.state for job in self.panel.jobs}
        order = (State.RUNNING, State.QUEUED, State.FAILED, State.CANCELLED, State.SUCCEEDED)
        return next((state for state in order if state in states), State.QUEUED)

    @property
    def backlog(self) -> bool:
        """Whether the last poll left data for the next poll."""
        return self._sweep.is_behind or self._lacks_extremes or self._snapshot_notes.is_behind

    def require(self) -> None:
        """Raise `UnknownInvocation` if any of the jobs does not exist."""
        missing = [id for id, job in self._sweep.jobs.items() if job.is_complete and job.row is None]
        if missing:
            raise UnknownInvocation(f"job {min(missing)!r} not found. List the jobs with `%lakeshore ls`")

    def poll(self) -> bool:
        """Read whatever is new, and return whether the panel needs to be redrawn."""
        changed = self._sweep.poll()
        self.panel.jobs = [job for job in self._sweep.jobs.values() if job.row is not None]
        for job in self.panel.jobs if changed else ():
            if job.row is not None and job.state in TERMINAL:
                shown_failures.note(self.plane, job.row)
        changed = changed or self._lacks_extremes
        self._read_extremes(EXTREMES_SECONDS)
        has_finished = not self._sweep.unfinished and not self._lacks_extremes
        snapshot_notes = self._snapshot_notes.notes(self.panel.jobs, has_ended=has_finished)
        self.ended = has_finished and not self._snapshot_notes.is_behind
        notes = self._notes() + snapshot_notes + self._outdated.notes()
        notes += self._display_note.notes(self.panel.jobs, has_ended=self.ended)
        changed = changed or notes != self.panel.notes
        self.panel.notes = notes
        self.news = hash(tuple((job.state, job.cursor, job.seconds(time.time())) for job in self.panel.jobs))
        return changed or self.ended

    @property
    def _lacks_extremes(self) -> bool:
        return self.panel.rank == "best" and any(job.id not in self.panel.extremes for job in self.panel.jobs)

    def _read_extremes(self, seconds: float) -> None:
        if self.panel.rank == "best":
            self.panel.extremes = self._extremes.read(self.panel.jobs, seconds)

    def note(self, text: str) -> None:
        """Show a note until the next poll."""
        self.panel.notes = [text]

    def end(self, how: str) -> None:
        """Record why the panel stopped following the jobs: ``"ended"``, ``"frozen"`` or ``"detached"``."""
        self._is_polled = False
        if how in ("frozen", "detached"):
            self.panel.notes = [*self.panel.notes, f"{how}; the jobs continue"]

    def cancel(self) -> None:
        """Cancel every unfinished job."""
        for job in self._sweep.unfinished:
            self.plane.cancel(job.id)

    def interrupt(self, id: str = "") -> list[str]:
        """Interrupt one job, or every unfinished job. Return the reasons why some were not interrupted."""
        return _interrupt(self.plane, [job.id for job in self._sweep.unfinished if id in ("", job.id)])

    def requeue(self) -> None:
        """Requeue the failed jobs, including the dependencies that caused them to fail."""
        failed = [job.id for job in self.panel.jobs if job.state == State.FAILED]
        for id in dict.fromkeys(origin_of(self.plane, id) for id in failed):
            self.plane.requeue(id)
        self._sweep.follow_again(failed)
        self._is_polled = True
        self.ended = False

    def question(self, gesture: str) -> str:
        """Return the confirmation prompt for a button, or an empty string if none is needed."""
        n = len(self._sweep.unfinished)
        if gesture in ("cancel", "interrupt") and n > 1:
            return f"{gesture.capitalize()} {n} jobs?"
        return ""

    def opening(self) -> str:
        """Return one line of HTML for front ends that cannot show widgets."""
        n = len(self._sweep.jobs)
        return f'<div class="{job_panel.PANEL}">{n} jobs, starting with {shorten_ids(self.id)}</div>'

    def arrange(self, gesture: str) -> None:
        """Sort or rank the table, choose the plotted metric, or switch to another page."""
        if gesture == "rank":
            self.panel.switch_rank()
            if not self._is_polled:
                self._read_extremes(ENDED_EXTREMES_SECONDS)
        elif gesture.startswith("sort "):
            self.panel.sort_by(gesture.removeprefix("sort "))
        elif gesture.startswith("plot "):
            self.panel.choose(gesture.removeprefix("plot "))
        else:
            self.panel.turn(1 if gesture == "next" else -1)

    def parts(self) -> dict[str, Callable[[], Any]]:
        """Map each attribute of the view to the function that renders that part of the live panel."""
        parts = live_parts(self.panel, time.time())
        return {name: partial(getattr, parts, name) for name in parts._fields}

    def ended_parts(self) -> dict[str, Callable[[], Any]]:
        """Return the parts of a finished panel, which can still be sorted."""
        return self.parts()

    def record(self) -> str:
        """Return the static HTML record."""
        return sweep_record(self.panel, time.time())

    def text(self) -> str:
        """Return the record as plain text."""
        return sweep_text(self.panel, time.time())

    def notice(self, name: str) -> str:
        """Return the notification text for the finished jobs. `name` is their common name."""
        jobs = self.panel.jobs
        rows = [job.row for job in jobs if job.row is not None]
        ended = [row["finished_at"] for row in rows]
        began = [row["submitted_at"] for row in rows]
        seconds = max(ended) - min(began) if rows else None  # the jobs may have been pruned
        return text_of_ending(name, [job.state for job in jobs], seconds)

    def line(self) -> str:
        """Return the counts by state as one line of text."""
        return self.text().partition("\n")[0]

    def _notes(self) -> list[str]:
        now = time.time()
        rows = [job.row for job in self.panel.jobs if job.row is not None]
        running = [row for row in rows if row["state"] == State.RUNNING]
        waiting = next((row for row in rows if row["state"] == State.QUEUED), None)
        notes = []
        if waiting is not None:
            notes += self._wait_notes.of(waiting, names_running=not running)
        for row in _earliest_leases(running):
            fault = absence(row, now)
            if fault:
                present = worker_present(self._reader, row["queue"], now, row.get("owner"))
                return [*notes, _absent_note(row["worker_id"], fault, present)]
        if waiting is not None and not running:
            present = worker_present(self._reader, waiting["queue"], now, waiting.get("owner"))
            if not present and not self._wait_notes.is_about_allocation:
                notes.append(no_worker_note(waiting["queue"], self.plane))
        return notes


def _earliest_leases(running: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Return, for each worker process, the row of its running job whose lease expires first."""
    latest_first = sorted(running, key=lambda row: row["lease_expires_at"] or 0.0, reverse=True)
    by_process = {_SLOT.sub("", str(row["worker_id"])): row for row in latest_first}
    return list(by_process.values())


Feed = JobFeed | GroupFeed


def queue_state(plane: Plane, name: str, now: float) -> QueueState:
    """Read a snapshot of a queue: job counts by state, the newest jobs, and the workers."""
    counts: dict[str, int] = {state: plane.count(name, state) for state in State}
    has_worker = not counts[State.QUEUED] or any(is_present(each, now) for each in plane.workers(name))
    rows = plane.invocations(name, limit=RECENT)
    names = {row["id"]: call_shown(plane.envelope(row["id"])) for row in rows}
    notes = []
    if not has_worker:
        notes.append(no_worker_note(name, plane))
    limits = limits_text(queue_limits(plane, name))
    if limits:
        notes.append(f"limits: {limits}")
    workers = [worker for worker in shown_workers(plane, name) if not is_gone(worker)]
    return QueueState(name, counts, rows, workers, notes, names)
