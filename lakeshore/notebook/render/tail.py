"""The last values of a stream. Strings that carry their own spaces, such as tokens, are joined into text."""

from __future__ import annotations

import re
from collections import deque
from typing import Any, Final

from lakeshore.base.text import visible
from lakeshore.notebook.render.values import Shown, show

TEXT_CHARACTERS: Final = 4000
"""How much of the end of a running text is kept."""
_SPACED_SHARE: Final = 0.1
"""Strings are joined if this share of them is spaced. In a stream of single characters, about a sixth is."""
_SPACED: Final = re.compile(r"\A ?\S{0,40}?[\u3001\u3002\uff0c]\Z|\A \S{1,40}\Z|\s\Z")
"""Matches a string with a trailing space, a word with a leading space, or the end of a Chinese clause."""


class _Strings:
    """Consecutive strings of a stream."""

    def __init__(self, rows: int) -> None:
        self._last: deque[str] = deque(maxlen=rows)
        self._text = ""
        self._n = 0
        self._n_spaced = 0

    def add(self, text: str) -> None:
        self._last.append(text)
        self._text = (self._text + text[-TEXT_CHARACTERS - 1 :])[-TEXT_CHARACTERS - 1 :]
        self._n += 1
        self._n_spaced += _SPACED.search(text[-50:]) is not None

    def shown(self) -> list[Shown]:
        if self._n == 1 or self._n_spaced < _SPACED_SHARE * self._n:
            return [show(text) for text in self._last]
        whole = Shown(visible(self._text), is_running=True)
        return [whole.shortened(TEXT_CHARACTERS)]


class Tail:
    """Collects values, and converts only the last `rows` of them to text."""

    def __init__(self, rows: int) -> None:
        self._rows = rows
        self._entries: deque[Any] = deque(maxlen=rows)

    def add(self, value: Any) -> None:
        """Add a value, or a `Shown` that stands for one."""
        if type(value) is not str:
            self._entries.append(value)
            return
        if not self._entries or type(self._entries[-1]) is not _Strings:
            self._entries.append(_Strings(self._rows))
        self._entries[-1].add(value)

    def shown(self) -> list[Shown]:
        """Return the last values. A running text counts as one."""
        entries = (each if type(each) in (Shown, _Strings) else show(each) for each in self._entries)
        self._entries = deque(entries, maxlen=self._rows)  # the values themselves may be large
        shown: list[Shown] = []
        for entry in self._entries:
            shown += entry.shown() if type(entry) is _Strings else [entry]
        return shown[-self._rows :]
