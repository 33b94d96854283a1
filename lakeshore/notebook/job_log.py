"""The value of ``%lakeshore logs``: a job's log as text, which displays itself with the job's rich output."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from typing import Any, Final

from lakeshore.base.short_ids import shorten_ids
from lakeshore.errors import WaitTimeout
from lakeshore.notebook.panels.displays import publish
from lakeshore.notebook.panels.script_trust import why_sanitized
from lakeshore.notebook.render.panel import PANEL
from lakeshore.notebook.render.values import display_figure
from lakeshore.notebook.tables import Text, say
from lakeshore.planes.contract import LOG_SUFFIX, Plane
from lakeshore.queues.stream import Stream
from lakeshore.worker.display import Formatted, plain

SHOWN_CHARACTERS: Final = 1_000_000
"""How much of the end of a log is displayed. A browser cannot show a hundred times as much."""


class _RichLog(Text):
    """The text of a log that has rich displays, or is too long to be displayed whole."""

    parts: list[str | Formatted]
    sanitized: str

    def __reduce__(self) -> tuple[type, tuple[str]]:
        return Text, (str(self),)

    def _ipython_display_(self) -> None:
        is_incomplete = False
        for part in self.parts:
            if isinstance(part, str):
                sys.stdout.write(part)
            elif self.sanitized:
                figure = display_figure(*part)
                is_incomplete |= figure.is_incomplete
                publish({"text/html": f'<div class="{PANEL}">{figure.html}</div>', "text/plain": figure.text})
            else:
                publish(plain(part.data), metadata=plain(part.metadata))
        if is_incomplete:
            say([shorten_ids(self.sanitized)])


def job_log(plane: Plane, id: str, tail: int | None = None) -> Text:
    """Return a job's output so far, or its last `tail` lines. A rich display counts as one line."""
    parts = list(_parts(plane, id))
    if tail is not None:
        parts = list(_lines(parts))[-tail:]
    text = "".join(part if isinstance(part, str) else _text_of(part.data) for part in parts)
    if len(text) <= SHOWN_CHARACTERS and all(isinstance(part, str) for part in parts):
        return Text(text)
    log = _RichLog(text)
    log.parts = _end_of(parts, id)
    row = plane.get(id)
    log.sanitized = why_sanitized(plane, id, None if row is None else row.get("owner"))
    return log


def _end_of(parts: list[str | Formatted], id: str) -> list[str | Formatted]:
    room = SHOWN_CHARACTERS
    for n, part in reversed(list(enumerate(parts))):
        room -= len(part) if isinstance(part, str) else 0
        if room < 0 and isinstance(part, str):
            note = f"[lakeshore: this is only the end. For the rest: lakeshore logs {id} > FILE]\n"
            return [note, part[-room:], *parts[n + 1 :]]
    return parts


def _parts(plane: Plane, id: str) -> Iterator[str | Formatted]:
    """Yield the texts and the rich displays, including cleared ones. An updated display appears once."""
    items: list[dict[str, Any]] = []
    with contextlib.suppress(WaitTimeout):
        items.extend(Stream(plane, id, timeout=0, journal=id + LOG_SUFFIX, raises=False))
    latest = {item["id"]: item for item in items if isinstance(item.get("id"), str)}
    for item in items:
        data = item.get("display") or {}
        if "text" in item:
            yield str(item["text"])
        elif data.keys() <= {"text/plain"}:
            yield _text_of(data)
        elif not isinstance(item.get("id"), str) or latest[item["id"]] is item:
            yield Formatted(data, item.get("metadata") or {})


def _lines(parts: list[str | Formatted]) -> Iterator[str | Formatted]:
    text: list[str] = []
    for part in parts:
        if isinstance(part, str):
            text.append(part)
        else:
            yield from "".join(text).splitlines(keepends=True)
            text.clear()
            yield part
    yield from "".join(text).splitlines(keepends=True)


def _text_of(data: dict[str, Any]) -> str:
    text = data.get("text/plain") or f"(a display: {', '.join(data)})"
    return f"{text}\n"
