"""`StatusLine`: the state, the last save and the curves of a long cell, as ``%%lakeshore run`` shows them."""

from __future__ import annotations

import os
import time
from collections import deque
from operator import methodcaller
from typing import Final

from lakeshore.base.text import duration, zoned_timestamp
from lakeshore.kernel.process.output_area import OutputArea
from lakeshore.metrics.meter import Meter
from lakeshore.metrics.recorder import Recorder
from lakeshore.metrics.reports import Reported
from lakeshore.notebook.notes import Remark
from lakeshore.notebook.panels.plot_script import PlotScript
from lakeshore.notebook.render.panel import cell_html
from lakeshore.notebook.render.state import PanelState
from lakeshore.notebook.render.status_line import block_html, line_html, stale_html
from lakeshore.notebook.render.text import usage_text
from lakeshore.operations.saving import Saving
from lakeshore.operations.stored import SavingReport
from lakeshore.states import State

_PAUSE_SECONDS: Final = (0.9, 5.0)
"""The time between two updates: at first, and in a long cell."""
_UPDATES_PER_AGE: Final = 100
_STALE: Final = (
    "this line is out of date ({}), and the cell may have ended or be waiting for input. To see its output, "
    "run `%lakeshore kernel output`"
)
_FIRST: Final = (
    "<style>.jp-OutputArea:has(.lk-first){display:flex;flex-flow:column}"
    ".jp-OutputArea>.jp-OutputArea-child:has(.lk-first){order:-1}"
    '.jp-OutputArea:has(.lk-first)>.jp-OutputArea-child{flex:none}</style><span class="lk-first"></span>'
)
"""Moves the display above the cell's output. It is created late, so it would otherwise split the log."""


class StatusLine:
    """The display of one cell. `events` are calls for a `Recorder`, and `started_at` is a monotonic time."""

    def __init__(
        self, area: OutputArea, events: deque[methodcaller], started_at: float, host: str | None
    ) -> None:
        self._area = area
        self._events = events
        self._started_at = started_at
        self._place = host or "this machine"
        self._recorder = Recorder()
        self._reported = Reported()
        self._meter = Meter(os.getpid(), is_shared=False, is_new=False)
        self._saving = Saving()
        self._script = PlotScript()
        self._due_at = 0.0

    def draw(self, state: State, saving: SavingReport | None) -> None:
        """Show the cell's state, if it has ended or an update is due."""
        now = time.monotonic()
        is_last = state != State.RUNNING
        if now < self._due_at and not is_last:
            return
        seconds = now - self._started_at
        shortest, longest = _PAUSE_SECONDS
        self._due_at = now + min(longest, max(shortest, seconds / _UPDATES_PER_AGE))
        self._read(is_last=is_last)
        self._saving.note(saving)
        bundle = self._script.added(self._bundle(state, seconds), last=is_last or not self._area.is_shown)
        self._area.show(bundle, is_urgent=bool(self._saving.warnings()))

    def _read(self, *, is_last: bool) -> None:
        for _ in range(len(self._events)):
            self._events.popleft()(self._recorder)
        for report in self._recorder.take(last=is_last):
            self._reported.take(report)
        if not is_last and time.monotonic() >= self._meter.due_at:
            self._meter.measure()

    def _bundle(self, state: State, seconds: float) -> dict[str, str]:
        now = time.time()
        panel = PanelState("", state=state, started_at=now - seconds)
        panel.metrics = self._reported.with_yielded({})
        panel.progress = self._reported.progress_or(None)
        panel.usage = self._meter.usage
        if panel.ended:
            parts = [f"{state} on {self._place} in {duration(seconds)}", usage_text(panel)]
        else:
            parts = [
                f"running on {self._place} for {duration(int(seconds))}",
                self._saving.text({"state": state}, is_lasting=True),
            ]
        line = " · ".join(filter(None, parts))
        notes = [*map(Remark, self._saving.remarks()), *self._saving.warnings()]
        content = line_html(state, line, notes)
        if not panel.ended:  # the notebook may be saved at any moment, so the line needs its time
            updated = f"updated {zoned_timestamp(now)}"
            content += stale_html(_STALE.format(updated))
            line += f" · {updated}"
        return {
            "text/html": block_html(content + _FIRST) + cell_html(panel, now),
            "text/plain": "\n".join(f"lakeshore: {each}" for each in (line, *notes)),
        }
