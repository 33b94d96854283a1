"""Render the lines of a panel's "Details" that follow the queue and the worker."""

from __future__ import annotations

from html import escape
from typing import Final

from lakeshore.notebook.render.state import PanelState

_STACK_BYTES: Final = 4000
"""The most HTML that a stack may take. The outermost calls are left out first."""


def more_details_html(state: PanelState) -> str:
    """Return the packages of a job and, while it runs, its stack."""
    html = f'<div class="lk-mute">submitted with {escape(state.packages)}</div>' if state.packages else ""
    lines = [escape(line, quote=False) for line in state.stack]
    if not lines:
        return html
    heading, *calls = lines
    n_calls = len(calls)
    while len("\n".join(calls).encode()) > _STACK_BYTES:
        del calls[0]
    text = "\n".join([heading, *(["  ..."] if len(calls) < n_calls else []), *calls])
    return f'{html}<div class="lakeshore-panel mathjax_ignore tex2jax_ignore"><pre>{text}</pre></div>'
