"""The state of the list of recent jobs, in the form that a `WidgetSurface` displays."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from lakeshore.notebook import job_refs
from lakeshore.notebook.panels.live_panel import Panel
from lakeshore.notebook.recent import render
from lakeshore.notebook.render.panel import report_html
from lakeshore.operations.recent import Listing, RecentJobs, Submission
from lakeshore.operations.why import Why
from lakeshore.planes.contract import Plane
from lakeshore.states import State
from lakeshore.wire.origin import Origin

_OBSTACLES = ("no_worker", "own_workers", "old_workers", "paused", "allocation")
"""The causes of `Why` that are shown as a note."""
_WHY_SECONDS = 5.0
"""How long a cause is reused, since finding it takes several requests."""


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
        notes = [*self._obstacles(listing), *render.search_notes(listing)]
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
        return {"head": self._head, "rows": self._rows, "foot": render.foot_html}

    def ended_parts(self) -> dict[str, Callable[[], Any]]:
        """Return the parts of a list that is no longer live, which shows the record."""
        return {"head": self.record, "rows": list, "foot": str}

    def record(self) -> str:
        """Return the static HTML record."""
        return render.record_html(self.listing, self._title, self.notes, self._read_at, self.remarks)

    def opening(self) -> str:
        """Return the line above the saved record, for front ends that cannot show widgets."""
        return render.OPENING

    def text(self) -> str:
        """Return the record as plain text."""
        return render.record_text(self.listing, self._title, [*self.notes, *self.remarks], self._read_at)

    @property
    def _title(self) -> str:
        return render.heading(self.listing, self._name)

    def _head(self) -> str:
        return f"<style>{render.CSS}</style>{render.head_html(self._title, self.notes, self.remarks)}"

    def _rows(self) -> list[tuple[str, str, Mapping[str, str], str, Any]]:
        listing = self.listing
        return [
            (
                each.key,
                render.row_html(each, self._read_at, is_own=listing.is_own),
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
