"""A running job's log: the output that has yet to be written, and the frames that leave it again."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import deque
from collections.abc import Hashable, Iterator
from operator import itemgetter
from typing import Any, Final, NamedTuple

from lakeshore.worker.display import size_of

LOG_FRAMES_A_SECOND: Final = 20
SHORTEST_INTERVAL: Final = 0.02
LONGEST_INTERVAL: Final = 0.2
"""The limits for the seconds between two commits. The interval doubles for as long as output keeps coming.

The longest is that at which ipykernel sends the output of a plain cell.
"""
_PAUSE: Final = 0.05
"""If a commit comes this many seconds later than it could have, the output has paused."""
BUFFER_BYTES: Final = 512 * 1024 * 1024
"""The memory for output that waits for the plane, as in an outage. Beyond it, the oldest output goes."""
_WRITE_BYTES: Final = 100
"""The memory that a write takes besides its content."""
_PIECE_CHARACTERS: Final = 250_000
"""A text of this length fits into one frame, which is all that the web page reads."""
_VERBATIM_CHARACTERS: Final = 4096
_OVERWRITTEN: Final = re.compile(r"\r[^\r\n]*+(?<!\x1b\[A)(?=\r[^\r\n])")
"""A state of a line that the next one replaces. It is left out of texts above `_VERBATIM_CHARACTERS`."""
Item = dict[str, Any]
LOG_BYTES: Final = 256 * 1024 * 1024
"""The size of a log beyond which its middle goes."""
BLOCK_BYTES: Final = 1024 * 1024
_FIRST_BLOCKS: Final = 16
"""The middle goes in blocks. This many at the start always stay."""
_MOST_REPLACED: Final = 200
"""Replaced items are deleted together, once there are this many, or they would fill a block."""
_RETURNS: Final = re.compile(r"(?<!\n)\n*\r")


class LogBuffer:
    """Buffers one job's output for its log: merges writes, and limits their rate.

    Attributes
    ----------
    clears_next : bool
        Whether the next output clears the log for its readers.
    """

    def __init__(self, *, exact: bool = False) -> None:
        self._exact = exact
        self._writes: deque[tuple[str, str] | Item] = deque()
        self._size_bytes = 0
        self._by_id: dict[str, Item] = {}
        self._clears = self._has_gap = self.clears_next = False
        self._tokens = float(LOG_FRAMES_A_SECOND)
        self._shown_from = 0.0
        self._interval = SHORTEST_INTERVAL
        self.next_at = 0.0

    @property
    def waits(self) -> bool:
        """Whether there are items to write."""
        return bool(self._writes) or self._clears

    def clear(self, *, wait: bool) -> None:
        """Clear the log for its readers: immediately or, with `wait`, when more output arrives."""
        self.clears_next = wait
        if not wait:
            self._writes = deque(each for each in self._writes if isinstance(each, dict) and "item" in each)
            self._size_bytes = sum(map(_memory_of, self._writes))  # the images of `run.log` stay
            self._by_id.clear()
            self._clears = True

    def add(self, stream: str, text: str) -> None:
        """Add printed text."""
        if self.clears_next:
            self.clear(wait=False)
        self._append((stream, text))

    def show(self, item: Item) -> None:
        """Add a display."""
        if self.clears_next:
            self.clear(wait=False)
        id = item.get("id")
        if id and id in self._by_id and item.get("update") is not False:
            self._size_bytes += size_of(item["display"]) - size_of(self._by_id[id]["display"])
            self._by_id[id]["display"] = item["display"]
            return
        item = dict(item)
        self._append(item)
        if id:
            self._by_id[id] = item

    def _append(self, write: tuple[str, str] | Item) -> None:
        while self._size_bytes > BUFFER_BYTES:
            self._size_bytes -= _memory_of(self._writes.popleft())
            self._by_id.clear()
            self._has_gap = True
        self._writes.append(write)
        self._size_bytes += _memory_of(write)

    def take(self, now: float) -> list[Item]:
        """Remove and return the items to write: in order if the rate limit allows, else merged by stream."""
        self._tokens = min(
            float(LOG_FRAMES_A_SECOND), self._tokens + (now - self._shown_from) * LOG_FRAMES_A_SECOND
        )
        self._shown_from = now
        items = self._take_in_order()
        if self._exact:  # all items together count as one commit
            self._tokens -= 1
        else:
            if len(items) > self._tokens:
                items = _merged(items)
            # All displays together count as one, so that a burst of them neither waits nor is dropped.
            n_texts = sum("stream" in item for item in items)
            self._tokens -= n_texts + (n_texts < len(items))
        has_paused = now - self.next_at > _PAUSE
        self._interval = SHORTEST_INTERVAL if has_paused else min(2 * self._interval, LONGEST_INTERVAL)
        self.next_at = now + max(self._interval, (2 - self._tokens) / LOG_FRAMES_A_SECOND)
        return [piece for item in items for piece in _pieces(item)]

    def _take_in_order(self) -> list[Item]:
        """Empty the buffer. Consecutive writes to a stream become one item, with a list of texts."""
        items: list[Item] = [{"stream": "stdout", "text": [], "clear": True}] if self._clears else []
        if self._has_gap:
            note = note_item("output was dropped here, because it could not be stored in time")
            self._writes.appendleft((note["stream"], note["text"]))
        for write in self._writes:
            if isinstance(write, dict):
                items.append(write)
            elif items and items[-1].get("stream") == write[0]:
                items[-1]["text"].append(write[1])
            else:
                items.append({"stream": write[0], "text": [write[1]]})
        self._writes.clear()
        self._by_id.clear()
        self._size_bytes = 0
        self._clears = self._has_gap = False
        return items


def _memory_of(write: tuple[str, str] | Item) -> int:
    return _WRITE_BYTES + (size_of(write["display"]) if isinstance(write, dict) else len(write[1]))


def _pieces(item: Item) -> Iterator[Item]:
    if "stream" not in item:
        yield item
        return
    text = "".join(item["text"]).encode("utf-8", "replace").decode()
    if len(text) > _VERBATIM_CHARACTERS:
        text = _OVERWRITTEN.sub("", text)
    yield {**item, "text": text[:_PIECE_CHARACTERS]}
    for start in range(_PIECE_CHARACTERS, len(text), _PIECE_CHARACTERS):
        yield {"stream": item["stream"], "text": text[start : start + _PIECE_CHARACTERS]}


def note_item(text: str) -> Item:
    """Return the log item for a note from lakeshore."""
    return {"stream": "stderr", "text": f"\n[lakeshore: {text}]\n"}


def _merged(items: list[Item]) -> list[Item]:
    streams: dict[str, Item] = {}
    merged: list[Item] = []
    for item in items:
        stream = item.get("stream")
        if stream is None:
            merged.append(item)
        elif stream in streams:
            streams[stream]["text"] += item["text"]
        else:
            streams[stream] = item
            merged.append(item)
    return merged


class _Span(NamedTuple):
    """The frames of one item."""

    first: int
    last: int
    size_bytes: int


class Cut(NamedTuple):
    """A range of frames to delete. A `mark` takes the place of the last, where a late reader continues."""

    first: int
    last: int
    mark: Item | None = None


class LogBudget:
    """Counts the items that have been written to a log. Snapshots store the attributes.

    Attributes
    ----------
    blocks : list
        The last seq of each block, and the bytes in it that have not been replaced.
    dropped_bytes : int
        The size of the middle that has gone.
    """

    def __init__(self) -> None:
        self.blocks: list[list[int]] = []
        self.dropped_bytes = 0
        self._replaceable: dict[Hashable, _Span] = {}
        self._replaced: list[_Span] = []
        self._ids: set[str] = set()
        self._lines: Hashable = None  # what the latest text redraws

    def add(self, item: Item, first: int, frames: list[bytes]) -> None:
        """Count an item whose frames start at the seq `first`."""
        span = _Span(first, first + len(frames) - 1, sum(map(len, frames)))
        if not self.blocks or self.blocks[-1][1] >= BLOCK_BYTES:
            self.blocks.append([0, 0])
        self.blocks[-1] = [span.last, self.blocks[-1][1] + span.size_bytes]
        if item.get("clear"):  # printed lines stay, because `logs` shows them
            for each in list(self._replaceable):
                self._replace(each)
            self._ids.clear()
        target = self._target_of(item, first)
        if target is not None:
            self._replace(target)
            self._replaceable[target] = span

    def _target_of(self, item: Item, seq: int) -> Hashable:
        """Return what an item draws, if a later one can replace it. Only a clear replaces a seq."""
        if "stream" in item:
            lines = _redrawn_lines(item)
            if lines != self._lines:
                self._replaceable.pop(self._lines, None)  # its last state stays visible
                self._lines = lines
            return seq if item.get("clear") and not item["text"] else lines
        id: str | None = item.get("id")
        if id in self._ids and item.get("update") is not False:
            return id
        if id:
            self._ids.add(id)  # the first version stays, since it gives the display its place
        return None if "item" in item else seq

    def _replace(self, target: Hashable) -> None:
        span = self._replaceable.pop(target, None)
        if span is None:
            return
        self._replaced.append(span)
        n = bisect_left(self.blocks, span.last, key=itemgetter(0))
        self.blocks[n][1] -= span.size_bytes
        if self.blocks[n][1] < BLOCK_BYTES and n + 1 < len(self.blocks):  # this keeps their number small
            _, size_bytes = self.blocks.pop(n)
            self.blocks[n][1] += size_bytes

    def cuts(self) -> Iterator[Cut]:
        """Yield the cuts that are due, and assume that the caller makes them in this order."""
        blocks, replaced = self.blocks, self._replaced
        excess = sum(size for _, size in blocks) - LOG_BYTES
        replaced_bytes = sum(span.size_bytes for span in replaced)
        if excess > 0 or len(replaced) >= _MOST_REPLACED or replaced_bytes >= BLOCK_BYTES:
            self._replaced = []
            yield from _joined(replaced)
        last = None
        while excess > 0 and len(blocks) > _FIRST_BLOCKS + 1:
            last, size_bytes = blocks.pop(_FIRST_BLOCKS)
            excess -= size_bytes
            self.dropped_bytes += size_bytes
        if last is not None:
            self._replaceable = {key: span for key, span in self._replaceable.items() if span.first > last}
            text = f"{self.dropped_bytes:,} bytes of output dropped here; a log keeps {LOG_BYTES >> 20} MiB"
            yield Cut(blocks[_FIRST_BLOCKS - 1][0] + 1, last, note_item(text))


def _redrawn_lines(item: Item) -> Hashable:
    """Identify the lines that a text draws, if it does nothing else. Nested bars move down and up again."""
    text = item["text"]
    returns = text.lstrip("\n\b").startswith("\r") or text.endswith("\r")
    if not returns or not text.strip() or text.count("\n") != text.count("\x1b[A") or item.get("clear"):
        return None
    return item["stream"], frozenset(_RETURNS.findall(text))


def _joined(spans: list[_Span]) -> list[Cut]:
    cuts: list[Cut] = []
    for span in sorted(spans):
        first = cuts.pop().first if cuts and cuts[-1].last == span.first - 1 else span.first
        cuts.append(Cut(first, span.last))
    return cuts
