"""The data that a panel shows for one job."""

from __future__ import annotations

import re
from collections import deque
from dataclasses import dataclass, field
from typing import Any, Final

from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import plural, visible
from lakeshore.metrics.numbers import Metric, Progress
from lakeshore.metrics.usage import Usage
from lakeshore.notebook.render.images import Figure, Series
from lakeshore.notebook.render.terminal import Line
from lakeshore.notebook.render.values import Shown, show
from lakeshore.operations.summary import run_time
from lakeshore.states import TERMINAL, State

TEXT_CHARACTERS: Final = 4000
"""How much of the end of a running text is kept."""
_SPACED_SHARE: Final = 0.1
"""Strings are joined if this share of them is spaced. In a stream of single characters, about a sixth is."""
_SPACED: Final = re.compile(r"\A ?\S{0,40}?[\u3001\u3002\uff0c]\Z|\A \S{1,40}\Z|\s\Z")
"""Matches a string with a trailing space, a word with a leading space, or the end of a Chinese clause."""


@dataclass(slots=True)
class PanelState:
    """Everything that a panel shows for one job. The `*_at` fields are Unix seconds by the plane's clock.

    Attributes
    ----------
    name, queue : str or None
        The job's name and queue. The queue is None for a topic.
    state : str
        A `State`, or ``"topic"``.
    place : str or None
        What is shown instead of the worker: a cell's host and hardware, or the notebook of a kernel.
    packages : str
        The versions with which the job was submitted, or ``""``.
    stack : list of str
        The lines that say where the code of a running job is.
    earlier_seconds : float
        How long the job had run until the snapshot that this attempt resumes.
    frames : int
        The number of values in this attempt, including those that are not shown.
    rate : float
        Values per second: over the last few seconds, or over the whole run if the job has finished.
    gap : int
        The number of frames that were trimmed before they could be read.
    metrics : dict of str to Metric
        The yielded, logged and captured numbers.
    chosen : str
        The key of the metric that the user chose to plot, or ``""``.
    usage : Usage or None
        The latest resource use, which includes the peak. None if the job has not been measured.
    tail, log : list
        The last values, and the last lines that the job printed.
    displays : list of Figure
        The last `display(...)` outputs that the panel itself shows, and the newest rich values.
    series : list of Series
        The images that have a slider.
    sanitized : str
        Why some of the displays are incomplete, or ``""``.
    is_interrupted : bool
        Whether this attempt was sent an interrupt.
    shows_result : bool
        Whether a display shows the result.
    displays_before : int
        The number of earlier displays, which are not shown.
    origin : str
        The dependency that caused this job to fail, or this job if it failed by itself.
    has_checkpoint : bool
        Whether the `origin` job can resume from a checkpoint.
    saved : str
        When an unfinished cell was last saved, such as "saved 2 min ago", or ``""``.
    notes : list of str
        Warnings, for example that the queue has no worker.
    result : Shown, Figure or None
        The job's return value. None if the job returned None or has not succeeded.
    following : str
        ``"live"``; afterwards ``"ended"``, ``"frozen"`` or ``"detached"``.
    """

    id: str
    name: str | None = None
    queue: str | None = None
    state: str = State.QUEUED
    attempt: int = 0
    worker: str | None = None
    place: str | None = None
    packages: str = ""
    stack: list[str] = field(default_factory=list)
    submitted_at: float | None = None
    not_before: float | None = None
    started_at: float | None = None
    finished_at: float | None = None
    lease_expires_at: float | None = None
    earlier_seconds: float = 0.0
    error: str | None = None
    traceback: str | None = None
    frames: int = 0
    rate: float = 0.0
    gap: int = 0
    progress: Progress | None = None
    metrics: dict[str, Metric] = field(default_factory=dict)
    chosen: str = ""
    usage: Usage | None = None
    tail: list[Shown] = field(default_factory=list)
    log: list[Line] = field(default_factory=list)
    displays: list[Figure] = field(default_factory=list)
    displays_before: int = 0
    series: list[Series] = field(default_factory=list)
    sanitized: str = ""
    shows_result: bool = False
    is_interrupted: bool = False
    origin: str = ""
    has_checkpoint: bool = False
    saved: str = ""
    notes: list[str] = field(default_factory=list)
    result: Shown | Figure | None = None
    following: str = "live"

    @property
    def ended(self) -> bool:
        """Whether the job has succeeded, failed or been cancelled."""
        return self.state in TERMINAL

    @property
    def recorded(self) -> str:
        """The state as a record words it, which may be read long after an unfinished job has moved on."""
        return f"was {self.state}" if self.state in (State.QUEUED, State.RUNNING) else self.state

    def run_time(self, now: float) -> float | None:
        """Return the job's `lakeshore.operations.summary.run_time`, with `earlier_seconds` added."""
        row = {
            "state": self.state,
            "worker_id": self.worker,
            "started_at": self.started_at,
            "finished_at": self.finished_at,
            "lease_expires_at": self.lease_expires_at,
        }
        seconds = run_time(row, now)
        return None if seconds is None else self.earlier_seconds + seconds

    @property
    def figures(self) -> list[Figure]:
        """The displays and the last image of each series, except one that is already shown as the result."""
        figures = [*self.displays, *(series.sample[-1].figure for series in self.series)]
        return [figure for figure in figures if figure != self.result]

    @property
    def earlier_displays(self) -> str:
        """The note about displays that are not shown, or an empty string."""
        n = self.displays_before
        return f"{n:,} earlier {plural(n, 'display')}: `%lakeshore logs {shorten_ids(self.id)}`" if n else ""

    def unsaved_images(self, series: Series) -> str:
        """Return the note about the images of a series that the record lacks, or an empty string."""
        n = series.n - len(series.sample)
        command = f"%lakeshore {'logs' if series.is_logged else 'stream'} {shorten_ids(self.id)}"
        return f"{n:,} earlier {plural(n, 'image')} not saved in the notebook: `{command}`" if n else ""


class _Strings:
    """Consecutive strings of a stream."""

    def __init__(self, rows: int) -> None:
        self._last: deque[str] = deque(maxlen=rows)
        self._text = ""
        self._n = 0
        self._n_spaced = 0

    def add(self, text: str) -> None:
        self._last.append(text)
        self._text = (self._text + text[-TEXT_CHARACTERS - 1 :])[-TEXT_CHARACTERS - 1 :]
        self._n += 1
        self._n_spaced += _SPACED.search(text[-50:]) is not None

    def shown(self) -> list[Shown]:
        if self._n == 1 or self._n_spaced < _SPACED_SHARE * self._n:
            return [show(text) for text in self._last]
        whole = Shown(visible(self._text), is_running=True)
        return [whole.shortened(TEXT_CHARACTERS)]


class Tail:
    """Collects values, and converts only the last `rows` of them to text."""

    def __init__(self, rows: int) -> None:
        self._rows = rows
        self._entries: deque[Any] = deque(maxlen=rows)

    def add(self, value: Any) -> None:
        """Add a value, or a `Shown` that stands for one."""
        if type(value) is not str:
            self._entries.append(value)
            return
        if not self._entries or type(self._entries[-1]) is not _Strings:
            self._entries.append(_Strings(self._rows))
        self._entries[-1].add(value)

    def shown(self) -> list[Shown]:
        """Return the last values. A running text counts as one."""
        entries = (each if type(each) in (Shown, _Strings) else show(each) for each in self._entries)
        self._entries = deque(entries, maxlen=self._rows)  # the values themselves may be large
        shown: list[Shown] = []
        for entry in self._entries:
            shown += entry.shown() if type(entry) is _Strings else [entry]
        return shown[-self._rows :]
