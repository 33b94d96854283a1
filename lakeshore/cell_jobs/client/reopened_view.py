"""Show a cell's status and output in a page that was opened after the cell had started.

JupyterLab and Notebook 7 send a cell's outputs, and the updates of its displays, only to the page that ran
it. Another page has the outputs that were last saved, and the kernel can only reach the widgets among them.
So a cell has an empty widget above its status line. Once a new page asks for that widget's state, the widget
gets the status and the output, and hides the saved ones. The page that ran the cell drops the widget at the
end, so a notebook that is saved from there has ordinary outputs.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final

from lakeshore.base.locks import Lock
from lakeshore.cell_jobs.client.transcript import Transcript
from lakeshore.charts.controls import has_controls, script
from lakeshore.notebook.panels.busy_kernel import answer_new_pages, page_id
from lakeshore.notebook.panels.displays import Display
from lakeshore.notebook.panels.surface import ENDED_VIEWS, can_ask, shows_notices, widget_bundle
from lakeshore.notebook.render.panel import BLANK
from lakeshore.notebook.render.status_line import remark_html
from lakeshore.notebook.requests import current_request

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
