"""The status line above a cell's output, which shows the state of its job, any notes, and its curves."""

from __future__ import annotations

import itertools
import re
import sys
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from lakeshore.base.locks import Lock
from lakeshore.base.quiet import Quiet
from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import duration, timestamp, visible, zoned_timestamp
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.variables import load_on_click
from lakeshore.charts.plot import has_controls, script
from lakeshore.errors import LakeshoreError
from lakeshore.notebook.notes import Remark
from lakeshore.notebook.panels.busy_kernel import answer_new_pages, page_id
from lakeshore.notebook.panels.displays import Display
from lakeshore.notebook.panels.surface import (
    ENDED_VIEWS,
    WidgetSurface,
    can_ask,
    shows_notices,
    surface,
    widget_bundle,
)
from lakeshore.notebook.render.panel import BLANK, cell_html
from lakeshore.notebook.render.state import PanelState
from lakeshore.notebook.render.status_line import block_html, line_html, note_html, remark_html, stale_html
from lakeshore.notebook.render.text import usage_text
from lakeshore.notebook.requests import current_request
from lakeshore.operations.metrics import JobMetrics
from lakeshore.operations.saving import Saving
from lakeshore.operations.summary import run_time
from lakeshore.planes.contract import Plane
from lakeshore.states import TERMINAL, State

STARTING: Final = "starting a worker"
_OUTAGE: Final = "waiting for the plane"
_LONG_SECONDS: Final = 10.0
"""The widgets of shorter cells are closed first, since a saved notebook is unlikely to have them."""
_BYTES_PER_SECOND: Final = 400_000
"""Every update has the whole output, so a longer output is updated less often."""
_CHILD: Final = ".jp-OutputArea-child"
HIDING: Final = (
    f'<style class="lk-mirrored">{_CHILD}:not(:has(.lakeshore-cell)):has(+{_CHILD} .lk-mirrored)'
    "{display:none}</style>"
)
"""Hides the preceding output while it is empty, or shows only that its widget is missing."""
_ended: list[ReopenedView] = []
MOST_BYTES: Final = 8_000_000
"""Beyond this size, the oldest outputs are dropped."""
_ENTRY_BYTES: Final = 100
_OVERWRITTEN: Final = re.compile(r"^[^\n]*\r(?=[^\r\n])", re.MULTILINE)
"""Matches the earlier versions of a line that a progress bar redraws."""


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


# Show a cell's status and output in a page that was opened after the cell had started. JupyterLab and
# Notebook 7 send a cell's outputs, and the updates of its displays, only to the page that ran it. Another
# page has the outputs that were last saved, and the kernel can only reach the widgets among them. So a cell
# has an empty widget above its status line. Once a new page asks for that widget's state, the widget gets the
# status and the output, and hides the saved ones. The page that ran the cell drops the widget at the end, so
# a notebook that is saved from there has ordinary outputs.


def supports_reopening(shell: Any) -> bool:
    """Return whether the running cell comes from a page like JupyterLab's."""
    has_cell_id = bool(current_request(shell).get("metadata", {}).get("cellId"))
    return has_cell_id and can_ask(shell) and shows_notices()


class ReopenedView:
    """The widget of one job, from now until its cell ends.

    Parameters
    ----------
    on_seen : callable
        Called if the page that ran the cell confirms that it has shown the end.
    """

    def __init__(self, shell: Any, id: str, on_seen: Callable[[], None]) -> None:
        from lakeshore_widgets import CellView

        self._shell = shell
        self._id = id
        self._on_seen = on_seen
        self._page = page_id(shell)
        self._lock = Lock()  # a new page is answered in another thread
        self._transcript = Transcript()
        self._status = ""
        self._display = Display()
        self._created_at = time.monotonic()
        self._outputs_due_at = 0.0
        self._is_requested = False
        self._has_ended = False
        self._is_needed = True
        self._view = CellView(self._on_request)
        shell.events.register("post_run_cell", self._end)
        answer_new_pages(shell.kernel, is_on=True)

    def place(self) -> None:
        """Add the widget's output to the cell, which has just started or has cleared its output."""
        with self._lock:
            self._transcript = Transcript()
        self._display = Display()
        self._display.show(BLANK if self._has_ended else BLANK | widget_bundle(self._view))

    def add(self, item: dict[str, Any]) -> None:
        """Record an item of the job's log."""
        with self._lock:
            self._transcript.add(item)

    def show_status(self, html: str) -> None:
        """Record the status, and update the widget if a page has asked for it."""
        self._status = html
        self._send()

    def _on_request(self) -> None:
        self._is_requested = True
        self._outputs_due_at = 0.0
        self._send()

    def _send(self) -> None:
        if not self._is_requested:
            return
        with self._lock:
            self._view.show_status(self._status + "".join(map(remark_html, self._remarks())))
            if has_controls(self._status):
                self._view.run_script(script())
            now = time.monotonic()
            if self._transcript.has_changed and (self._has_ended or now >= self._outputs_due_at):
                self._view.show_outputs(self._transcript.outputs())
                self._transcript.has_changed = False
                self._outputs_due_at = now + self._transcript.size_bytes / _BYTES_PER_SECOND

    def _remarks(self) -> list[str]:
        remarks = []
        if self._transcript.is_cut:
            remarks.append(f"the start of the output is omitted. To see it, run `%lakeshore logs {self._id}`")
        if self._has_ended:
            remarks.append(
                "this page was opened after the cell had started, so it cannot save this output. To save it, "
                f"run the cell with `--attach {self._id}`"
            )
        return remarks

    def _end(self, result: Any) -> None:
        self._shell.events.unregister("post_run_cell", self._end)
        self._has_ended = True
        self._is_needed = time.monotonic() - self._created_at >= _LONG_SECONDS
        answer_new_pages(self._shell.kernel, is_on=False)
        error = getattr(result, "error_in_exec", None)
        if error is not None:
            with self._lock:
                self._transcript.add_error(error)
        self._send()
        self._view.on_removed(self._on_removed)
        self._display.replace(BLANK, last=True)
        if len(_ended) >= ENDED_VIEWS:
            oldest = min(_ended, key=lambda view: view._is_needed)
            _ended.remove(oldest)
            oldest._view.close()
        _ended.append(self)

    def _on_removed(self) -> None:
        if page_id(self._shell) == self._page:
            self._is_needed = False
            self._on_seen()


@dataclass(slots=True)
class _Entry:
    """An output, and the id by which a later display replaces it."""

    output: dict[str, Any]
    display_id: str | None = None

    @property
    def size_bytes(self) -> int:
        data = self.output.get("data", {})
        return _ENTRY_BYTES + len(self.output.get("text", "")) + sum(len(str(part)) for part in data.values())


class Transcript:
    """The outputs of one job.

    Attributes
    ----------
    size_bytes : int
        Their approximate size.
    is_cut : bool
        Whether the oldest ones were dropped.
    has_changed : bool
        Whether they need to be shown again. Whoever shows them resets it.
    """

    def __init__(self) -> None:
        self._entries: deque[_Entry] = deque()
        self.size_bytes = 0
        self.is_cut = False
        self.has_changed = True

    def add(self, item: dict[str, Any]) -> None:
        """Record an item of the job's log."""
        self.has_changed = True
        if "text" in item:
            self._add_text("stderr" if item["stream"] == "stderr" else "stdout", item["text"])
        elif item["display"]:
            metadata = item.get("metadata") or {}
            output = {"output_type": "display_data", "data": item["display"], "metadata": metadata}
            if "id" in item:
                self._update(item["id"], output)
            if not item.get("update"):
                self._append(_Entry(output=output, display_id=item.get("id")))

    def add_error(self, error: BaseException) -> None:
        """Record the error with which the cell has ended."""
        self.has_changed = True
        name = type(error).__name__
        render = getattr(error, "_render_traceback_", None)
        lines = [f"{name}: {error}"] if render is None else render()
        output = {"output_type": "error", "ename": name, "evalue": "", "traceback": lines}
        self._append(_Entry(output=output))

    def _add_text(self, stream: str, text: str) -> None:
        last = self._entries[-1].output if self._entries else {}
        if last.get("name") == stream and not last["text"].endswith("\n"):
            self.size_bytes -= self._entries.pop().size_bytes
            text = last["text"] + text
        lines, newline, open_line = _OVERWRITTEN.sub("", text).rpartition("\n")
        for part in filter(None, (lines + newline, open_line)):
            self._append(_Entry({"output_type": "stream", "name": stream, "text": part}))

    def _update(self, display_id: str, output: dict[str, Any]) -> None:
        for entry in self._entries:
            if entry.display_id == display_id:
                self.size_bytes -= entry.size_bytes
                entry.output = output
                self.size_bytes += entry.size_bytes

    def _append(self, entry: _Entry) -> None:
        self._entries.append(entry)
        self.size_bytes += entry.size_bytes
        while self.size_bytes > MOST_BYTES:
            self.size_bytes -= self._entries.popleft().size_bytes
            self.is_cut = True

    def outputs(self) -> list[dict[str, Any]]:
        """Return the outputs, with consecutive text joined."""
        outputs: list[dict[str, Any]] = []
        for stream, entries in itertools.groupby(self._entries, key=lambda entry: entry.output.get("name")):
            if stream is None:
                outputs += [entry.output for entry in entries]
            else:
                text = "".join(entry.output["text"] for entry in entries)
                outputs.append({"output_type": "stream", "name": stream, "text": text})
        return outputs
