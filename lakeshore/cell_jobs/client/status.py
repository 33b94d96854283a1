"""The status line above a cell's output, which shows the state of its job, any notes, and its curves."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from lakeshore.base.quiet import Quiet
from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import duration, timestamp, visible, zoned_timestamp
from lakeshore.cell_jobs.client.reopened_view import HIDING, ReopenedView, supports_reopening
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.variables import load_on_click
from lakeshore.errors import LakeshoreError
from lakeshore.notebook.notes import Remark
from lakeshore.notebook.panels.busy_kernel import page_id
from lakeshore.notebook.panels.displays import Display
from lakeshore.notebook.panels.surface import WidgetSurface, surface
from lakeshore.notebook.render.panel import cell_html
from lakeshore.notebook.render.state import PanelState
from lakeshore.notebook.render.status_line import block_html, line_html, note_html, stale_html
from lakeshore.notebook.render.text import usage_text
from lakeshore.operations.metrics import JobMetrics
from lakeshore.operations.saving import Saving
from lakeshore.operations.summary import run_time
from lakeshore.planes.contract import Plane
from lakeshore.states import TERMINAL, State

STARTING: Final = "starting a worker"
_OUTAGE: Final = "waiting for the plane"


class Status:
    """The status line of one job.

    Attributes
    ----------
    notes : list of str
        Sentences below the line.
    metrics : JobMetrics or None
        The source of the job's progress, curves and resource use.
    place : str or None
        The host and the hardware of the job, once it has reported them.
    saving : Saving
        What the job has reported about its snapshots.
    is_attached : bool
        Whether the job was submitted before this run of the cell.
    cancels_on_interrupt : bool
        Whether an interrupt cancels the job.
    """

    def __init__(self, shell: Any, id: str, queue: str) -> None:
        self._shell = shell
        self._id = id
        self._queue = queue
        self._is_live = getattr(shell, "kernel", None) is not None
        self._display: Display | None = None
        self._shown: dict[str, str] = {}
        self._row: Mapping[str, Any] = {"state": State.QUEUED}
        self._detail = ""
        self._printed: set[str] = set()
        self._clicked: list[Remark] = []
        self.notes: list[str] = []
        self.metrics: JobMetrics | None = None
        self.place: str | None = None
        self.saving = Saving()
        self.is_attached = False
        self.cancels_on_interrupt = False
        self._jobs = session_of(shell).jobs
        self._jobs.note_page(id, page_id(shell))
        self._reopened_view: ReopenedView | None = None
        self._is_detached = False
        self._is_followed = True
        self._quiet = Quiet()
        self._is_quiet = False

    def show(self, row: Mapping[str, Any] | None = None, detail: str = "", *, last: bool = False) -> None:
        """Display a row's state, or refresh the last one. Without a kernel, print only the `last` line."""
        if row is not None:
            self._row = row
            self._detail = detail
        if not self._is_live:
            self._print_saving_notes()
        was_quiet = self._is_quiet
        is_timed = run_time(self._row, time.time()) is not None and not self._detail.startswith(_OUTAGE)
        self._is_quiet = self._quiet.has_begun(
            self._row["state"], self._detail, self.notes, is_active=last or is_timed
        )
        if was_quiet and self._is_quiet and self._display is not None:
            return
        bundle = self._bundle()
        if not self._is_live:
            if last or (self._detail and bundle != self._shown):
                sys.stdout.write(f"{bundle['text/plain']}\n")
        else:
            self._publish(bundle, last=last)
        self._shown = bundle

    def _publish(self, bundle: dict[str, str], *, last: bool) -> None:
        if not self._shown and self._row["state"] not in TERMINAL and supports_reopening(self._shell):
            on_seen = partial(self._jobs.note_page, self._id, None)
            self._reopened_view = ReopenedView(self._shell, self._id, on_seen)
        published = bundle
        if self._reopened_view is not None:
            published = {**bundle, "text/html": bundle["text/html"] + HIDING}
            if self._display is None:
                self._reopened_view.place()
            self._reopened_view.show_status(bundle["text/html"])
        if self._display is None:
            self._display = Display()
            self._display.show(published)
        elif bundle != self._shown:
            self._display.replace(published, last=last)

    def note_output(self, item: dict[str, Any]) -> None:
        """Record an item of the job's log that the cell shows, for pages that are opened later."""
        if self._reopened_view is not None:
            self._reopened_view.add(item)

    def _saving_notes(self) -> list[str]:
        remarks = [Remark(visible(text)) for text in self.saving.remarks()]
        notes = [*remarks, *map(visible, self.saving.warnings())]
        return [note for note in notes if note not in self._printed]

    def _print_saving_notes(self) -> None:
        """Print each note once and at once, since a terminal gets the line only when the job has ended."""
        for note in self._saving_notes():
            sys.stdout.write(f"lakeshore: {note}\n")
            self._printed.add(note)

    def note_finished(self) -> None:
        """Record that the job has finished. The line is not updated while its variables are loaded."""
        self._is_followed = False
        if self._display is not None:
            self.show()

    def note_outage(self, error: Exception) -> None:
        """Show that the cell is waiting for an unavailable plane."""
        self.show(self._row, f"{_OUTAGE}: {error}")

    def cleared(self) -> None:
        """Display the line again after the cell has cleared its output."""
        self._display = None
        self.show()

    def _state_text(self) -> str:
        state = self._row["state"]
        where = ""
        if state == State.QUEUED:
            where = f" in queue {self._queue}"
        elif self.place is not None:
            where = f" on {self.place}"
        text = f"{state}{where}"
        if self._is_detached and state not in TERMINAL:
            return f"detached, {text}"
        seconds = run_time(self._row, time.time())
        if seconds is None:
            return text
        if self.metrics is not None:
            seconds += self.metrics.reported.earlier_seconds
        if state in TERMINAL:
            return f"{text} in {duration(seconds)}"
        return f"{text} for {duration(int(seconds))}"

    def _bundle(self) -> dict[str, str]:
        panel = self._panel()
        job = "" if self._id in self._detail else f"job {self._id}"
        if self.is_attached:
            job = f"attached to {job or 'the job'} from {timestamp(self._row['submitted_at'])}"
        peak = usage_text(panel) if panel.ended else ""
        saved = self.saving.text(
            self._row, is_lasting=self._is_detached or self._is_quiet or not self._is_live
        )
        may_age = self._is_live and self._row["state"] not in TERMINAL
        is_refreshed = may_age and self._is_followed and not self._is_quiet
        updated = f"updated {zoned_timestamp(time.time())}" if may_age else ""
        parts = (self._state_text(), saved, job, peak, self._detail, "" if is_refreshed else updated)
        line = " · ".join(filter(None, parts))
        curves = cell_html(panel, time.time()) if self._is_live else ""
        notes = [*self._saving_notes(), *self.notes, *self._clicked]
        content = line_html(self._row["state"], line, notes)
        if self.metrics is not None and self.metrics.hint:
            content += note_html(Remark(self.metrics.hint))
        if is_refreshed:  # the time only matters once the line has stopped changing
            content += stale_html(f"this line is out of date ({updated}). {self._how_to_refresh()}")
            line += f" · {updated}"
        return {
            "text/html": block_html(content) + curves,
            "text/plain": "\n".join(f"lakeshore: {shorten_ids(each)}" for each in (line, *notes)),
        }

    def _how_to_refresh(self) -> str:
        if self.cancels_on_interrupt:
            return f"When the kernel is idle, run `%lakeshore stream {self._id}`"
        return (
            "To refresh it, interrupt the kernel if it is still waiting for the job, and run the cell again. "
            "The job continues meanwhile"
        )

    def _panel(self) -> PanelState:
        panel = PanelState(self._id, state=self._row["state"], started_at=self._row.get("started_at"))
        if self.metrics is not None:
            panel.metrics = self.metrics.curves
            panel.earlier_seconds = self.metrics.reported.earlier_seconds
            if not self._is_detached:  # these would soon be out of date
                panel.progress = self.metrics.progress
                panel.usage = self.metrics.reported.usage
        return panel

    def detached(self, plane: Plane, *, has_snapshots: bool) -> None:
        """Show that the job continues in the background, and offer to cancel it or to load its snapshot."""
        self._is_detached = True
        self._is_followed = False
        self.show(
            self._row,
            f"run the cell again to attach to the job, or cancel the job with %lakeshore cancel {self._id}",
            last=True,
        )
        if isinstance(surface(), WidgetSurface):
            self._offer_buttons(plane, has_snapshots=has_snapshots)

    def _offer_buttons(self, plane: Plane, *, has_snapshots: bool) -> None:
        import ipywidgets  # only after an interrupt
        from IPython.display import display

        def cancel(button: Any) -> None:
            try:
                plane.cancel(self._id)
                row = plane.get(self._id)
            except LakeshoreError as error:
                self.show(self._row, f"the job could not be cancelled: {error}", last=True)
                return
            button.disabled = True
            button.layout.display = "none"
            self.show(row, f"to get the job's variables, run %lakeshore load {self._id}", last=True)

        def load(button: Any) -> None:
            self._clicked = [Remark("loading\u2026")]
            self.show(last=True)
            self._clicked = [Remark(line) for line in load_on_click(self._shell, plane, self._id)]
            self.show(last=True)

        def new_button(label: str, tooltip: str, on_click: Callable[[Any], None]) -> Any:
            button = ipywidgets.Button(description=label, tooltip=tooltip, layout={"width": "auto"})
            button.on_click(on_click)
            return button

        buttons = [new_button("Cancel", "Cancel the job", cancel)]
        if has_snapshots:
            buttons.append(new_button("Load variables", "Load the job's latest snapshot", load))
        display(ipywidgets.HBox(buttons))
