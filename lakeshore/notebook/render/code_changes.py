"""Render the changes in the code of compared jobs. All text is escaped."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from typing import Final

from lakeshore.operations.code_changes import CodeChange, Line

_BACKGROUNDS: Final = {"added": "rgba(46,160,67,.2)", "removed": "rgba(248,81,73,.2)"}
"""Translucent, so that they suit light and dark themes."""


def changes_html(changes: Sequence[CodeChange], names: Sequence[str]) -> str:
    """Return the changes as differences. `names` has the name of each job."""
    return "".join(
        f'<div class="lk-change" style="margin-top:8px"><span class="lk-mute">{escape(_heading(each, names))}'
        f"</span><pre>{''.join(map(_line_html, each.lines))}</pre></div>"
        for each in changes
    )


def changes_text(changes: Sequence[CodeChange], names: Sequence[str]) -> list[str]:
    """Return the lines of `changes_html` as plain text."""
    lines = []
    for each in changes:
        lines.append(_heading(each, names))
        lines += [f"  {line.marked}" for line in each.lines]
    return lines


def _heading(change: CodeChange, names: Sequence[str]) -> str:
    return f"code changed from {names[change.before]} to {names[change.after]}"


def _line_html(line: Line) -> str:
    style = f"background:{_BACKGROUNDS[line.kind]}" if line.kind in _BACKGROUNDS else "opacity:.72"
    return f'<span style="display:block;padding:0 4px;{style}">{escape(line.marked)}</span>'
