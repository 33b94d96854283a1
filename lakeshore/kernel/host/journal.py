"""`Journal`: the recent output of a kernel, and the parts of it that a relay or a reopened page needs."""

from __future__ import annotations

import math
import time
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator
from itertools import accumulate, groupby
from pathlib import Path
from typing import Final

from lakeshore.kernel.host.record_file import RecordFile, read_records
from lakeshore.kernel.messages import Message
from lakeshore.kernel.packets import NOTES, PIECE_BYTES, Output, Recall, Recalled, divided
from lakeshore.kernel.runs import latest_runs

LIMIT_BYTES: Final = 256 * 1024 * 1024
"""A journal that exceeds this size is reduced to half of it."""
_BULK: Final = ("stream", "display_data", "update_display_data", "execute_result", "comm_msg", "comm_open")
_OF_AREA: Final = ("stream", "display_data", "clear_output")
_JOINED_CHARACTERS: Final = 100_000
_OMITTED: Final = "\nlakeshore: some output is missing here, because it exceeded what the kernel can store\n"
_OUTLINE: Final = ("run", "execute_input", "execute_reply", "status")
"""The messages that say what has become of a cell."""


class Journal:
    """The output in memory, with a copy on disk.

    Attributes
    ----------
    cursor : int
        The seq of the last output.
    """

    def __init__(self, path: Path, limit_bytes: int = LIMIT_BYTES) -> None:
        self._limit_bytes = limit_bytes
        self._use([Output(*record) for record in read_records(path)])
        self.cursor = self.outputs[-1].seq if self.outputs else 0
        self.file = RecordFile(path, lambda: filter(_is_stored, self.outputs), must_be_current=False)

    def _use(self, outputs: list[Output]) -> None:
        self.outputs = outputs
        self._size_bytes = sum(output.message.size_bytes for output in outputs)

    def add(self, message: Message) -> Output:
        """Append a message."""
        # The clock keeps seqs from repeating if a full disk has cost the file its end.
        self.cursor = max(self.cursor + 1, time.time_ns() // 1000)
        output = Output(message, self.cursor)
        self.outputs.append(output)
        self._size_bytes += message.size_bytes
        if self._size_bytes > self._limit_bytes:
            self._use(within(without_superseded(self.outputs), self._limit_bytes // 2))
            self.file.rewrite()
        elif _is_stored(output):
            self.file.append(output)
        return output

    def after(self, cursor: int) -> list[Output]:
        """Return few messages with the same effect as all those after a cursor."""
        missed = [each for each in self.outputs if each.seq > cursor and each.message.channel != NOTES]
        return [output._replace(is_late=True) for output in joined(without_superseded(missed))]


def _is_stored(output: Output) -> bool:
    """Keep what cells and widgets show. Text that the user types into either may be a password."""
    message = output.message
    if message.channel == NOTES:
        return message.kind != "stream"
    cause = message.read("parent").get("msg_type")
    if cause != "comm_msg":
        return cause == "execute_request"
    match message.kind, message.content.get("data"):
        case "comm_msg", {"state": dict(state), "buffer_paths": []}:
            return all(name == "msg_id" or _is_numeric(value) for name, value in state.items())
    return message.kind in ("stream", "display_data", "error", "clear_output")


def _is_numeric(value: object) -> bool:
    """Return whether a value is like that of a slider, a checkbox or a selection."""
    return all(map(_is_numeric, value)) if isinstance(value, list) else isinstance(value, int | float)


def without_superseded(outputs: list[Output]) -> list[Output]:
    """Leave out the states of bars, widgets and displays that later messages replace."""
    replaced: set[Hashable] = set()
    kept = [output for output in reversed(outputs) if not _is_replaced(output.message, replaced)]
    return kept[::-1]


def _is_replaced(message: Message, replaced: set[Hashable]) -> bool:
    """Return whether a later message has the same target, and record the targets of this one."""
    area = ("area", message.parent_id)
    if message.kind in _OF_AREA and area in replaced:
        return True
    content = message.content
    targets: set[Hashable] = set()
    if message.kind == "clear_output":
        targets = {area}
    elif message.kind == "update_display_data":
        targets = {("display", content.get("transient", {}).get("display_id"))}
    elif message.kind == "stream":
        line = ("line", message.parent_id, content["name"])
        if content["text"].startswith("\r") and "\n" not in content["text"] and content["text"].strip():
            targets = {line}
        else:
            replaced.discard(line)
    elif "msg_id" in (state := message.widget_update()):  # an Output widget starts or stops to capture
        replaced.discard(area)
    else:
        targets = {("widget", content["comm_id"], name) for name in state}
    is_replaced = bool(targets) and targets <= replaced
    replaced |= targets
    return is_replaced


def joined(
    outputs: Iterable[Output], breaks: Iterable[int] = (), n_characters: int = _JOINED_CHARACTERS
) -> Iterator[Output]:
    """Join consecutive texts of a stream. Jupyter Server discards output that has too many messages.

    Text up to a seq in `breaks` is not joined with later text.
    """
    ascending = sorted(breaks)

    def stream_of(output: Output) -> Hashable:
        message = output.message
        if message.kind != "stream":
            return None
        return message.parent_id, message.content["name"], bisect_left(ascending, output.seq)

    for stream, group in groupby(outputs, stream_of):
        if stream is None:
            yield from group
            continue
        run = list(group)
        text = ""
        for output in run:
            content = output.message.content
            text += content["text"]
            if output is run[-1] or len(text) > n_characters:
                yield Output(output.message.replacing("content", content | {"text": text}), output.seq)
                text = ""


def within(outputs: list[Output], limit_bytes: int) -> list[Output]:
    """Cut the middle out of the longest outputs of cells. If that is not enough, forget the oldest cells."""
    bulk: dict[str, list[Output]] = defaultdict(list)
    sizes = Counter[str]()
    for output in outputs:
        if output.message.kind in _BULK:
            bulk[output.message.parent_id].append(output)
            sizes[output.message.parent_id] += output.message.size_bytes
    share = max(_fair_share(sizes.values(), limit_bytes * 3 // 4), limit_bytes // 16)

    by_seq = {output.seq: output for output in outputs}
    for parent, own in bulk.items():
        if sizes[parent] > share:
            *rest, last = own[_n_within(own, share // 4) : len(own) - _n_within(own[::-1], share * 3 // 4)]
            mark = Message.new("iopub", "stream", name="stderr", text=_OMITTED)
            # At the end of the gap, the mark reaches everybody who has missed a part of it.
            by_seq[last.seq] = Output(mark.replacing("parent", last.message.read("parent")), last.seq)
            for output in rest:
                del by_seq[output.seq]
    kept = list(by_seq.values())
    return kept[len(kept) - _n_within(kept[::-1], limit_bytes) :]


def _fair_share(sizes: Iterable[int], total: int) -> int:
    """Return the largest limit on each size with which they fit into a total."""
    ascending = sorted(sizes)
    left = total
    for index, size in enumerate(ascending):
        share = left // (len(ascending) - index)
        if size > share:
            return share
        left -= size
    return total


def _n_within(outputs: list[Output], limit_bytes: int) -> int:
    """Return how many of the first outputs fit into a size."""
    totals = list(accumulate(output.message.size_bytes for output in outputs))
    return bisect_right(totals, limit_bytes)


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
