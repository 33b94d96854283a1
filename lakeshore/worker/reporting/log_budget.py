"""Choose the frames that leave a job's log: replaced output, and the middle of a log beyond its limit."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Hashable, Iterator
from operator import itemgetter
from typing import Final, NamedTuple

from lakeshore.worker.reporting.log_buffer import Item, note_item

LOG_BYTES: Final = 256 * 1024 * 1024
"""The size of a log beyond which its middle goes."""
BLOCK_BYTES: Final = 1024 * 1024
_FIRST_BLOCKS: Final = 16
"""The middle goes in blocks. This many at the start always stay."""
_MOST_REPLACED: Final = 200
"""Replaced items are deleted together, once there are this many, or they would fill a block."""
_RETURNS: Final = re.compile(r"(?<!\n)\n*\r")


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
