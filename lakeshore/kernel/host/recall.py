"""Choose the part of a journal that a reopened page needs, so that the rest does not cross the network."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final

from lakeshore.kernel.host.thinning import joined, without_superseded
from lakeshore.kernel.messages import Message
from lakeshore.kernel.packets import PIECE_BYTES, Output, Recall, Recalled, divided
from lakeshore.kernel.runs import latest_runs

_OUTLINE: Final = ("run", "execute_input", "execute_reply", "status")
"""The messages that say what has become of a cell."""


def answer(past: Recalled, recall: Recall) -> list[Recalled]:
    """Return the packets that answer a request. `past` has a copy of the kernel's whole journal."""
    ids = {run.id for run in latest_runs(past.outputs, past.unanswered, recall.generation)}
    if recall.shown is None:
        outline = (each for each in past.outputs if each.message.kind in _OUTLINE)
        chosen = [each for each in outline if each.message.parent_id in ids]
    else:
        shown = recall.shown if recall.is_exact else {id: recall.shown.get(id, 0) for id in ids}
        stored = [each for each in past.outputs if each.message.parent_id in shown or not recall.is_exact]
        missed = list(_missed(stored, shown))
        chosen = list(joined(without_superseded(missed), recall.breaks, PIECE_BYTES))
    return [*map(Recalled, divided(chosen)), Recalled([], past.unanswered, past.live_from)]


def _missed(outputs: list[Output], shown: dict[str, int]) -> Iterator[Output]:
    widgets = _Widgets()
    for output in outputs:
        message = output.message
        is_foreign_update = message.kind == "update_display_data" and message.parent_id not in shown
        if widgets.need(message) or is_foreign_update:
            yield output
        elif message.kind in _OUTLINE:
            if message.parent_id in shown:
                yield output
        elif output.seq > shown.get(message.parent_id, math.inf) and message.channel != "stdin":
            yield output


class _Widgets:
    """Recognizes the messages that make up the state of widgets, which a saved notebook lacks."""

    def __init__(self) -> None:
        self._opened: set[str] = set()
        self._captured: dict[str, str] = {}  # for each Output widget, the request whose output it takes

    def need(self, message: Message) -> bool:
        if not message.kind.startswith("comm_") or message.channel != "iopub":
            return message.channel == "iopub" and message.parent_id in self._captured.values()
        content = message.content
        id = content["comm_id"]
        if content.get("target_name") == "jupyter.widget":
            self._opened.add(id)
        match content.get("data"):
            case {"method": "custom"} | {"method": "echo_update", "state": {"outputs": _}}:
                return False
            case {"state": {"msg_id": ""}}:
                self._captured.pop(id, None)
            case {"state": {"msg_id": str(request)}}:
                self._captured[id] = request
        return id in self._opened
