"""The surfaces on which panels appear (widget, replaced HTML or text, printed text), and the UI thread.

The UI thread owns every widget: once a widget is displayed, no other thread changes it. The thread runs in an
empty context, so that widget messages are attributed to whichever cell is running.
"""

from __future__ import annotations

import atexit
import contextvars
import math
import os
import sys
import threading
import time
import uuid
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, Protocol

from IPython.core.getipython import get_ipython

from lakeshore.base.locks import Lock
from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.switches import quick_switches
from lakeshore.notebook.panels import busy_kernel
from lakeshore.notebook.panels.allowance import Allowance, Clocks
from lakeshore.notebook.panels.displays import Display as Display
from lakeshore.notebook.panels.displays import PanelOutputs
from lakeshore.notebook.panels.displays import publish as publish
from lakeshore.notebook.render.panel import BLANK, STYLE, hiding, report_html, stand_in_html
from lakeshore.states import State
from lakeshore.worker import output
from lakeshore.worker.display import Formatted, plain, size_of

TICK_SECONDS = 0.1
FIRST_TICK_SECONDS = 0.025
"""A new job's first value and the effect of a click come soon, so the ticks after those start this short."""
MESSAGES_PER_SECOND = 50
"""Limit for all panels together. A browser needs 5 to 10 ms for each message, and queues the rest."""
BYTES_PER_SECOND = 80_000
"""Limit for each part of a panel, such as its table. A larger part is updated less often."""
PLOT_SECONDS = 0.5
"""Minimum interval between updates of the plots, and of the folded details."""
SPARING_PLOT_SECONDS = 1.4
SPARING_STAND_IN_SECONDS = 5.0
"""Minimum intervals for the most expensive parts while the panels would slow down a job or a cell."""
HTML_SECONDS = 0.9
"""Interval between updates of a display that is replaced as a whole. An idle panel redraws every second."""
STAND_IN_SHARE = 0.1
"""A stand-in's maximum lag, as a fraction of the panel's age."""
STAND_IN_SECONDS = 30.0
"""A stand-in's maximum lag, in seconds."""
STAND_IN_BYTES = 20_000
"""Limit for one stand-in, in bytes per second."""
STAND_INS_SECONDS = 0.25
"""Interval between any two stand-in updates, since each stylesheet makes the browser restyle the page."""
CATCH_UP_SECONDS = 1.0
"""How long the end of a cell may wait for the panels to catch up."""
NO_NOTICES = "Notifications are blocked. Allow them in the browser's settings, or set LAKESHORE_NOTIFY."
ENDED_VIEWS = 32
"""How many widgets of finished jobs stay open, so that a reloaded page can still display them."""
REPLACE_SECONDS: Final = 0.5
"""The pause for each output that has been replaced. A browser draws a chart again from the start."""
OUTPUT_BYTES_PER_SECOND: Final = 1_000_000
"""The limit for replaced outputs."""
_NOTHING: Final = Formatted(BLANK, {})


class Updated(Protocol):
    """An object that the UI thread updates.

    `tick` returns the number of messages sent, and `close` freezes the display. `is_late` returns whether the
    display may be older than the given time. If so, the next tick displays the current state.
    """

    @property
    def over(self) -> bool: ...  # noqa: D102
    def is_late(self, since: float) -> bool: ...  # noqa: D102
    def tick(self, now: float) -> int: ...  # noqa: D102
    def close(self) -> None: ...  # noqa: D102


class Drawn(Protocol):
    """An object that a surface displays. `job_feeds.JobFeed` describes the members."""

    @property
    def id(self) -> str: ...  # noqa: D102
    @property
    def state(self) -> str: ...  # noqa: D102
    @property
    def view(self) -> str: ...  # noqa: D102
    @property
    def gestures(self) -> Sequence[str]: ...  # noqa: D102
    @property
    def stays(self) -> bool: ...  # noqa: D102
    @property
    def has_variables(self) -> bool: ...  # noqa: D102
    def parts(self) -> dict[str, Callable[[], Any]]: ...  # noqa: D102
    def ended_parts(self) -> dict[str, Callable[[], Any]]: ...  # noqa: D102
    def opening(self) -> str: ...  # noqa: D102
    def record(self) -> str: ...  # noqa: D102
    def text(self) -> str: ...  # noqa: D102


class UiThread:
    """The thread that updates all panels. It starts with the first panel and exits after the last."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._panels: list[Updated] = []
        self._thread: threading.Thread | None = None
        self._wake = threading.Event()
        self._stopping = False
        self._events: Any = None
        """The event manager of the shell that calls `catch_up`."""
        self.is_sparing = False
        """Whether the current update takes time from a thread that computes, beyond the `Allowance`."""

    @property
    def n_panels(self) -> int:
        """The number of live panels."""
        return len(self._panels)

    def add(self, panel: Updated) -> None:
        """Keep updating a panel until its `over` property is true."""
        with self._lock:
            shell = get_ipython()
            if shell is not None:
                # Register on every call, since Ctrl-C may have interrupted an earlier one. IPython ignores
                # a callback that is already registered.
                self._events = shell.events
                self._events.register("post_run_cell", self.catch_up)
            if panel not in self._panels:
                self._panels.append(panel)
            if self._thread is None or not self._thread.is_alive():
                self._stopping = False
                self._thread = threading.Thread(
                    target=contextvars.Context().run, args=(self._run,), name="lakeshore-panels", daemon=True
                )
                self._thread.start()
        self._wake.set()

    def catch_up(self, _result: object = None) -> None:
        """Delay the end of a cell until all panels are current, if the front end ignores later updates."""
        began = time.monotonic()
        if can_ask(get_ipython()) and not is_colab():
            return
        while time.monotonic() - began < CATCH_UP_SECONDS:
            with self._lock:
                panels = list(self._panels)
            # Ask every panel, without stopping at the first: `is_late` also schedules the update.
            late = [panel for panel in panels if panel.is_late(began)]
            if not late:
                return
            self._wake.set()
            time.sleep(0.01)

    def wake(self) -> None:
        """Update the panels now."""
        self._wake.set()

    def shutdown(self, timeout: float = 2.0) -> None:
        """Freeze every panel and stop the thread, waiting at most `timeout` seconds."""
        with self._lock:
            thread = self._thread
            self._stopping = True
            if self._events is not None:
                with suppress(ValueError):  # Ctrl-C interrupted `add` before the callback was registered
                    self._events.unregister("post_run_cell", self.catch_up)
                self._events = None
        self._wake.set()
        if thread is not None and thread.is_alive() and thread is not threading.current_thread():
            thread.join(timeout)

    def _run(self) -> None:
        allowance = Allowance(_clocks())
        tick = FIRST_TICK_SECONDS
        while True:
            began = time.monotonic()
            self._wake.clear()
            with self._lock:
                panels = list(self._panels)
                stopping = self._stopping
            n_messages = 0
            n_updated = 0
            with quick_switches():
                for panel in panels:
                    if stopping or self._stopping:
                        panel.close()
                    elif n_messages < TICK_SECONDS * MESSAGES_PER_SECOND:
                        n_messages += panel.tick(time.monotonic())
                        n_updated += 1
            with self._lock:
                # Panels that were skipped in this round go first in the next.
                panels = [*self._panels[n_updated:], *self._panels[:n_updated]]
                self._panels = [panel for panel in panels if not panel.over]
                if not self._panels:
                    self._thread = None
                    return
            pause = max(tick, n_messages / MESSAGES_PER_SECOND) - (time.monotonic() - began)
            self._wait_for_turn(max(0.01, pause), allowance)
            tick = FIRST_TICK_SECONDS if self._wake.is_set() else min(2 * tick, TICK_SECONDS)

    def _wait_for_turn(self, seconds: float, allowance: Allowance) -> None:
        """Wait for `seconds`, and then for a tick that the allowance permits. `wake` ends both waits."""
        while True:
            if self._wake.wait(seconds):
                allowance.renew()
                break
            if allowance.allows(_clocks()):
                break
            seconds = TICK_SECONDS
        self.is_sparing = allowance.is_spent


def _clocks() -> Clocks:
    return Clocks(time.monotonic(), time.thread_time(), time.process_time())


UI_THREAD = UiThread()
atexit.register(UI_THREAD.shutdown)


def widget_bundle(widget: Any) -> dict[str, Any]:
    """Return the MIME bundle that refers to a widget."""
    reference = {"model_id": widget.model_id, "version_major": 2, "version_minor": 0}
    return {"application/vnd.jupyter.widget-view+json": reference}


def record_bundle(feed: Drawn) -> dict[str, Any]:
    """Return the static record as a MIME bundle."""
    return {"text/html": feed.record(), "text/plain": feed.text()}


def _text_bundle(feed: Drawn) -> dict[str, Any]:
    return {"text/plain": feed.text()}


class Surface:
    """A panel that is printed once and never updated, in a terminal, a script or a shell without a kernel."""

    live = False
    """Whether the UI thread can update this surface."""
    waits = False
    """Whether the cell waits for the job."""
    _display: Display | None = None
    _has_page = False
    """Whether a page accepts new outputs after their cell has finished, unlike runners and Voila."""

    def record_in(self, outputs: PanelOutputs) -> None:
        """Mark and record the panel's outputs, so that a page can ask for them. Call it before `open`."""
        if self._display is not None:
            self._display.outputs = outputs

    def cell_outputs(self, *, has_ended: bool) -> CellOutputs | None:
        """Return the outputs below the panel, or None if the front end would drop those that come later."""
        if self._display is None or not (has_ended or self.waits or self._has_page):
            return None
        return CellOutputs(self._display.sibling)

    def open(self, feed: Drawn, on_gesture: Callable[[str], None]) -> None:
        """Display the panel for the first time. `on_gesture` is called with the name of a clicked button."""
        bundle = record_bundle(feed)
        if not self.waits:
            note = (
                f"this is a snapshot; follow the job with `%lakeshore stream {shorten_ids(feed.id)} --wait`"
            )
            bundle["text/plain"] += f"\n{note}"
        publish(bundle)

    def update(self, feed: Drawn) -> int:
        """Display the current state and return the number of messages sent. Called by the UI thread."""
        return 0

    def label(self, gesture: str, text: str) -> None:
        """Change the label of a button. ``""`` restores the default."""

    def report(self, lines: Sequence[str]) -> None:
        """Display the outcome of a click, replacing the previous report. The record does not include it."""

    def notify(self, text: str) -> None:
        """Show a browser notification. If `text` is empty, only ask for permission to show notifications."""

    def settle(self, feed: Drawn) -> None:
        """Display the final static record."""
        publish(record_bundle(feed))

    def rearrange(self, feed: Drawn) -> None:
        """Redisplay a finished panel after the user sorted it, turned a page or chose a metric."""

    def open_ended(self, feed: Drawn, on_gesture: Callable[[str], None]) -> None:
        """Display a job that has already finished."""
        show = publish if self._display is None else self._display.show
        show(record_bundle(feed))


class ReplacedSurface(Surface):
    """A display that is replaced once per second: HTML without ipywidgets, or text with ``--text``."""

    live = True
    _display: Display

    def __init__(self, *, text: bool = False) -> None:
        self._bundle = _text_bundle if text else record_bundle
        self._is_text = text
        self._display = Display()
        self._next = 0.0
        self._last: dict[str, Any] = {}

    def cell_outputs(self, *, has_ended: bool) -> CellOutputs | None:
        """Return the outputs below the panel. A panel of plain text has none."""
        return None if self._is_text else super().cell_outputs(has_ended=has_ended)

    def open(self, feed: Drawn, on_gesture: Callable[[str], None]) -> None:
        """Display the current record, which has no buttons."""
        self._next = time.monotonic() + HTML_SECONDS
        self._display.show(self._bundle(feed))

    def open_ended(self, feed: Drawn, on_gesture: Callable[[str], None]) -> None:
        """Display the record in the same form as a live one."""
        self.open(feed, on_gesture)

    def update(self, feed: Drawn) -> int:
        """Replace the display if it has changed. Larger displays are replaced less often."""
        if time.monotonic() < self._next:
            return 0
        bundle = self._bundle(feed)
        if bundle == self._last:
            return 0
        n_bytes = sum(len(part) for part in bundle.values())
        self._next = time.monotonic() + max(HTML_SECONDS, n_bytes / BYTES_PER_SECOND)
        self._last = bundle
        self._display.replace(bundle)
        return 1

    def settle(self, feed: Drawn) -> None:
        """Replace the display for the last time."""
        self._display.replace(self._bundle(feed), last=True)


class WidgetSurface(Surface):
    """A `lakeshore_widgets` view that is replaced by the static record when the job finishes.

    If a saved widget's kernel is gone, the front end shows "model not found" instead of the whole output. A
    second output, the stand-in, therefore holds a recent record that is saved with the notebook. Stylesheets
    hide the stand-in while the widget is alive, and hide the error message otherwise.

    After the job finishes, the widget stays open and also shows the record, because a reloaded page has lost
    the display ids and shows the widget again. The widget is not replaced at all for a failed job ("Run
    again"), a cell with variables to load, a job with more plots than its record shows, or a sweep (which can
    be sorted).
    """

    live = True
    _display: Display
    _stand_ins_at = 0.0

    def __init__(self, widgets: Any) -> None:
        self._widgets = widgets
        self._has_page = not _is_voila() and not is_colab()
        self._arranged: dict[str, Any] = {}
        self._display = Display()
        self._stand_in = self._display.sibling()
        self._key = uuid.uuid4().hex[:8]
        """Connects the view with its own stand-in, so that the view hides no other."""
        self._view: Any = None
        self._due: dict[str, float] = {}
        """The earliest time at which each part may be sent again."""
        self._stand_in_at = 0.0
        self._sent_stand_in_at = -math.inf
        self._opened_at = 0.0

    def open(self, feed: Drawn, on_gesture: Callable[[str], None]) -> None:
        """Display the widget, with HTML and text fallbacks for front ends that cannot show widgets."""
        css = STYLE + hiding(self._key)
        view_class = getattr(self._widgets, feed.view)
        self._view = view_class(css=css, gestures=feed.gestures)
        self._view.on_gesture(on_gesture)
        busy_kernel.listen(getattr(get_ipython(), "kernel", None))
        self._send(feed.parts())
        if feed.has_variables:
            self._view.offer_load()
        fallbacks = {"text/html": feed.opening(), "text/plain": feed.text()}
        self._display.show(widget_bundle(self._view) | fallbacks)
        self._stand_in.show(BLANK)
        self._opened_at = time.monotonic()
        self._stand_in_at = self._opened_at + HTML_SECONDS

    def open_ended(self, feed: Drawn, on_gesture: Callable[[str], None]) -> None:
        """Display the record, or the view if its buttons are still useful."""
        if feed.stays:
            self.open(feed, on_gesture)
            self.settle(feed)
        else:
            super().open_ended(feed, on_gesture)

    def update(self, feed: Drawn) -> int:
        """Send the parts that have changed. Larger parts are sent less often."""
        now = time.monotonic()
        if self in _ENDED:  # the job runs again
            _ENDED.remove(self)
            self._view.resume()
        self._view.show_waiting(clicks_wait=busy_kernel.clicks_wait(get_ipython()))
        n_messages = self._send(feed.parts())
        if feed.has_variables:
            self._view.offer_load()
        is_spared = UI_THREAD.is_sparing and now < self._sent_stand_in_at + SPARING_STAND_IN_SECONDS
        if now >= max(self._stand_in_at, WidgetSurface._stand_ins_at) and not is_spared:
            self._sent_stand_in_at = now
            bundle = self._hidden_record(feed)
            self._stand_in.replace(bundle)
            turn = HTML_SECONDS * max(1, UI_THREAD.n_panels)  # the panels share one update per interval
            pause = min(STAND_IN_SECONDS, max(turn, STAND_IN_SHARE * (now - self._opened_at)))
            self._stand_in_at = now + max(pause, len(bundle["text/html"]) / STAND_IN_BYTES)
            WidgetSurface._stand_ins_at = now + STAND_INS_SECONDS
            n_messages += 1
        return n_messages

    def _send(self, parts: dict[str, Callable[[], Any]]) -> int:
        """Send the parts that have changed and are due, and return how many were sent."""
        now = time.monotonic()
        plot_seconds = SPARING_PLOT_SECONDS if UI_THREAD.is_sparing else PLOT_SECONDS
        n_sent = 0
        for name, make in parts.items():
            if now < self._due.get(name, 0.0):
                continue
            part = make()
            if part == getattr(self._view, name):
                continue
            setattr(self._view, name, part)
            n_sent += 1
            if isinstance(part, str):
                least = plot_seconds if name in ("plot", "details") else 0.0
                self._due[name] = now + max(least, len(part) / BYTES_PER_SECOND)
        return n_sent

    def label(self, gesture: str, text: str) -> None:
        """Change the label of a button. ``""`` restores the default."""
        self._view.label(gesture, text)

    def report(self, lines: Sequence[str]) -> None:
        """Show the lines below the buttons."""
        self._view.report(report_html(lines))

    def notify(self, text: str) -> None:
        """Show a browser notification through the view."""
        self._view.notify(text, refused=NO_NOTICES)

    def settle(self, feed: Drawn) -> None:
        """Replace the view by the record, or keep the view if its buttons are still useful."""
        self._due.clear()
        self._send(feed.ended_parts())
        if feed.has_variables:
            self._view.offer_load()
        # Do this first: replacing the display may render the view again and repeat its notification.
        if feed.state == State.FAILED:
            self._view.offer_again()
        else:
            self._view.retire()
        if feed.stays:
            # If the view cannot be shown, the stand-in has all the information.
            self._display.replace({**widget_bundle(self._view), "text/plain": ""}, last=True)
            self._stand_in.replace(self._hidden_record(feed), last=True)
        else:
            self._display.replace(record_bundle(feed), last=True)
            self._stand_in.replace(BLANK, last=True)
        if self not in _ENDED:
            _ENDED.append(self)
        if len(_ENDED) > ENDED_VIEWS:
            _ENDED.popleft().close()

    def rearrange(self, feed: Drawn) -> None:
        """Redisplay a finished panel after the user sorted it, turned a page or chose a metric."""
        self._due.clear()
        self._send(feed.ended_parts())
        record = self._hidden_record(feed)
        if record != self._arranged:  # a slider does not change it
            self._arranged = record
            self._stand_in.replace(record, last=True)

    def _hidden_record(self, feed: Drawn) -> dict[str, Any]:
        bundle = record_bundle(feed)
        return {**bundle, "text/html": stand_in_html(bundle["text/html"], self._key)}

    def close(self) -> None:
        """Close the widget. The record remains."""
        self._view.close()


_ENDED: deque[WidgetSurface] = deque()


def shutdown() -> None:
    """Stop all live panels and the UI thread (waiting up to 2 seconds), and close finished widgets."""
    UI_THREAD.shutdown()
    while _ENDED:
        _ENDED.popleft().close()


def can_ask(shell: Any) -> bool:
    """Return whether a user can answer `input`, unlike in scripts or runners such as nbclient."""
    kernel = getattr(shell, "kernel", None)
    if kernel is None:
        return sys.stdin.isatty()
    return bool(getattr(kernel, "_allow_stdin", True))


def is_colab() -> bool:
    """Return whether a user is running this cell in Colab, which may show updates only while a cell runs."""
    shell = get_ipython()
    is_runner = getattr(shell, "kernel", None) is not None and not can_ask(shell)
    return "google.colab" in sys.modules and not is_runner and output.sink() is None


def _is_voila() -> bool:
    return os.environ.get("SERVER_SOFTWARE", "").startswith("voila")


def shows_notices(*, text: bool = False) -> bool:
    """Return whether panels can show browser notifications, which VS Code's and Colab's iframes block."""
    is_framed = is_colab() or "VSCODE_PID" in os.environ
    return not is_framed and isinstance(surface(text=text), WidgetSurface)


def surface(*, text: bool = False) -> Surface:
    """Return the best available surface: a widget, HTML or printed text. `text` forces plain text."""
    shell = get_ipython()
    if getattr(shell, "kernel", None) is None or output.sink() is not None:  # a job prints to its log
        return Surface()
    if text:
        return ReplacedSurface(text=True)
    # Voila runs a notebook like a headless runner, but shows the widgets to a user.
    has_page = can_ask(shell) or _is_voila()
    return page_surface() if has_page else ReplacedSurface()


def page_surface() -> Surface:
    """Return the best surface for a page that a user looks at."""
    try:
        import lakeshore_widgets
    except ImportError:
        return ReplacedSurface()
    return WidgetSurface(lakeshore_widgets)


# The outputs below a panel, in which Jupyter's own renderers draw a job's displays. A kernel cannot remove
# one output of a cell. An output that is no longer needed therefore becomes blank, and the next display takes
# its place.


class CellOutputs:
    """Keeps the outputs of a cell equal to a list of bundles. `make` returns a new display in that cell."""

    def __init__(self, make: Callable[[], Display]) -> None:
        self._make = make
        self._displays: list[Display] = []
        self._shown: list[Formatted] = []
        self._due_at = 0.0

    def show(self, outputs: Sequence[Formatted], *, last: bool = False) -> int:
        """Send the outputs that have changed, and return their number. `last` marks the final state."""
        wanted = [*outputs, *[_NOTHING] * (len(self._shown) - len(outputs))]
        changed = [n for n, shown in enumerate(self._shown) if wanted[n] is not shown and wanted[n] != shown]
        if changed and not last and time.monotonic() < self._due_at:
            return 0
        for n in changed:
            self._displays[n].replace(plain(wanted[n].data), plain(wanted[n].metadata), last=last)
        if changed:
            n_bytes = sum(size_of(wanted[n].data) for n in changed)
            self._due_at = (
                time.monotonic() + REPLACE_SECONDS * len(changed) + n_bytes / OUTPUT_BYTES_PER_SECOND
            )
        added = wanted[len(self._shown) :]
        for each in added:
            display = self._make()
            display.show(plain(each.data), plain(each.metadata))
            self._displays.append(display)
        self._shown = wanted
        return len(changed) + len(added)
