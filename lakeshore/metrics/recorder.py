"""Collects the progress, metrics and resource use of one running job, and decides when to write them."""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from collections.abc import Iterable
from dataclasses import asdict, replace
from itertools import groupby, repeat, starmap
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, TypedDict

from lakeshore.base.locks import Lock
from lakeshore.metrics.curves import KEPT_POINTS, Curves
from lakeshore.metrics.logged import GOALS
from lakeshore.metrics.names import key_of
from lakeshore.metrics.numbers import Progress
from lakeshore.metrics.reports import Reported, reports_of
from lakeshore.metrics.usage import Usage

if TYPE_CHECKING:
    from lakeshore.metrics.capture import Capture, CaptureState

PROGRESS_EVERY: Final = 0.1
"""The minimum seconds between two reports of a job that has only called `run.progress`."""
METRICS_EVERY: Final = (0.5, 3.0)
"""The minimum seconds between two other reports: at first, and in a long job."""
_REPORTS_PER_AGE: Final = 200
_MOST_WAITING: Final = 256 * 1024
"""The characters of output, or their equivalent, that may wait before the job's own thread reads them."""
_EVENT_SIZE: Final = 100
_VALUES, _HTML, _STAGE, _END = "values", "html", "stage", "end"
"""The kinds of event other than text, whose kind is the name of its stream."""

_log = logging.getLogger("lakeshore.worker")


class RecorderState(TypedDict):
    """What a `Recorder` has besides its curves, which a later attempt reads from the progress journal."""

    capture: CaptureState | None
    progress: dict[str, Any] | None
    is_stage: bool
    goals: dict[str, float]


class Recorder:
    """The source of the values in a job's progress journal.

    Any thread may add to it. That only queues the data, which the caller of `take` then reads in batches.

    Parameters
    ----------
    earlier_seconds : float
        How long the job had run until the snapshot that this attempt resumes.
    """

    def __init__(self, *, earlier_seconds: float = 0.0) -> None:
        self.earlier_seconds = earlier_seconds
        self._lock = Lock()
        self._events: deque[tuple[str, Any]] = deque()
        self._size = 0
        self._curves = Curves()
        self._capture: Capture | None = None
        self._progress: Progress | None = None
        self._is_stage = False
        self._usage: Usage | None = None
        self._waiting: str | None = None
        self._has_told = False
        self._goals: dict[str, float] = {}
        self._has_progress_news = self._has_usage_news = self._has_goal_news = False
        self._has_written_points = False
        self._needs_outline = False
        self._is_broken = False
        self._began_at = time.monotonic()
        self._written_at = self._taken_at = -math.inf

    def text(self, stream: str, text: str) -> None:
        """Add printed text."""
        self._events.append((stream, text))  # `_queue`, without the cost of a call
        self._size += len(text)
        if self._size > _MOST_WAITING:
            self._relieve()

    def html(self, id: str | None, markup: str) -> None:
        """Add a display."""
        self._queue(_HTML, (id, markup), len(markup))

    def values(self, values: dict[str, float], axis: str, step: float, is_captured: bool) -> None:
        """Add the values of `run.log` or, if `is_captured`, those that a library computed."""
        self._queue(_VALUES, (values, axis, step, is_captured), _EVENT_SIZE)

    def progress(self, progress: Progress, *, is_stage: bool) -> None:
        """Set the progress. If it is only a stage, a bar that the job draws afterwards takes precedence."""
        self._progress = progress
        self._is_stage = is_stage
        self._has_progress_news = True
        if is_stage:
            self._queue(_STAGE, None, _EVENT_SIZE)

    def use(self, usage: Usage) -> None:
        """Set the resource use."""
        self._usage = usage
        self._has_usage_news = True

    def renew_status(self) -> None:
        """Make the next `take` return a status, even if nothing has changed."""
        self._has_usage_news = True

    def wait(self, text: str | None) -> None:
        """Set why the job is waiting for disk space, or None if it is not."""
        self._waiting = text
        self._has_progress_news = True

    def _queue(self, kind: str, data: Any, size: int) -> None:
        self._events.append((kind, data))
        self._size += size
        if self._size > _MOST_WAITING:
            self._relieve()

    def _relieve(self) -> None:
        if not self._lock.locked():  # a signal handler may print while its thread reads
            with self._lock:
                self._read()

    def _read(self) -> None:
        self._size = 0
        # Other threads may keep appending, so take only the events that are there now.
        events = starmap(self._events.popleft, repeat((), len(self._events)))
        for kind, group in groupby(events, itemgetter(0)):
            items = list(map(itemgetter(1), group))
            if kind == _VALUES:
                for item in items:
                    self._add_values(*item)
            elif not self._is_broken:
                try:
                    self._read_output(kind, items)
                except Exception:  # noqa: BLE001 - guessing must never fail a job
                    self._is_broken = True
                    _log.exception("could not read the metrics in a job's output")

    def _add_values(self, values: dict[str, float], axis: str, step: float, is_captured: bool) -> None:
        if axis == GOALS:
            self._goals |= values
            self._has_goal_news = True
            return
        curves = self._curves
        for key, value in values.items():
            if not is_captured:
                curves.log(key, value, axis, step)
            elif not curves.is_logged:
                curves.add_exact(key_of(key), value, axis, step)

    def _read_output(self, kind: str, items: list[Any]) -> None:
        if self._capture is None:
            if kind in (_STAGE, _END):
                return
            self._capture = self._new_capture()
        if kind == _STAGE:
            self._capture.advance.forget()
        elif kind == _END:
            self._capture.finish()
        elif kind == _HTML:
            for id, markup in dict(items).items():  # only the latest update of each display matters
                self._capture.html(id, markup)
        else:
            self._capture.text(kind, "".join(items))

    def _new_capture(self) -> Capture:
        from lakeshore.metrics.capture import Capture  # its patterns take 10 ms to compile

        return Capture(self._curves)

    @property
    def due_at(self) -> float:
        """The `time.monotonic` time at which `take` may return something, or infinity."""
        if self._has_usage_news:
            return 0.0
        if self._has_progress_news and not self._curves:
            return self._written_at + PROGRESS_EVERY
        if not (self._events or self._has_news):
            return math.inf
        shortest, longest = METRICS_EVERY
        age = self._written_at - self._began_at
        pause = min(longest, max(shortest, age / _REPORTS_PER_AGE))
        return max(self._written_at + pause, self._taken_at + shortest)

    @property
    def _has_news(self) -> bool:
        has_advanced = self._capture is not None and self._capture.advance.has_news
        if self._has_progress_news or self._has_goal_news or self._curves.has_news or has_advanced:
            return True
        return self._capture is not None and bool(self._capture.unplotted.reason) and not self._has_told

    def _take_unplotted(self) -> str:
        """Return why the job has no curve although it prints numbers, or an empty string."""
        reason = "" if self._capture is None else self._capture.unplotted.reason
        self._has_told = bool(reason)
        return "" if self._curves.is_logged or self._curves.has_line else reason

    def take(self, *, last: bool = False, mark: dict[str, Any] | None = None) -> list[dict[str, Any]]:
        """Return the values to write, which may be none. `mark` is a value from `mark` to include."""
        with self._lock:
            self._taken_at = time.monotonic()
            if last:
                self._events.append((_END, None))
            self._read()
            curves = self._curves
            has_news = self._has_news
            needs_outline = self._needs_outline or (last and bool(curves))
            if not (has_news or self._has_usage_news or needs_outline or mark):
                return []
            if has_news:
                self._written_at = time.monotonic()
            self._has_progress_news = self._has_usage_news = self._has_goal_news = False
            self._needs_outline = False
            points = curves.take_pieces()
            reports = reports_of(
                self._current_progress(),
                self._usage,
                points=points,
                mark=mark,
                outline=curves.outline() if needs_outline else [],
                latest=curves.latest(),
                is_logged=curves.is_logged,
                goals=self._goals,
                renamed=sorted(curves.renamed),
                earlier_seconds=self.earlier_seconds,
                waiting=self._waiting,
                unplotted=self._take_unplotted(),
            )
            if points and not self._has_written_points:
                self._has_written_points = True
                reports.insert(0, reports[-1])  # `restore` cannot read the first frame of the journal
            return reports

    def _current_progress(self) -> Progress | None:
        captured = None if self._capture is None else self._capture.advance.take()
        if self._progress is None or (self._is_stage and captured):
            return captured
        return self._progress

    def mark(self, tag: int) -> dict[str, Any] | None:
        """Return the value that ties the current curves to the checkpoint with this tag, if there are any."""
        with self._lock:
            self._read()
            return {"saved": tag, "curves": self._curves.positions()} if self._curves else None

    def state(self) -> RecorderState:
        """Return what `restore_state` needs."""
        with self._lock:
            self._read()
            progress = None
            if self._progress is not None:
                note = self._progress.note and self._progress.note.encode("utf-8", "replace").decode()
                progress = asdict(replace(self._progress, note=note))
            return RecorderState(
                capture=None if self._capture is None else self._capture.state(),
                progress=progress,
                is_stage=self._is_stage,
                goals=dict(self._goals),
            )

    def restore_state(self, state: RecorderState) -> None:
        """Make this new recorder continue from the `state` of an earlier attempt."""
        if state["capture"] is not None:
            self._capture = self._new_capture()
            self._capture.restore(state["capture"])
        if state["progress"] is not None:
            self._progress = Progress(**state["progress"])
        self._is_stage = state["is_stage"]
        self._goals = state["goals"]
        self._has_progress_news = True

    def restore(self, reports: Iterable[Any], tag: int) -> None:
        """Continue the curves from the checkpoint with this tag.

        `reports` are the values of the journal after its first frame, with None at the start of each attempt.
        """
        attempt = Reported(limit=KEPT_POINTS)
        saved: Reported | None = None
        positions: dict[str, Any] = {}
        for report in reports:
            if report is None:
                attempt = Reported(limit=KEPT_POINTS)
            attempt.take(report)
            if type(report) is dict and report.get("saved") == tag and type(report.get("curves")) is dict:
                copies = {key: metric.copy() for key, metric in attempt.curves.items()}
                saved = replace(attempt, curves=copies)
                positions = report["curves"]
        if saved is not None:
            with self._lock:
                self._read()
                self._curves.restore(saved.curves, positions, is_logged=saved.is_logged)
                self._needs_outline = True
