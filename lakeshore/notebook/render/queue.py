"""Render a queue as HTML or plain text: job counts by state, the newest jobs, and the workers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from html import escape
from typing import Any

from lakeshore.base.text import precise_duration
from lakeshore.notebook.render.panel import (
    LEFT,
    PANEL,
    STYLE,
    caption_html,
    counts_html,
    notes_html,
    state_html,
)
from lakeshore.notebook.render.text import counts_text
from lakeshore.notebook.render.values import clip
from lakeshore.operations.summary import run_time, run_time_text
from lakeshore.states import State

LINES_SHOWN = 20


@dataclass(slots=True)
class QueueState:
    """A snapshot of a queue: job counts by state, the newest rows with their names, and the workers."""

    name: str
    counts: dict[str, int]
    rows: Sequence[Mapping[str, Any]]
    workers: Sequence[Mapping[str, Any]]
    notes: list[str] = field(default_factory=list)
    names: dict[str, str] = field(default_factory=dict)


def queue_html(state: QueueState, now: float) -> str:
    """Return the view of a queue as static HTML."""
    workers = "".join(
        f"<tr><td{LEFT}>{escape(clip(worker['worker_id'], 60))}<td>{worker['running']} running"
        f"<td>seen {escape(precise_duration(now - worker['seen_at']))} ago"
        for worker in state.workers[:LINES_SHOWN]
    )
    name = f'<b class="lk-name">{escape(clip(state.name, 80))}</b>'
    parts = [f'<div class="lk-head">{" · ".join([name, *counts_html(state.counts)])}</div>']
    parts.append(notes_html(state.notes))
    if state.rows:
        parts.append(f'<div class="lk-body"><div>{_table(state.rows, state.names, now)}</div></div>')
    if workers:
        table = f"{caption_html('workers')}<table>{workers}</table>"
        parts.append(f'<div class="lk-body"><div>{table}</div></div>')
    return f'<style>{STYLE}</style><div class="{PANEL} lk-record" role="status">{"".join(parts)}</div>'


def queue_text(state: QueueState, now: float) -> str:
    """Return the view of a queue as plain text."""
    lines = [f"{clip(state.name, 80)} · {counts_text(state.counts)}", *state.notes]
    lines += [_line(row, state.names, now) for row in state.rows]
    lines += [
        f"  worker {clip(worker['worker_id'], 60)}: {worker['running']} running, "
        f"seen {precise_duration(now - worker['seen_at'])} ago"
        for worker in state.workers[:LINES_SHOWN]
    ]
    return "\n".join(lines)


def _table(rows: Sequence[Mapping[str, Any]], names: dict[str, str], now: float) -> str:
    with_names = any(names.get(row["id"]) for row in rows)
    columns = ["state", *(["job"] if with_names else []), "id", "time", ""]
    head = "".join(f"<th{'' if name == 'time' else LEFT}>{name}" for name in columns)
    lines = "".join(
        f"<tr><td{LEFT}>{state_html(row['state'])}"
        + (f"<td{LEFT}>{escape(clip(names.get(row['id'], ''), 80))}" if with_names else "")
        + f'<td{LEFT}><code class="lk-id">{escape(row["id"])}</code>'
        f"<td>{escape(run_time_text(run_time(row, now)))}<td{LEFT}>{escape(_remarks(row))}"
        for row in rows
    )
    table = f'<table><thead align="right"><tr>{head}<tbody align="right">{lines}</table>'
    return f'<div class="lk-scroll" tabindex="0">{table}</div>'


def _line(row: Mapping[str, Any], names: dict[str, str], now: float) -> str:
    text = "  ".join(filter(None, [clip(names.get(row["id"], ""), 80), _remarks(row)]))
    return f"  {row['id']}  {row['state']:<9}  {run_time_text(run_time(row, now)):>8}  {text}".rstrip()


def _remarks(row: Mapping[str, Any]) -> str:
    """Return the attempt number, followed by the error or the worker."""
    words = [f"attempt {row['attempt']}"] if row["attempt"] > 1 else []
    if row["state"] == State.FAILED and row["error"]:
        words.append(clip(row["error"].splitlines()[0], 120))
    elif row["state"] == State.RUNNING and row["worker_id"]:
        words.append(f"on {clip(row['worker_id'], 60)}")
    return " \u00b7 ".join(words)
