"""Hot paths of the notebook panels."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

from lakeshore import Dispatch, SyncQueue, wire
from lakeshore.notebook.panels.job_feeds import JobFeed
from lakeshore.notebook.render.sanitise import sanitise


def panel_reads_frames(n: int, folder: Path) -> float:
    """Read a backlog of 20,000 frames into a panel."""
    with closing(Dispatch(folder / "plane.sqlite")) as plane:
        id = SyncQueue("gpu", dispatch=plane).submit(1)
        plane.claim("gpu", "w")
        lines = (f"line {k} " + "x" * 60 for k in range(n * 20_000))
        plane.journal_extend(id, [frame for line in lines for frame in wire.value_frames(line)])
        plane.ack(id, "w", frame=wire.end_frame(0))
        feed, began = JobFeed(plane, id), time.perf_counter()
        while not feed.ended:
            feed.poll()
        return time.perf_counter() - began


def sanitise_malformed_html(n: int, folder: Path) -> float:
    """Sanitise 16 KB of each kind of HTML that can make a parser take quadratic time."""
    units = (
        "<b><p>x",
        "<table><tr><b><td></b></table>",
        "<div>",
        "<b ",
        "<b a='=\"",
        "<p =",
        "<!--",
        "<svg>",
    )
    began = time.perf_counter()
    for unit in units:
        sanitise(unit * (n * 16_000 // len(unit)))
    return time.perf_counter() - began
