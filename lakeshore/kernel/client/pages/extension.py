"""The relay's side of the JupyterLab extension. Its ``protocol.d.ts`` describes the messages."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, Final

from lakeshore.base.hub import hub_path
from lakeshore.kernel.client.binding import Binding
from lakeshore.kernel.client.front_end import FrontEnd, Waiting
from lakeshore.kernel.client.pages.history import MOST_CELLS, History
from lakeshore.kernel.host.record_file import read_records, write_records
from lakeshore.kernel.messages import Message
from lakeshore.kernel.packets import Recall, Recalled, divided

KIND: Final = "lakeshore_page_1"
"""The type of the extension's messages, and the feature by which it knows us. An incompatible change needs
another number, since Jupyter may have the extension of another release."""


class Extension:
    """Answers the pages that have the extension. ipykernel is not involved, so it may be busy or stopped.

    Attributes
    ----------
    pages : set of str
        The sessions that put missed output into their cells.
    """

    def __init__(self, front: FrontEnd, binding: Callable[[], Binding], history: History) -> None:
        self._front = front
        self._binding = binding
        self._history = history
        self.pages: set[str] = set()
        self._is_in_use = False

    def serve(self, exchange: Waiting) -> None:
        """Handle a message of a page."""
        self._is_in_use = True
        match exchange.request.content:
            case {"action": "recall", "shown": dict(shown), "cursor": int(cursor)}:
                self._recall(exchange.request, shown, cursor)
            case {"action": "adopt"}:
                self._front.add_routes(exchange)
            case {"action": "saved", "cells": dict(cells)}:
                self._note_saved(cells)
            case {"action": "state"}:
                self._front.reply(exchange, exchange.request.reply(**self._state()))

    def stamped(self, message: Message) -> Message:
        """Add its place in the journal to an output, so that a page can say how much it has saved."""
        if not self._is_in_use or message.channel != "iopub":
            return message
        metadata = message.read("metadata") | {"lakeshore_seq": self._binding().line.cursor or 0}
        return message.replacing("metadata", metadata)

    def _saved(self) -> dict[str, dict[str, Any]]:
        """Return what pages have last reported about each cell."""
        with contextlib.suppress(OSError):
            return dict(map(tuple, read_records(self._binding().record.saved_cells)))
        return {}

    def _note_saved(self, cells: dict[str, dict[str, Any]]) -> None:
        others = [(id, cell) for id, cell in self._saved().items() if id not in cells]
        with contextlib.suppress(OSError):  # the next page then compares the outputs instead
            write_records(self._binding().record.saved_cells, [*others[-MOST_CELLS:], *cells.items()])

    def _recall(self, request: Message, on_page: dict[str, int], cursor: int) -> None:
        binding = self._binding()
        is_exact = bool(request.content.get("is_exact"))
        saved = [] if is_exact else list(self._saved().values())
        shown = {cell["run"]: cell["seq"] for cell in saved if cell["is_finished"]} | on_page
        breaks = [cursor, *(cell["seq"] for cell in saved if not cell["is_finished"])]
        self.pages.add(request.session)

        def answer(recalled: Recalled) -> None:
            self._history.take_over(recalled)
            runs, outputs = self._history.complete(recalled, shown)
            if not runs:  # the journal of an earlier release has no markers, so the page still needs a hint
                self.pages.discard(request.session)
            state = "busy" if any(run.status == "open" for run in runs) else "idle"
            for piece in divided(outputs):
                index = [[each.message.channel, each.seq, *map(len, each.message.parts)] for each in piece]
                data = b"".join(part for each in piece for part in each.message.parts)
                self._send(request, state, {"index": index}, data)
            ending = {"runs": list(map(vars, runs)), "saved": saved, "live_from": recalled.live_from}
            self._send(request, state, ending)

        binding.line.recall(Recall(binding.record.generation, shown, breaks, is_exact), answer)

    def _send(self, request: Message, state: str, fields: dict[str, Any], *buffers: bytes) -> None:
        """Send data in line with the live output. Jupyter Server's rate limit never discards a status."""
        message = request.status(state).replacing("metadata", {KIND: fields})
        self._front.send(Message("iopub", [*message.parts, *buffers]))

    def _state(self) -> dict[str, Any]:
        binding = self._binding()
        line = binding.line
        status = line.status if line.is_responsive else None
        received = 0 if status is None else status.received
        cells = [each for each in self._front.waiting.values() if each.is_cell]
        return {
            "kernel": binding.record.id,
            "host": binding.record.host,
            "is_on_hub": hub_path() is not None,
            "is_connected": status is not None,
            "is_running": line.has_keeper,
            "has_job": binding.waker.has_job,
            "is_sending": line.is_serving_files or any(cell.serial > received for cell in cells),
            "is_receiving": binding.files is not None and binding.files.is_receiving,
            "is_asking": self._front.prompt is not None,
            "n_cells": 0 if status is None else status.n_cells,
            "saving": None if status is None else status.saving,
        }
