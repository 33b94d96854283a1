"""Make stored output smaller: first without changing what a notebook ends up showing, and then by force."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator
from itertools import accumulate, groupby
from typing import Final

from lakeshore.kernel.messages import Message
from lakeshore.kernel.packets import Output

_BULK: Final = ("stream", "display_data", "update_display_data", "execute_result", "comm_msg", "comm_open")
_OF_AREA: Final = ("stream", "display_data", "clear_output")
_JOINED_CHARACTERS: Final = 100_000
_OMITTED: Final = "\nlakeshore: some output is missing here, because it exceeded what the kernel can store\n"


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
