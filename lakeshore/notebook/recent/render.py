"""Render a notebook's recent jobs: the rows of the live list, and the static record. All text is escaped."""

from __future__ import annotations

import time
from collections.abc import Sequence
from html import escape
from typing import Final

from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import first_line, one_line, timestamp
from lakeshore.notebook.render.fields import LEFT
from lakeshore.notebook.render.panel import PANEL, STYLE, code_spans, counts_html, notes_html, state_html
from lakeshore.notebook.render.text import counts_text
from lakeshore.notebook.tables import Table
from lakeshore.operations.recent import Listing, Submission
from lakeshore.operations.scores import metrics_text, progress_text
from lakeshore.operations.summary import run_time_text
from lakeshore.states import State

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


def heading(listing: Listing, notebook: str) -> str:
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
