"""The browser notification of `%%lakeshore run --notify` for a cell that waits, and so has no panel."""

from __future__ import annotations

import time

from lakeshore.notebook.panels.displays import publish
from lakeshore.notebook.panels.surface import NO_NOTICES, shows_notices
from lakeshore.operations.summary import name_of, run_time
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.queues.notice import text_of_ending


def ask_permission(id: str) -> None:
    """Let the browser ask whether it may show notifications, while the user is still looking."""
    _run_script("", id, refused=NO_NOTICES)


def notify(plane: Plane, row: JobRow) -> None:
    """Show the notification about a finished job."""
    name = name_of(plane, row["id"]) or ""
    _run_script(text_of_ending(name, [row["state"]], run_time(row, time.time())), row["id"], refused="")


def _run_script(text: str, id: str, *, refused: str) -> None:
    if shows_notices():
        from lakeshore_widgets import notice  # it may not be installed

        publish({"application/javascript": notice.script(text, id=id, refused=refused), "text/plain": ""})
