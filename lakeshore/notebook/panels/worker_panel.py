"""The status line of a worker in a notebook."""

from __future__ import annotations

import contextlib
import html
import threading
import time
import weakref
from typing import NamedTuple, Protocol, runtime_checkable

from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import duration, zoned_timestamp
from lakeshore.errors import DispatchError
from lakeshore.notebook.panels.displays import Display
from lakeshore.notebook.panels.surface import UI_THREAD, surface
from lakeshore.notebook.tables import NO_MATH
from lakeshore.operations.summary import name_of
from lakeshore.planes.contract import Plane

UPDATE_SECONDS = 1.0
"""Interval between updates of a worker's status line."""
_STYLE = (
    "font-family:var(--jp-code-font-family,monospace);font-size:var(--jp-code-font-size,13px);padding:2px 0"
)


class _Worker(Protocol):
    """What a status line reads from a `WorkerThread` or a `KernelWorker`."""

    @property
    def queue(self) -> str: ...

    @property
    def running(self) -> bool: ...

    @property
    def state(self) -> str: ...

    @property
    def executed(self) -> int: ...

    @property
    def current(self) -> str | None: ...

    @property
    def error(self) -> BaseException | str | None: ...


@runtime_checkable
class _Managed(Protocol):
    """What only a `KernelWorker` has."""

    @property
    def is_detached(self) -> bool: ...

    def note(self) -> str | None: ...


def error_text(error: BaseException | str | None) -> str | None:
    """Describe what ended a worker. A thread reports an exception, and a process reports text."""
    if not isinstance(error, BaseException):
        return error
    return f"{type(error).__name__}: {error}"


def worker_line(worker: _Worker, kind: str, job: str | None) -> str:
    """Return the status line of a worker whose current job is `job`."""
    line = f"worker for {worker.queue!r} ({kind}): "
    error = worker.error
    if error is not None and not worker.running:
        return f"{line}ended: {error_text(error)}"
    note = worker.note() if isinstance(worker, _Managed) else None
    now = ""
    if job and note is None and worker.running:
        now = f", now {job}"
    return f"{line}{note or worker.state}, {worker.executed} executed{now}"


class _RunningJob(NamedTuple):
    """The job on a status line: its id, its id and name as displayed, and when it was first seen."""

    id: str
    label: str
    since: float


class WorkerPanel:
    """A worker's status line in a notebook, as HTML and text, updated at most once per second.

    The panel holds a weak reference, so that a display does not keep a worker alive. `plane` is used to look
    up job names. Without a plane, only job ids are shown.
    """

    def __init__(self, worker: _Worker, plane: Plane | None, kind: str) -> None:
        self._worker = weakref.ref(worker)
        self._plane = plane
        self._kind = kind
        self._queue = worker.queue
        self._display = Display()
        self._job: _RunningJob | None = None
        self._last_text = ""
        self._next = 0.0
        self._over = threading.Event()

    @property
    def over(self) -> bool:
        """Whether the UI thread can stop updating this panel."""
        return self._over.is_set()

    def show(self) -> None:
        """Display the line, and keep it updated while the worker runs if there is a front end."""
        self._display.show(self._render(self.text()))
        worker = self._worker()
        if worker is None or not worker.running or not surface().live:
            return
        self._over.clear()
        UI_THREAD.add(self)

    def is_late(self, since: float) -> bool:
        """Return whether the line is older than `since`. If so, the next tick updates it."""
        if self._next < since + UPDATE_SECONDS:
            self._next = 0.0
        return not self._next

    def tick(self, now: float) -> int:
        """Update the line if it has changed, and return the number of messages. Called by the UI thread."""
        worker = self._worker()
        ended = worker is None or not worker.running
        if now < self._next and not ended:
            return 0
        text = self.text()
        has_changed = text != self._last_text
        if has_changed:
            self._display.replace(self._render(text))
        self._next = now + UPDATE_SECONDS
        if ended:
            self._over.set()
        return int(has_changed)

    def close(self) -> None:
        """Stop updating the display. Called when the kernel exits or the extension is unloaded."""
        self._over.set()

    def text(self) -> str:
        """Return the status line."""
        worker = self._worker()
        if worker is None:
            return f"worker for {self._queue!r} ({self._kind}): stopped"
        return worker_line(worker, self._kind, self._describe_job(worker.current))

    def _describe_job(self, id: str | None) -> str | None:
        if id is None:
            self._job = None
            return None
        if self._job is None or self._job.id != id:
            self._job = _RunningJob(id, self._label_of(id), time.monotonic())
        job = self._job
        seconds = time.monotonic() - job.since
        if seconds < 1:
            return job.label
        return f"{job.label} for {duration(seconds)}"

    def _label_of(self, id: str) -> str:
        if self._plane is not None:
            with contextlib.suppress(DispatchError):  # the id is enough if the plane is unavailable
                if name := name_of(self._plane, id):
                    return f"{name} ({shorten_ids(id)})"
        return shorten_ids(id)

    def _render(self, text: str) -> dict[str, str]:
        self._last_text = text
        return {"text/html": self._html(text), "text/plain": text}

    def _html(self, text: str) -> str:
        worker = self._worker()
        symbol = "○"
        as_of = ""
        lifetime = ""
        if worker is not None and worker.running:
            symbol = "●"
            if self._job is not None:
                as_of = f", as of {zoned_timestamp(time.time())}"
            if not (isinstance(worker, _Managed) and worker.is_detached):
                lifetime = " · stops with this kernel"
        return (
            f'<div class="lakeshore-worker {NO_MATH}" role="status" style="{_STYLE}">'
            f"{symbol} {html.escape(text)}{as_of}{lifetime}</div>"
        )
