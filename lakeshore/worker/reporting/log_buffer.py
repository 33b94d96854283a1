"""The output of a running job that has yet to be written to its log, and the limits of that log."""

from __future__ import annotations

from collections import deque
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, TypedDict

from lakeshore.worker.display import size_of

LOG_FRAMES_A_SECOND: Final = 20
SHORTEST_INTERVAL: Final = 0.02
LONGEST_INTERVAL: Final = 0.2
"""The limits for the seconds between two commits. The interval doubles for as long as output keeps coming.

The longest is that at which ipykernel sends the output of a plain cell.
"""
_PAUSE: Final = 0.05
"""If a commit comes this many seconds later than it could have, the output has paused."""
LOG_LIMIT: Final = 4 * 1024 * 1024
"""The maximum bytes of output that are written to a job's log while the job runs."""
LOG_TAIL: Final = 1024 * 1024
"""Beyond `LOG_LIMIT`, this many bytes of the latest output are written when the job finishes."""
DISPLAYS_LIMIT: Final = 64 * 1024 * 1024
"""The maximum bytes of displays in one job's log."""
_ITEM_BYTES: Final = 100
"""What a display counts at least, so that the limit also bounds their number."""


class BufferState(TypedDict):
    """The attributes of a `LogBuffer` that a later attempt needs to continue the log."""

    text_bytes: int
    display_bytes: int
    clears_next: bool
    last_updates: list[dict[str, Any]]
    tail: list[dict[str, Any]]
    dropped: int
    undisplayed: int


class LogBuffer:
    """Buffers one job's output for its log: merges writes, and limits their rate and total size."""

    def __init__(self, *, exact: bool = False) -> None:
        self._exact = exact
        self._items: list[dict[str, Any]] = []
        self._bytes = 0
        self._tokens = float(LOG_FRAMES_A_SECOND)
        self._shown_from = 0.0
        self._interval = SHORTEST_INTERVAL
        self._clears_next = False
        self._last_updates: dict[str, dict[str, Any]] = {}  # displays over the limit, written at the end
        self._displays = 0
        self._tail: deque[tuple[str, str]] = deque()
        self._tail_bytes = 0
        self.dropped = 0
        self.undisplayed = 0
        self.next_at = 0.0

    @property
    def waits(self) -> bool:
        """Whether there are items to write."""
        return bool(self._items)

    def state(self) -> BufferState:
        """Return what `restore` needs. It does not include the items that `take` would return."""
        return BufferState(
            text_bytes=self._bytes,
            display_bytes=self._displays,
            clears_next=self._clears_next,
            last_updates=list(self._last_updates.values()),
            tail=self._tail_items(),
            dropped=self.dropped,
            undisplayed=self.undisplayed,
        )

    def restore(self, state: BufferState) -> None:
        """Make this new buffer continue the one of an earlier attempt."""
        self._bytes = state["text_bytes"]
        self._displays = state["display_bytes"]
        self._clears_next = state["clears_next"]
        self._last_updates = {item.get("id", ""): item for item in state["last_updates"]}
        self.dropped = state["dropped"]
        self.undisplayed = state["undisplayed"]
        for item in state["tail"]:
            for line in item["text"].splitlines(keepends=True):  # the tail drops whole entries
                self._add_to_tail(item["stream"], line, _size(line))

    def clear(self, *, wait: bool) -> None:
        """Clear the log for its readers: immediately or, with `wait`, when more output arrives."""
        self._clears_next = wait
        if not wait:
            self._items = [{"stream": "stdout", "text": [], "clear": True}]  # later text joins this item
            self._tail.clear()
            self._tail_bytes = self.dropped = 0

    def add(self, stream: str, text: str) -> None:
        """Add printed text."""
        if self._clears_next:
            self.clear(wait=False)
        size = _size(text)
        if self._bytes + size > LOG_LIMIT:
            if not self._tail_bytes:
                self._bytes = LOG_LIMIT
                note = note_item(
                    f"the log has reached {LOG_LIMIT >> 20} MiB; "
                    "the last part of the output will be added when the job finishes"
                )
                self._items.append({"stream": note["stream"], "text": [note["text"]]})
            self._add_to_tail(stream, text, size)
            return
        self._bytes += size
        last = self._items[-1] if self._items else None
        if last is not None and last.get("stream") == stream:
            last["text"].append(text)
        else:
            self._items.append({"stream": stream, "text": [text]})

    def _add_to_tail(self, stream: str, text: str, size: int) -> None:
        self._tail.append((stream, text[-LOG_TAIL:]))
        self._tail_bytes += _size(self._tail[-1][1])
        self.dropped += size - _size(self._tail[-1][1])
        while self._tail_bytes > LOG_TAIL and len(self._tail) > 1:
            oldest = _size(self._tail.popleft()[1])
            self._tail_bytes -= oldest
            self.dropped += oldest

    def _tail_items(self) -> list[dict[str, Any]]:
        items = []
        for stream, texts in groupby(self._tail, key=itemgetter(0)):
            text = "".join(text for _, text in texts)
            items.append({"stream": stream, "text": text.encode("utf-8", "replace").decode()})
        return items

    def show(self, item: dict[str, Any]) -> None:
        """Add a display."""
        bundle, id = item["display"], item.get("id")
        if self._clears_next:
            self.clear(wait=False)
        size = max(_ITEM_BYTES, size_of(bundle))
        if self._displays + size > DISPLAYS_LIMIT:
            if id is None and "result" not in item:
                self.undisplayed += 1
            else:
                self._last_updates[id or ""] = item
            return
        self._displays += size
        is_new = not id or item.get("update") is False
        earlier = (
            None if is_new else next((n for n, old in enumerate(self._items) if old.get("id") == id), None)
        )
        if earlier is not None:
            self._items[earlier] = {**self._items[earlier], "display": bundle}
            return
        self._items.append(item)

    def take(self, now: float, *, last: bool) -> list[dict[str, Any]]:
        """Remove and return the items to write: in order if the rate limit allows, else merged by stream."""
        self._tokens = min(
            float(LOG_FRAMES_A_SECOND), self._tokens + (now - self._shown_from) * LOG_FRAMES_A_SECOND
        )
        self._shown_from = now
        items, self._items = self._items, []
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
        taken = [
            {**item, "text": "".join(item["text"]).encode("utf-8", "replace").decode()}
            if "stream" in item
            else item
            for item in items
        ]
        if last and self.dropped:
            taken.append(note_item(f"{self.dropped:,} bytes of output dropped here"))
        if last:
            taken += self._last_updates.values()
            taken += self._tail_items()
        if last and self.undisplayed:
            taken.append(note_item(f"{self.undisplayed:,} displays dropped; the limit is 64 MiB per job"))
        return taken


def _size(text: str) -> int:
    return len(text) if text.isascii() else len(text.encode("utf-8", "replace"))


def note_item(text: str) -> dict[str, Any]:
    """Return the log item for a note from lakeshore."""
    return {"stream": "stderr", "text": f"\n[lakeshore: {text}]\n"}


def _merged(items: list[dict[str, Any]]) -> list[dict[str, Any]]:
    streams: dict[str, dict[str, Any]] = {}
    merged: list[dict[str, Any]] = []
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
