"""How the readers of a log show each line once, although the job has resumed from a snapshot.

When a job resumes, it appends an item with the key ``"rewind"`` to its log. That withdraws the frames between
the sequence number under this key and the item. The job then deletes those frames, so they concern only the
readers that were following the log, and those of a control plane that is too old to delete them. To earlier
releases, the item is an empty text.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from lakeshore.base.text import shared_length

_KEY: Final = "rewind"
_MOST_CHARACTERS: Final = 16 * 1024 * 1024
"""A reader may follow a job for weeks, so it remembers only about this much of the latest output."""


def rewind_item(seq: int) -> dict[str, Any]:
    """Return the log item that withdraws the frames after `seq`."""
    return {"stream": "stdout", "text": "", _KEY: seq}


def is_rewind(item: Mapping[str, Any]) -> bool:
    """Return whether a log item withdraws earlier ones."""
    return type(item.get(_KEY)) is int


class Redraws:
    """Guides a reader that can erase what it has shown, and read the log again from its start."""

    def __init__(self) -> None:
        self._withdrawn: list[range] = []
        self._last_shown = -1

    def is_due(self, seq: int, item: Mapping[str, Any]) -> bool:
        """Return whether this item withdraws any that the reader has shown, so that it must start again."""
        if not is_rewind(item) or self._last_shown <= item[_KEY]:
            return False
        self._withdrawn.append(range(item[_KEY] + 1, seq))
        self._last_shown = -1
        return True

    def admits(self, seq: int, item: Mapping[str, Any]) -> bool:
        """Return whether the reader should show this item, and assume that it does."""
        if is_rewind(item) or any(seq in frames for frames in self._withdrawn):
            return False
        self._last_shown = seq
        return True


class _Shown(NamedTuple):
    """An item of the log: the name of its stream and its text, or None and the hash of a display."""

    seq: int
    stream: str | None
    content: Any


class Repeats:
    """Filters a log for a reader that cannot erase anything, such as a pipe.

    The reader has already seen the withdrawn output, so new output is left out as long as it is the same.
    """

    def __init__(self) -> None:
        self._shown: list[_Shown] = []
        self._n_characters = 0
        self._texts: dict[str, _RepeatedText] = {}
        self._displays: deque[int] = deque()

    def filter(self, seq: int, item: dict[str, Any]) -> dict[str, Any] | None:
        """Return the part of an item that is new to the reader, or None if there is none."""
        if is_rewind(item):
            self._withdraw(item[_KEY])
            return None
        if type(item.get("display")) is dict:
            return self._filter_display(seq, item)
        stream = item.get("stream")
        text = item.get("text")
        if type(stream) is not str or type(text) is not str:
            return item
        self._shown.append(_Shown(seq, stream, text))
        self._n_characters += len(text)
        if self._n_characters > _MOST_CHARACTERS:
            del self._shown[: len(self._shown) // 2]
            self._n_characters //= 2
        if stream not in self._texts:
            return item
        new = self._texts[stream].new_part(text)
        if not new and not item.get("clear"):
            return None
        return {**item, "text": new}

    def _filter_display(self, seq: int, item: dict[str, Any]) -> dict[str, Any] | None:
        forms = [data if isinstance(data, (str, bytes)) else repr(data) for data in item["display"].values()]
        digest = hash((repr(item.get("id")), *forms))
        self._shown.append(_Shown(seq, None, digest))
        if self._displays and self._displays.popleft() == digest:
            return None
        self._displays.clear()
        return item

    def _withdraw(self, last_kept: int) -> None:
        withdrawn = [each for each in self._shown if each.seq > last_kept]
        self._shown = [each for each in self._shown if each.seq <= last_kept]
        for stream in {each.stream for each in withdrawn}:
            contents = [each.content for each in withdrawn if each.stream == stream]
            if stream is None:
                self._displays.extendleft(reversed(contents))
            else:
                self._texts.setdefault(stream, _RepeatedText()).expect("".join(contents))


class _RepeatedText:
    """The withdrawn text of one stream that the job has yet to print again."""

    def __init__(self) -> None:
        self._expected = ""
        self._line = ""  # the part of the current line that was left out

    def expect(self, text: str) -> None:
        self._expected = text + self._expected  # an attempt may end before it has repeated everything
        self._line = ""

    def new_part(self, text: str) -> str:
        expected = self._expected
        if not expected:
            return text
        if expected.startswith(text) or text.startswith(expected):
            self._expected = expected[len(text) :]
            self._line = _last_line(self._line + text)
            return text[len(expected) :]
        # The output differs this time, so it is shown from the start of the line that differs.
        self._expected = ""
        same = text[: shared_length(expected, text)]
        new = _last_line(self._line + same) + text[len(same) :]
        if expected.endswith("\n") or new.startswith("\r"):
            return new
        return f"\n{new}"


def _last_line(text: str) -> str:
    """Return the text after the last line feed, from its last carriage return on."""
    line = text.rpartition("\n")[2]
    return line[max(0, line.rfind("\r")) :]
