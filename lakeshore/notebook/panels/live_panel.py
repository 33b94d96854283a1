"""Panels: the live view of a job, a fan-out, a stream or a queue in a notebook.

A `Panel` reads a job through a `job_feeds.JobFeed`, is drawn by `render.panel`, and appears on a
`surface.Surface`. Each panel has its own cursor, so it does not consume another reader's values. The job
continues no matter what happens to the panel.
"""

from __future__ import annotations

import logging
import math
import sys
import threading
import time
from collections import deque
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

from IPython.core.getipython import get_ipython

from lakeshore.base import hooks
from lakeshore.base.locks import Lock
from lakeshore.base.quiet import Quiet
from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.switches import quick_switches
from lakeshore.errors import Detached, DispatchError, PlaneUnavailable, WaitTimeout
from lakeshore.notebook.panels.busy_kernel import PAGES, answer_for_panels, clicks_wait
from lakeshore.notebook.panels.displays import PanelOutputs, Subject, cell_header, publish
from lakeshore.notebook.panels.job_feeds import Feed, GroupFeed, JobFeed, queue_state
from lakeshore.notebook.panels.reader import recover, thread_of
from lakeshore.notebook.panels.surface import (
    UI_THREAD,
    CellOutputs,
    ReplacedSurface,
    Surface,
    WidgetSurface,
    is_colab,
    page_surface,
    shows_notices,
    surface,
)
from lakeshore.notebook.render.queue import queue_html, queue_text
from lakeshore.notebook.tables import say
from lakeshore.planes.contract import Plane
from lakeshore.states import TERMINAL

REDRAW_SECONDS = 1.0
"""Maximum interval between redraws, since a panel shows the elapsed time, until it becomes `Quiet`."""
LONGEST_PAUSE_SECONDS = 10.0
"""Limit for the pause after a costly update, which may have included a garbage collection of the kernel."""
LOOK_SECONDS = 0.1
"""Polling interval of `Panel.wait`."""
CATCH_UP_SECONDS = 0.3
"""How long `show` reads the backlog of a running job."""
CATCH_UP_ENDED_SECONDS = 2.0
"""How long `show` reads the backlog of a finished job."""
CATCH_UP_ALONE_SECONDS = 60.0
"""How long `show` reads a backlog if the UI thread will not read the rest."""
CONFIRM_SECONDS = 5.0
"""Time allowed for the second click that confirms an action."""
REPEAT_SECONDS = 30.0
"""How long a record may be resent. There is no limit in Colab, which displays nothing between cells."""
SETTLING = 6
"""The number of messages needed to display a record."""
PRINT_SECONDS = 0.5
"""Minimum interval between printed progress lines."""
PRINTED_LINES = 200

log = logging.getLogger(__name__)


class _Click(NamedTuple):
    """The first click on a button that needs a confirmation."""

    gesture: str
    at: float


class Panel:
    """One display of a job or a fan-out in a notebook.

    Attributes
    ----------
    id : str
        The id of the job, or of the first job of a fan-out.
    state : str
        The most recently read state: queued, running, succeeded, failed or cancelled.
    """

    def __init__(
        self, feed: Feed, surface: Surface, *, notify: str | None = None, outputs: PanelOutputs | None = None
    ) -> None:
        self._feed = feed
        self._outputs = outputs
        self._surface = surface
        self._below: CellOutputs | None = None
        self._notify = notify
        self._gestures: deque[str] = deque()
        """Button clicks and method calls that the UI thread has yet to handle."""
        self._commands: deque[str] = deque()
        """Commands to send to the plane before the next poll: "interrupt", "cancel" or "requeue"."""
        self._reports: deque[list[str]] = deque()
        """Messages about a click that the UI thread has yet to display."""
        self._settled = threading.Event()
        """Set once the static record is displayed and the panel has stopped changing."""
        self._thread = thread_of(feed.plane)
        self._polling = False
        self._feed_lock = Lock()
        self._fault: Exception | None = None
        self._next_poll = 0.0
        self._polled_at = 0.0
        self._next_draw = 0.0
        self._drawn_at = 0.0
        self._changed = True
        self._quiet = Quiet()
        self._clicked: _Click | None = None
        self._repeat_until = 0.0
        self._settled_in: dict[str, Any] | None = None
        """The header of the latest cell at the time when the record was displayed."""

    def __repr__(self) -> str:
        return f"<Panel {self.id} {self.state}>"

    def _ipython_display_(self) -> None:
        """Display nothing as the value of a cell, because `show` has already displayed the panel."""

    @property
    def id(self) -> str:
        """The id of the job, or of the first job of a fan-out."""
        return self._feed.id

    @property
    def state(self) -> str:
        """The job's state."""
        is_polled = self._surface.live and not self._settled.is_set()
        if not is_polled and not self._feed.ended:
            self._feed.poll()
        return self._feed.state

    @property
    def over(self) -> bool:
        """Whether the UI thread can stop updating this panel."""
        has_work = self._gestures or self._reports
        return self._settled.is_set() and not has_work and time.monotonic() >= self._repeat_until

    def is_late(self, since: float) -> bool:
        """Return whether the display may be older than `since`. If so, the next tick reads the plane."""
        if self._settled.is_set():
            return self._has_to_repeat()
        if self._polled_at < since:
            self._next_poll = 0.0
        return self._polled_at < since or self._feed.ended

    def freeze(self) -> None:
        """Replace the panel by a static record of its current state. The job continues."""
        self._on_gesture("freeze")

    def detach(self) -> None:
        """Stop following the job, and show how to follow it again. The job continues."""
        self._on_gesture("detach")

    def wait(self, timeout: float | None = None, on_interrupt: Literal["detach", "cancel"] = "detach") -> str:
        """Wait until the job has finished and its record is displayed, then return the job's state.

        Parameters
        ----------
        timeout : float, optional
            Maximum time to wait, in seconds. None waits indefinitely.
        on_interrupt : {"detach", "cancel"}
            Whether Ctrl-C leaves the job running or cancels it.

        Raises
        ------
        Detached
            Immediately on Ctrl-C.
        WaitTimeout
            If the job does not finish in time. The job continues.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        try:
            while self._surface.live and not self._settled.wait(LOOK_SECONDS):
                self._check(deadline)
            self._poll_until_ended(deadline)
        except KeyboardInterrupt:
            if on_interrupt == "cancel":
                self._feed.cancel()
                message = f"cancelled: to start again, run %lakeshore requeue {shorten_ids(self.id)}"
                raise Detached(message) from None
            raise Detached.of(shorten_ids(self.id)) from None
        return self._feed.state

    def _check(self, deadline: float | None) -> None:
        if deadline is not None and time.monotonic() >= deadline:
            raise WaitTimeout(
                f"timed out: the job is still {self._feed.state}. Wait again, "
                f"or cancel the job with %lakeshore cancel {shorten_ids(self.id)}"
            )

    def _poll_until_ended(self, deadline: float | None) -> None:
        """Poll from this thread if no other thread does, and print a line for each change."""
        n_printed = 0
        last = ""
        printed_at = 0.0
        while not self._feed.ended:
            changed = self._feed.poll()
            if self._feed.ended:
                break
            now = time.monotonic()
            line = self._feed.line()
            interval = PRINT_SECONDS * (1 + n_printed // 20)  # it grows after every 20 lines
            due = now - printed_at >= interval and n_printed < PRINTED_LINES
            if changed and due and line != last and not self._settled.is_set():
                sys.stdout.write(f"{line}\n")
                n_printed += 1
                last = line
                printed_at = now
            self._check(deadline)
            time.sleep(LOOK_SECONDS)
        if not self._settled.is_set():
            self._feed.end("ended")
            self._settled.set()
            self._surface.settle(self._feed)

    def show(self) -> Panel:
        """Display the live panel, or a finished job's record. Raise `UnknownInvocation` for a missing job."""
        with quick_switches():  # the job may already be computing in a thread of this process
            self._show()
        if self._surface.live and not self._settled.is_set():
            self._drawn_at = time.monotonic()
            UI_THREAD.add(self)
        return self

    def _show(self) -> None:
        began = time.monotonic()
        while True:
            self._feed.poll()
            seconds = self._catch_up_seconds()
            if self._feed.ended or not self._feed.backlog or time.monotonic() - began > seconds:
                break
        self._feed.require()
        if isinstance(self._feed, JobFeed):
            self._below = self._surface.cell_outputs(has_ended=self._feed.ended)
            if self._below is not None:
                self._feed.displays.use_outputs()
        if self._feed.ended and self._notify is None:
            self._feed.end("ended")
            self._surface.open_ended(self._feed, self._on_gesture)
            self._show_below(last=True)
            self._settled.set()
            return
        self._surface.open(self._feed, self._on_gesture)
        self._show_below()
        if self._notify is not None:
            self._surface.notify("")

    def _show_below(self, *, last: bool = False) -> int:
        """Update the job's displays below the panel, and return the number of messages sent."""
        if self._below is None or not isinstance(self._feed, JobFeed):
            return 0
        return self._below.show(self._feed.displays.outputs, last=last)

    def _catch_up_seconds(self) -> float:
        if not self._surface.live:
            return CATCH_UP_ALONE_SECONDS
        if self._feed.state in TERMINAL:
            return CATCH_UP_ENDED_SECONDS
        return CATCH_UP_SECONDS

    def _on_gesture(self, gesture: str) -> None:
        """Pass a button click or method call to the UI thread. Safe to call from any thread."""
        action, _, id = gesture.partition(" ")
        if action == "load":
            self._load(id or self.id)
            return
        if self._settled.is_set():
            if action in ("interrupt", "cancel", "detach", "freeze"):
                return
            self._gestures.append(gesture)
            if gesture == "requeue":  # the panel follows the next run
                self._repeat_until = 0.0
                self._settled.clear()
            UI_THREAD.add(self)
            return
        self._gestures.append(gesture)
        if self._surface.live:
            UI_THREAD.wake()
        elif gesture in ("freeze", "detach"):
            self._settled.set()

    def _load(self, id: str) -> None:
        """Load a job's variables in the clicking thread. The UI thread could do so while a cell runs."""
        self._report("loading\u2026")
        self._report(*hooks.load_on_click(get_ipython(), self._feed.plane, id))

    def _report(self, *lines: str) -> None:
        self._reports.append(list(lines))
        UI_THREAD.add(self)

    def tick(self, now: float) -> int:
        """Update the panel and return the number of messages sent. Called only by the UI thread."""
        try:
            if self._reports:
                self._surface.report(self._reports.popleft())
                return 1
            if self._settled.is_set():
                return self._repeat() + self._rearrange()
            self._carry_out(now)
            if self._settled.is_set():
                return SETTLING
            if self._commands or now >= self._next_poll:
                if self._thread is None:
                    self._poll()
                elif not self._polling:
                    self._polling = True
                    self._thread.run(self._poll_in_thread)
            return self._draw(now)
        except Exception as error:  # one broken panel must not stop the thread that all panels share
            if not isinstance(error, DispatchError):  # such as a closed plane, which the note explains
                log.exception("the panel of %s stopped", self.id)
            if not self._settled.is_set():
                self._feed.note(f"the panel stopped updating: {type(error).__name__}: {error}")
                self._give_up()
            return 1

    def close(self) -> None:
        """Show the record without reading the plane. Called by the UI thread when the kernel exits."""
        if not self._settled.is_set():
            self._give_up()
        self._reports.clear()
        self._repeat_until = 0.0

    def _give_up(self) -> None:
        """Show the record. Unlike a detached or frozen panel, it is renewed when a page asks for it."""
        self._settle("live")
        if self._outputs is not None:
            self._outputs.forget()

    def _carry_out(self, now: float) -> None:
        if self._clicked is not None and now - self._clicked.at > CONFIRM_SECONDS:
            self._forget_click()
        while self._gestures and not self._settled.is_set():
            gesture = self._gestures.popleft()
            is_confirmed = self._clicked is not None and self._clicked.gesture == gesture
            self._forget_click()
            if gesture == "freeze":
                self._settle("frozen")
            elif gesture == "detach":
                self._settle("detached")
            elif gesture.partition(" ")[0] not in self._feed.gestures:
                self._feed.arrange(gesture)
            else:
                self._ask_or_command(gesture, now, is_confirmed=is_confirmed)
            self._changed = True
            self._quiet = Quiet()
            self._next_draw = 0.0

    def _ask_or_command(self, gesture: str, now: float, *, is_confirmed: bool) -> None:
        """Queue a button's command, or ask for a second click if the command needs a confirmation."""
        question = self._feed.question(gesture)
        if question and not is_confirmed:
            # An accidental click could discard hours of work.
            self._clicked = _Click(gesture, now)
            self._surface.label(gesture, question)
        else:
            self._commands.append(gesture)

    def _rearrange(self) -> int:
        """Sort, page or choose the plot of a finished panel, and return the number of messages sent."""
        if not self._gestures:
            return 0
        while self._gestures:
            self._feed.arrange(self._gestures.popleft())
        self._surface.rearrange(self._feed)
        return SETTLING

    def _forget_click(self) -> None:
        if self._clicked is not None:
            self._surface.label(self._clicked.gesture, "")
            self._clicked = None

    def _poll_in_thread(self) -> None:
        with self._feed_lock:
            try:
                self._poll()
            except Exception as error:  # noqa: BLE001 - `_draw` raises it, in the UI thread
                self._fault = error
            self._polling = False

    def _poll(self) -> None:
        """Send the commands to the plane, then read the job."""
        now = time.monotonic()
        used = time.thread_time()
        try:
            while self._commands:
                action, _, id = self._commands[0].partition(" ")
                if action == "cancel":
                    self._feed.cancel()
                elif action == "interrupt":
                    if reasons := self._feed.interrupt(id):
                        self._report(*reasons)
                else:
                    self._feed.requeue()
                self._commands.popleft()  # only now, so that a command is sent again after an outage
            changed = self._feed.poll()
            self._changed = self._changed or changed
        except PlaneUnavailable as error:
            self._feed.note(f"the plane is unavailable, retrying: {error}")
            self._next_poll = now + REDRAW_SECONDS
            self._changed = True
            return
        finally:
            self._polled_at = now
        n_waiting = 0 if self._thread is None else self._thread.n_waiting
        n_panels = 1 + n_waiting
        seconds = time.monotonic() - now
        # Most of the time may go to round trips, or to waiting for a lock or the GIL, which burdens nobody.
        longest = seconds + REDRAW_SECONDS + n_panels * self._pause_after(time.thread_time() - used)
        self._next_poll = now + min(n_panels * self._feed.pause * seconds, longest)

    def _pause_after(self, cpu_seconds: float) -> float:
        return min(self._feed.pause * cpu_seconds, cpu_seconds + LONGEST_PAUSE_SECONDS)

    def _draw(self, now: float) -> int:
        if not self._feed_lock.acquire(blocking=False):
            return 0  # the polling thread is updating the feed
        try:
            if self._fault is not None:
                raise self._fault
            if self._feed.ended and not self._commands:
                if self._notify is not None:  # before the record replaces the view
                    self._surface.notify(self._feed.notice(self._notify))
                    self._notify = None
                    return 1
                self._settle("ended")
                return SETTLING
            if now < self._next_draw or (not self._changed and now - self._drawn_at < REDRAW_SECONDS):
                return 0
            used = time.thread_time()  # CPU time, since waiting for a busy cell costs nothing
            is_quiet = self._quiet.has_begun(
                self._feed.news, self._feed.panel.notes, clicks_wait(get_ipython())
            )
            n_messages = 0 if is_quiet else self._surface.update(self._feed)
            n_messages += self._show_below()
            self._next_draw = now + self._pause_after(time.thread_time() - used)
            if n_messages or is_quiet or not self._changed:
                self._changed = False
                self._drawn_at = now
            return n_messages
        finally:
            self._feed_lock.release()

    def _settle(self, how: str) -> None:
        """Show the static record."""
        try:
            self._feed.end(how)
            self._settled_in = cell_header()
            self._show_below(last=True)
            self._surface.settle(self._feed)
            seconds = math.inf if is_colab() else REPEAT_SECONDS
            self._repeat_until = time.monotonic() + seconds
        finally:
            self._settled.set()

    def _repeat(self) -> int:
        """Resend the record while the next cell runs.

        A headless runner receives messages only while a cell runs, so it would save the notebook without a
        record that was sent between two cells.
        """
        if not self._has_to_repeat():
            return 0
        try:
            self._surface.settle(self._feed)
        finally:
            self._repeat_until = 0.0
        return 1

    def _has_to_repeat(self) -> bool:
        return time.monotonic() < self._repeat_until and cell_header() != self._settled_in


def show_jobs(
    plane: Plane,
    ids: str | Sequence[str],
    *,
    name: str | None = None,
    since: int = -1,
    text: bool = False,
    waits: bool = False,
    notify: str | None = None,
    rank: str | None = None,
) -> Panel:
    """Show a job, a topic, or a fan-out of jobs: live until they finish, then as a static record.

    Parameters
    ----------
    name : str, optional
        The name to display. Defaults to the job's name.
    since : int
        For a single job, show only the values after this cursor. -1 shows all values of the current attempt.
    text : bool
        Display plain text instead of a widget.
    waits : bool
        Whether the cell will call `Panel.wait`. Otherwise Colab may not display updates.
    notify : str, optional
        Show a browser notification with this name when all jobs have finished. Requires `shows_notices`.
    rank : str, optional
        For several jobs, put the best one first by its ``"last"`` or its ``"best"`` value.

    Raises
    ------
    UnknownInvocation
        If a job does not exist and there is no topic with that name.
    """
    if isinstance(ids, str):
        ids = [ids]
    recover(plane)
    place: Surface | None = None
    if is_colab():
        hint = f"Colab may not update the panel between cells. Use %lakeshore stream {ids[0]} --wait"
        if waits:
            hint = "Colab does not show background updates, so this cell draws the panel while it waits"
            place = ReplacedSurface(text=text)
        say([hint])
    place = place or surface(text=text)
    place.waits = waits
    return _open(plane, place, PanelOutputs(Subject(tuple(ids), name, since, rank, text)), notify)


def renew_panel(plane: Plane, outputs: PanelOutputs) -> Panel:
    """Open a panel in the place of one that a page shows from an earlier kernel."""
    recover(plane)
    place = ReplacedSurface(text=True) if outputs.subject.text else page_surface()
    return _open(plane, place, outputs, None)


def _open(plane: Plane, place: Surface, outputs: PanelOutputs, notify: str | None) -> Panel:
    subject = outputs.subject
    if len(subject.ids) == 1:
        has_buttons = isinstance(place, WidgetSurface)
        (id,) = subject.ids
        feed: Feed = JobFeed(plane, id, name=subject.name, since=subject.since, offers_load=has_buttons)
    else:
        feed = GroupFeed(plane, subject.ids, name=subject.name, rank=subject.rank)
    if place.live and PAGES.serve(getattr(get_ipython(), "kernel", None)):
        place.record_in(outputs)
    if isinstance(place, WidgetSurface) and shows_notices():  # as in JupyterLab, and unlike in VS Code
        answer_for_panels()
    return Panel(feed, place, notify=notify, outputs=outputs).show()


def show_stream(stream: Any) -> Panel:
    """Show the job of a `Stream` without consuming the stream."""
    return show_jobs(stream.plane, stream.id)


def show_queue(queue: Any) -> None:
    """Show a snapshot of a queue: job counts by state, the newest jobs, and the workers."""
    now = time.time()
    state = queue_state(queue.plane, queue.name, now)
    publish({"text/html": queue_html(state, now), "text/plain": queue_text(state, now)})
