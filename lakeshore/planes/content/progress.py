"""The progress bar of a transfer that takes more than a second."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Final

from lakeshore.base.text import size

AFTER_SECONDS: Final = 1.0
_REDRAW_SECONDS: Final = 0.2
_LINE_SECONDS: Final = 10.0
"""The seconds between two lines of output if stderr is a file, in which a line cannot be redrawn."""
_WIDTH: Final = 20


class Bar(AbstractContextManager["Bar"]):
    """A context manager that draws a progress bar on stderr once its block has run for `AFTER_SECONDS`.

    Parameters
    ----------
    verb : str
        The activity to display, such as ``"storing"``.
    total : int
        The total number of bytes to transfer.
    """

    def __init__(self, verb: str, total: int) -> None:
        self._verb, self._total = verb, total
        self._due = time.monotonic() + AFTER_SECONDS
        self._label: Callable[[], str] = str
        self._name: str | None = None
        self._before = self._size = self._done = self._drawn = 0

    def begin(self, label: Callable[[], str], size: int) -> None:
        """Start the next content. `label` is called only if the bar is drawn."""
        self._before, self._size = self._before + self._size, size
        self._label, self._name = label, None

    def advance(self, done: int) -> None:
        """Record how many bytes of the current content have been transferred."""
        self._done = self._before + done
        if time.monotonic() >= self._due:
            self._draw("")

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self._done = self._total
        if self._drawn or (kind is None and self._size and time.monotonic() >= self._due):
            self._draw("\n" if kind is None else " stopped\n")

    def _draw(self, end: str) -> None:
        stream = sys.stderr
        if stream is None:
            return
        self._name = self._name or self._label()
        filled = _WIDTH * self._done // self._total
        line = (
            f"lakeshore: {self._verb} {self._name} [{'#' * filled:.<{_WIDTH}}] "
            f"{100 * self._done // self._total}% of {size(self._total)}"
        )
        redraws = stream.isatty() or type(stream).__module__.startswith("ipykernel")
        stream.write(f"\r{line:<{self._drawn}}{end}" if redraws else line + (end or "\n"))
        stream.flush()
        self._drawn = len(line)
        self._due = time.monotonic() + (_REDRAW_SECONDS if redraws else _LINE_SECONDS)
