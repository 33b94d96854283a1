"""The list of recent jobs: its state, its HTML, and the clicks on its buttons. All text is escaped.

Only the newest list is live. It becomes a static record when another list is shown, when the default plane
changes, or when the kernel exits.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from html import escape
from typing import Any, Final, NamedTuple

from lakeshore.base import hooks
from lakeshore.base.quiet import Quiet
from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import first_line, one_line, plural, timestamp
from lakeshore.errors import LakeshoreError
from lakeshore.notebook import job_refs
from lakeshore.notebook.origin import notebook_path
from lakeshore.notebook.panels.displays import publish
from lakeshore.notebook.panels.live_panel import CONFIRM_SECONDS, Panel
from lakeshore.notebook.panels.reader import thread_of
from lakeshore.notebook.panels.surface import (
    UI_THREAD,
    WidgetSurface,
    record_bundle,
    surface,
)
from lakeshore.notebook.planes import impatient
from lakeshore.notebook.render.panel import (
    LEFT,
    PANEL,
    STYLE,
    code_spans,
    counts_html,
    notes_html,
    report_html,
    state_html,
)
from lakeshore.notebook.render.text import counts_text
from lakeshore.notebook.tables import Table
from lakeshore.operations import actions
from lakeshore.operations.recent import Listing, RecentJobs, Submission
from lakeshore.operations.runs import ONLY_RUN, runs_of_cell
from lakeshore.operations.scores import metrics_text, progress_text
from lakeshore.operations.summary import run_time_text
from lakeshore.operations.why import Why
from lakeshore.planes.contract import Plane
from lakeshore.planes.default import chosen_plane
from lakeshore.planes.place import working_folder
from lakeshore.states import State
from lakeshore.wire.origin import Origin

BUSY_SECONDS, IDLE_SECONDS = 1.0, 3.0
"""Interval between polls while any listed job is unfinished, and otherwise."""
DOUBLE_CLICK_SECONDS = 0.3
"""A second click within this time does not count as a confirmation."""
_PAUSE: Final = 30.0
"""After each poll, the list pauses for at least this multiple of the processor time that the poll took."""
log = logging.getLogger(__name__)
_live: list[Screen] = []
_OBSTACLES = ("no_worker", "own_workers", "old_workers", "paused", "allocation")
"""The causes of `Why` that are shown as a note."""
_WHY_SECONDS = 5.0
"""How long a cause is reused, since finding it takes several requests."""
CSS: Final = (
    ".lk-entry{display:grid;grid-template-columns:7.5em minmax(0,1fr) auto;gap:0 12px;align-items:baseline}"
    ".lk-entry>:is(.lk-title,.lk-when){white-space:nowrap;overflow:hidden;text-overflow:ellipsis}"
    ".lk-entry>.lk-title{font-weight:600;unicode-bidi:isolate}"
    ".lk-entry>.lk-when{text-align:right}"
    ".lk-entry>.lk-news{grid-column:2;font-size:12px;min-height:1.5em}"
    ".lakeshore-panel.lk-entry>.lk-id{font-size:11px;justify-self:end}"
    ".lk-entry .lk-state b{font-weight:400}"
    ".lk-entry .lk-bar{display:inline-block;width:90px;margin:0 8px 2px 0;vertical-align:middle}"
    "@container (max-width:560px){.lk-entry{grid-template-columns:auto minmax(0,1fr)}"
    ".lk-entry>.lk-when{grid-area:1/2}.lk-entry>:is(.lk-title,.lk-news,.lk-id){grid-column:1/-1}"
    ".lk-entry>.lk-news:empty{display:none}}"
)
"""The rules that the live list needs in addition to those of a panel."""
MORE: Final = (
    "`%lakeshore ls` lists all jobs, `%lakeshore status` shows the queues, and `%lakeshore help` lists the "
    "commands."
)
OPENING: Final = f'<div class="{PANEL}">For a live list of these jobs, run <code>%lakeshore</code>.</div>'
_EMPTY: Final = "To submit one, start a cell with `%%lakeshore run`."


class Screen:
    """A live list of recent jobs. Clicks arrive in any thread, and the UI thread changes the display."""

    def __init__(self, shell: Any, plane: Plane, feed: RecentFeed, surface: WidgetSurface) -> None:
        self._shell, self._plane, self._feed, self._surface = shell, plane, feed, surface
        self._thread = thread_of(plane)
        self._changes: deque[Callable[[], object]] = deque()
        """Functions that the UI thread has yet to call."""
        self._cancels: deque[Submission] = deque()
        """The submissions to cancel before the next poll."""
        self._is_polling = self._is_polled = self.over = False
        self._next_poll = self._clicked_at = time.monotonic()
        self._quiet = Quiet()
        self._shown: list[Any] = []

    def show(self) -> None:
        """Display the list, and start to update it."""
        self._surface.open(self._feed, self._on_gesture)
        UI_THREAD.add(self)

    def freeze(self) -> None:
        """Replace the list by its record. Safe to call from any thread."""
        self._later(self.close)

    def is_late(self, since: float) -> bool:
        """Return False, because no cell has to wait for the list."""
        return False

    def tick(self, now: float) -> int:
        """Update the list and return the number of messages sent. Called only by the UI thread."""
        try:
            return self._tick(now)
        except Exception as error:  # a broken list must not stop the thread that all panels share
            log.exception("the list of recent jobs stopped")
            self._feed.notes = [f"the list stopped updating: {type(error).__name__}: {error}"]
            self.close()
            return 1

    def close(self) -> None:
        """Replace the list by its record. Called only by the UI thread."""
        if not self.over:
            self.over = True
            for key in list(self._feed.opened):
                self._close_panel(key)
            self._surface.settle(self._feed)

    def _tick(self, now: float) -> int:
        feed, has_changed = self._feed, bool(self._changes)
        while self._changes and not self.over:
            self._changes.popleft()()
        if chosen_plane() is not self._plane:  # polling would open the connection to a host again
            self.close()
        if self.over:
            return 1
        if feed.confirming and now - self._clicked_at > CONFIRM_SECONDS:
            feed.confirming, has_changed = "", True
        if not self._is_polling and (self._cancels or now >= self._next_poll):
            self._is_polling = True
            if self._thread is None:
                self._poll()
            else:
                self._thread.run(self._poll)
        if not (has_changed or self._is_polled):
            return 0
        self._is_polled = False
        for key in [key for key in feed.opened if feed.find(key) is None]:
            self._close_panel(key)
        before, self._shown = self._shown, feed.parts()["rows"]()
        # The saved record lags behind. Once it has caught up, an idle list must leave the notebook unchanged.
        is_quiet = self._quiet.has_begun(feed.notes, is_active=self._shown != before)
        return 0 if is_quiet else self._surface.update(feed)

    def _poll(self) -> None:
        """Cancel the jobs that the user chose, then read the plane."""
        feed, began = self._feed, time.thread_time()
        while self._cancels:
            self._cancel(self._cancels.popleft())
        feed.poll()
        is_busy = any(each.unfinished for each in feed.listing.submissions)
        pause = max(BUSY_SECONDS if is_busy else IDLE_SECONDS, _PAUSE * (time.thread_time() - began))
        self._next_poll = time.monotonic() + pause
        self._is_polling, self._is_polled = False, True

    def _cancel(self, each: Submission) -> None:
        try:
            n = sum(actions.cancel(self._feed.plane, each.unfinished).values())
        except Exception as error:  # noqa: BLE001 - there is no cell to display the error of a click
            self._report(each.key, f"cannot cancel: {error}")
        else:
            self._report(each.key, f"cancelled {n:,} {plural(n, 'job')}" if n else "already finished")

    def _on_gesture(self, gesture: str) -> None:
        """Handle a click. This thread loads variables, as the UI thread could do so while a cell runs."""
        action, _, key = gesture.partition(" ")
        if (each := self._feed.find(key)) is None or self.over:
            return
        if action == "cancel":
            self._later(partial(self._confirm, each, time.monotonic()))
        elif action == "load":
            self._report(key, "loading\u2026")
            self._report(key, *hooks.load_on_click(self._shell, self._plane, key))
        elif (opened := self._feed.opened.get(key)) is not None and opened.button == action:
            self._later(partial(self._close_panel, key))
        else:
            try:
                self._open(each, action)
            except LakeshoreError as error:
                self._report(key, f"cannot {action}: {error}")

    def _open(self, each: Submission, button: str) -> None:
        """Open the panel of a row's jobs, or that of the runs of its cell."""
        # A static list needs no widgets.
        from lakeshore.notebook.recent.opened import open_panel

        if button == "open":
            panel, view = open_panel(self._plane, [row["id"] for row in each.rows], each.title)
        else:
            runs = runs_of_cell(self._feed.plane, each.rows[0]["id"])
            if runs is None or len(runs.ids) == 1:
                self._report(each.key, ONLY_RUN)
                return
            panel, view = open_panel(self._plane, runs.ids, runs.title)
        self._later(partial(self._add_panel, each.key, Opened(panel, view, button)))

    def _confirm(self, each: Submission, at: float) -> None:
        """Cancel on the second click, because an accidental click could discard hours of work."""
        if self._feed.confirming != each.key:
            self._feed.confirming, self._clicked_at = each.key, at
        elif at - self._clicked_at >= DOUBLE_CLICK_SECONDS:
            self._feed.confirming = ""
            self._cancels.append(each)

    def _add_panel(self, key: str, opened: Opened) -> None:
        self._close_panel(key)
        self._feed.opened[key] = opened

    def _close_panel(self, key: str) -> None:
        if key in self._feed.opened:
            self._feed.opened.pop(key).panel.freeze()

    def _report(self, key: str, *lines: str) -> None:
        self._later(partial(self._feed.reports.update, {key: list(lines)}))

    def _later(self, change: Callable[[], object]) -> None:
        self._changes.append(change)
        UI_THREAD.wake()


def show_recent(shell: Any, plane: Plane, remarks: list[str]) -> None:
    """Show the recent jobs of the shell's notebook: live if the front end has widgets, or else once."""
    feed = RecentFeed(impatient(plane), notebook_path(shell), working_folder())
    feed.remarks = remarks
    feed.poll()
    while _live:
        _live.pop().freeze()
    if isinstance(place := surface(), WidgetSurface):
        _live.append(Screen(shell, plane, feed, place))
        _live[0].show()
    else:
        publish(record_bundle(feed))


class Opened(NamedTuple):
    """A panel below a row, its view, and the name of the button that opened it."""

    panel: Panel
    view: Any
    button: str


class RecentFeed:
    """The recent jobs of a notebook, and what the user has done with each row.

    Attributes
    ----------
    listing : Listing
        The result of the last `poll`. It is replaced as a whole, so another thread may poll.
    notes : list of str
        The notes above the rows.
    remarks : list of str
        Further lines, which are no warnings and do not change.
    confirming : str
        The key of the row whose "Cancel" button waits for a second click.
    reports : dict
        For each row's key, the lines with the outcome of its last click.
    opened : dict
        For each row's key, the view that is open below it, and the button that opened it.
    """

    view = "RecentView"
    gestures = ()
    stays = has_variables = False
    id = state = ""

    def __init__(self, plane: Plane, notebook: str | None, folder: str | None) -> None:
        self.plane, self._jobs = plane, RecentJobs(plane, notebook, folder)
        self._name = Origin(path=notebook or "").notebook
        self.listing, self.notes = Listing([], is_own=True, searched=None), list[str]()
        self.remarks: list[str] = []
        self._read_at = time.time()
        self._reasons: dict[str, Why] = {}
        self._next_why = 0.0
        self.confirming = ""
        self.reports: dict[str, list[str]] = {}
        self.opened: dict[str, Opened] = {}

    def poll(self) -> None:
        """Read the current state from the plane. An error becomes a note above the previous rows."""
        try:
            self._read()
        except Exception as error:  # noqa: BLE001 - there is no cell to raise it in, and a retry may succeed
            self.notes = [f"cannot read the jobs: {error}"]

    def _read(self) -> None:
        listing, now = self._jobs.read(), time.time()
        notes = [*self._obstacles(listing), *search_notes(listing)]
        self.listing, self.notes, self._read_at = listing, notes, now

    def _obstacles(self, listing: Listing) -> list[str]:
        """Return for each queue what keeps its jobs from starting, unless they only wait for their turn."""
        rows = (row for each in listing.submissions for row in each.rows if row["state"] == State.QUEUED)
        oldest = {row["queue"]: row for row in rows}
        if time.monotonic() >= self._next_why:
            self._next_why, self._reasons = time.monotonic() + _WHY_SECONDS, {}
        for queue in oldest.keys() - self._reasons.keys():
            self._reasons[queue] = job_refs.why(self.plane, oldest[queue])
        return [
            f"{why.text.removesuffix('.')}. Run `{why.command}`" if why.command else why.text
            for queue in oldest
            if (why := self._reasons[queue]).cause in _OBSTACLES
        ]

    def find(self, key: str) -> Submission | None:
        """Return the submission of a row, or None if it is no longer listed."""
        return next((each for each in self.listing.submissions if each.key == key), None)

    def parts(self) -> dict[str, Callable[[], Any]]:
        """Map each attribute of the view to the function that renders it."""
        return {"head": self._head, "rows": self._rows, "foot": foot_html}

    def ended_parts(self) -> dict[str, Callable[[], Any]]:
        """Return the parts of a list that is no longer live, which shows the record."""
        return {"head": self.record, "rows": list, "foot": str}

    def record(self) -> str:
        """Return the static HTML record."""
        return record_html(self.listing, self._title, self.notes, self._read_at, self.remarks)

    def opening(self) -> str:
        """Return the line above the saved record, for front ends that cannot show widgets."""
        return OPENING

    def text(self) -> str:
        """Return the record as plain text."""
        return record_text(self.listing, self._title, [*self.notes, *self.remarks], self._read_at)

    @property
    def _title(self) -> str:
        return heading_of(self.listing, self._name)

    def _head(self) -> str:
        return f"<style>{CSS}</style>{head_html(self._title, self.notes, self.remarks)}"

    def _rows(self) -> list[tuple[str, str, Mapping[str, str], str, Any]]:
        listing = self.listing
        return [
            (
                each.key,
                row_html(each, self._read_at, is_own=listing.is_own),
                self._labels(each),
                report_html(self.reports[each.key]) if each.key in self.reports else "",
                self.opened[each.key].view if each.key in self.opened else None,
            )
            for each in listing.submissions
        ]

    def _labels(self, each: Submission) -> dict[str, str]:
        labels = {"open": "Open"}
        if each.origin.source:
            labels["compare"] = "Compare"
        if each.key in self.opened:
            labels[self.opened[each.key].button] = "Close"
        if each.can_load:
            labels["load"] = "Load"
        if n := len(each.unfinished):
            question = "Cancel this job?" if n == 1 else f"Cancel {n:,} jobs?"
            labels["cancel"] = question if each.key == self.confirming else "Cancel"
        return labels


def heading_of(listing: Listing, notebook: str) -> str:
    """Return the title of the list. `notebook` is the notebook's file name, or an empty string."""
    name = one_line(notebook, 80) or "this directory"
    if listing.is_own:
        return f"Recent jobs of {name}"
    return (
        f"No jobs of {name}; showing the newest of all jobs instead" if listing.submissions else "No jobs yet"
    )


def search_notes(listing: Listing) -> list[str]:
    """Return the notes about an empty or incomplete list."""
    if listing.searched is not None:
        return [f"only the newest {listing.searched:,} jobs were searched"]
    return [] if listing.submissions else [_EMPTY]


def head_html(title: str, notes: Sequence[str], remarks: Sequence[str] = ()) -> str:
    """Return the title, the remarks and the notes above the rows."""
    return f'<div class="{PANEL}"><b class="lk-name">{escape(title)}</b>{_lines_html(notes, remarks)}</div>'


def _lines_html(notes: Sequence[str], remarks: Sequence[str]) -> str:
    return "".join(f'<div class="lk-mute">{code_spans(remark)}</div>' for remark in remarks) + notes_html(
        notes
    )


def foot_html() -> str:
    """Return the line that names the related commands."""
    return f'<div class="{PANEL}" style="font-size:12px">{code_spans(MORE)}</div>'


def row_html(each: Submission, now: float, *, is_own: bool) -> str:
    """Return one row of the live list."""
    news = counts_html(each.counts) if each.is_sweep else []
    news += [escape(text) for text in _news(each, now)]
    when = " · ".join(filter(None, [run_time_text(each.seconds(now)), _day_and_time(each.submitted_at, now)]))
    title = escape(_title(each, is_own))
    id = escape(one_line(each.rows[0]["id"]))
    return (
        f'<div class="{PANEL} lk-entry" data-id="{escape(each.key)}" data-state="{each.state}">'
        f'{state_html(each.state)}<span class="lk-title">{title}</span>'
        f'<span class="lk-when lk-mute">{escape(when)}</span>'
        f'<span class="lk-news">{_bar(each)}{" · ".join(news)}</span>'
        f'<code class="lk-id">{id}</code></div>'
    )


def record_html(
    listing: Listing, title: str, notes: Sequence[str], now: float, remarks: Sequence[str] = ()
) -> str:
    """Return the static record: a table without buttons."""
    rows = "".join(
        f"<tr><td{LEFT}>{state_html(row.pop('state'))}"
        + "".join(f"<td{LEFT}>{escape(text)}" for text in row.values())
        for row in _cells(listing, now)
    )
    head = "".join(f"<th{LEFT}>{name}" for name in _COLUMNS)
    table = f'<div class="lk-scroll" tabindex="0"><table><thead><tr>{head}<tbody>{rows}</table></div>'
    return (
        f'<style>{STYLE}</style><div class="{PANEL} lk-record"><b class="lk-name">{escape(title)}</b> '
        f'<span class="lk-mute">as of {timestamp(now)[:-3]}</span>{_lines_html(notes, remarks)}'
        f"{table if rows else ''}</div>"
    )


def record_text(listing: Listing, title: str, notes: Sequence[str], now: float) -> str:
    """Return the record as plain text."""
    table = [repr(Table(_cells(listing, now), _COLUMNS))] if listing.submissions else []
    return "\n".join([title, *table, *notes, MORE])


_COLUMNS: Final = ("state", "job", "latest", "took", "submitted", "id")


def _cells(listing: Listing, now: float) -> list[dict[str, str]]:
    return [
        {
            "state": each.state,
            "job": one_line(_title(each, listing.is_own), 60),
            "latest": one_line(
                " · ".join([counts_text(each.counts)] if each.is_sweep else _news(each, now)), 64
            ),
            "took": run_time_text(each.seconds(now)),
            "submitted": timestamp(each.submitted_at)[:-3],
            "id": shorten_ids(one_line(each.rows[0]["id"])),
        }
        for each in listing.submissions
    ]


def _title(each: Submission, is_own: bool) -> str:
    title = one_line(each.title, 160) + (f" \u00d7 {len(each.rows):,}" if each.is_sweep else "")
    return title if is_own or not each.origin.notebook else f"{one_line(each.origin.notebook, 60)} · {title}"


def _news(each: Submission, now: float) -> list[str]:
    """Return the progress, the error and the latest numbers, where there are any."""
    progress = "" if each.progress is None else progress_text(each.progress, each.seconds(now))
    return [text for text in (progress, first_line(each.problem, 200), metrics_text(each.metrics)) if text]


def _fraction(each: Submission) -> float | None:
    if each.state != State.RUNNING:
        return None
    if each.is_sweep:
        return 1 - len(each.unfinished) / len(each.rows)
    return None if each.progress is None else each.progress.fraction


def _bar(each: Submission) -> str:
    if (fraction := _fraction(each)) is None:
        return ""
    return f'<span class="lk-bar" aria-hidden="true"><i style="width:{fraction:.0%}"></i></span>'


def _day_and_time(at: float, now: float) -> str:
    """Format a time as ``today 09:30``, ``yesterday 23:10`` or ``2026-05-04 12:30``."""
    day, _, clock = timestamp(at)[:-3].partition(" ")
    today = time.localtime(now)
    noon_before = time.mktime((*today[:2], today.tm_mday - 1, 12, 0, 0, 0, 0, -1))
    names = {timestamp(now)[:10]: "today", timestamp(noon_before)[:10]: "yesterday"}
    return f"{names.get(day, day)} {clock}"
