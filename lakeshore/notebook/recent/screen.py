"""Keep the list of recent jobs up to date, and carry out the clicks on its buttons.

Only the newest list is live. It becomes a static record when another list is shown, when the default plane
changes, or when the kernel exits.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from lakeshore.base import hooks
from lakeshore.base.quiet import Quiet
from lakeshore.base.text import plural
from lakeshore.errors import LakeshoreError
from lakeshore.notebook.origin import notebook_path
from lakeshore.notebook.panels.displays import publish
from lakeshore.notebook.panels.live_panel import CONFIRM_SECONDS
from lakeshore.notebook.panels.reader import thread_of
from lakeshore.notebook.panels.surface import (
    UI_THREAD,
    WidgetSurface,
    record_bundle,
    surface,
)
from lakeshore.notebook.planes import impatient
from lakeshore.notebook.recent.feed import Opened, RecentFeed
from lakeshore.operations import actions
from lakeshore.operations.recent import Submission
from lakeshore.operations.runs import ONLY_RUN, runs_of_cell
from lakeshore.planes.contract import Plane
from lakeshore.planes.default import chosen_plane
from lakeshore.planes.place import working_folder

BUSY_SECONDS, IDLE_SECONDS = 1.0, 3.0
"""Interval between polls while any listed job is unfinished, and otherwise."""
DOUBLE_CLICK_SECONDS = 0.3
"""A second click within this time does not count as a confirmation."""
_PAUSE: Final = 30.0
"""After each poll, the list pauses for at least this multiple of the processor time that the poll took."""

log = logging.getLogger(__name__)
_live: list[Screen] = []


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
