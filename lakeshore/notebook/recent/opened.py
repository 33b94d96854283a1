"""The panel that opens below a row of the list."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import lakeshore_widgets

from lakeshore.notebook.panels.displays import Display
from lakeshore.notebook.panels.job_feeds import Feed, GroupFeed, JobFeed
from lakeshore.notebook.panels.live_panel import Panel
from lakeshore.notebook.panels.reader import recover
from lakeshore.notebook.panels.surface import Drawn, WidgetSurface
from lakeshore.planes.contract import Plane


class _NoDisplay(Display):
    """A display that is not added to any cell."""

    def show(self, bundle: dict[str, Any], metadata: dict[str, Any] | None = None) -> None:
        pass

    def replace(
        self, bundle: dict[str, Any], metadata: dict[str, Any] | None = None, *, last: bool = False
    ) -> None:
        pass

    def sibling(self) -> Display:
        return self


class _InnerSurface(WidgetSurface):
    """A view that is shown inside another widget, and is not saved with the notebook."""

    def __init__(self) -> None:
        super().__init__(lakeshore_widgets)
        self._display = self._stand_in = _NoDisplay()

    def cell_outputs(self, *, has_ended: bool) -> None:
        return None

    @property
    def view(self) -> Any:
        return self._view

    def open_ended(self, feed: Drawn, on_gesture: Callable[[str], None]) -> None:
        self.open(feed, on_gesture)
        self.settle(feed)


def open_panel(plane: Plane, ids: list[str], title: str) -> tuple[Panel, Any]:
    """Start the panel of a job, a sweep or the runs of a cell, and return it with its view."""
    recover(plane)
    surface = _InnerSurface()
    feed: Feed = GroupFeed(plane, ids, name=title) if len(ids) > 1 else JobFeed(plane, ids[0])
    return Panel(feed, surface).show(), surface.view
