"""Render the status line of a cell."""

from __future__ import annotations

import html
import re
from collections.abc import Iterable
from typing import Final

from lakeshore.base.short_ids import shorten_ids
from lakeshore.notebook.notes import Remark
from lakeshore.notebook.tables import NO_MATH
from lakeshore.states import State

# Text inherits its colour, because VS Code defines the ``--jp-*`` colours with light values in every theme.
_LINE: Final = "font:12px/1.5 var(--jp-ui-font-family,system-ui,sans-serif);opacity:.85"
_NOTE: Final = "border-left:3px solid #b45309;padding-left:8px"
_COLOURS: Final = {State.SUCCEEDED: "#2e8b57", State.FAILED: "#d32f2f", State.RUNNING: "#3b74d8"}
_UNLESS_REPLACED: Final = (
    "<style>@keyframes lk-fresh{from,to{visibility:hidden;height:0}}.lk-stale{animation:lk-fresh 10s}</style>"
)
"""Hides a note for ten seconds. Every update starts that time again, so only a frozen line shows the note."""


def note_html(note: str) -> str:
    """Return a sentence below the line. It is a warning unless it is a `Remark`."""
    style = "" if isinstance(note, Remark) else _NOTE
    text = re.sub(r"`([^`]+)`", r"<code>\1</code>", html.escape(shorten_ids(note)))
    return f'<div style="{style}">{text}</div>'


def stale_html(note: str) -> str:
    """Return a warning that only appears once the line is no longer updated, as in a saved notebook."""
    return f'{_UNLESS_REPLACED}<div class="lk-stale">{note_html(note)}</div>'


def block_html(content: str) -> str:
    """Return the element that contains a line and its notes."""
    inner = f'<div class="{NO_MATH}">{content}</div>'
    return f'<div class="lakeshore-run" role="status" style="{_LINE}">{inner}</div>'


def remark_html(text: str) -> str:
    """Return one sentence in the style of a status line."""
    return block_html(note_html(Remark(text)))


def line_html(state: State, line: str, notes: Iterable[str]) -> str:
    """Return a line with the dot of its state, and its notes."""
    dot = f'<span style="color:{_COLOURS.get(state, "inherit")}">●</span>'
    return f"{dot} {html.escape(shorten_ids(line))}{''.join(map(note_html, notes))}"
