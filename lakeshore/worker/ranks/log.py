"""Merge the output of a job's ranks into its log."""

from __future__ import annotations

import time
from collections import defaultdict
from typing import Final

from lakeshore.base.locks import Lock
from lakeshore.worker.reporting.journals import Journals

_HOLD_SECONDS: Final = 0.5
"""How long the lines of other ranks wait for rank 0 to complete a line. A progress bar never does."""
_LONGEST_LINE: Final = 64 * 1024


class MergedLog:
    """Writes the text of rank 0 as it is, and that of the other ranks in whole lines with their numbers.

    Only the text of rank 0 is read for metrics and progress.
    """

    def __init__(self, journals: Journals) -> None:
        self._journals = journals
        self._lock = Lock()
        self._partial_lines = defaultdict[tuple[int, str], str](str)  # by rank and stream
        self._held: list[tuple[str, str]] = []  # each with its stream
        self._held_since = 0.0
        self._open_stream: str | None = None  # the stream in which rank 0 has left a line incomplete

    def write(self, rank: int, stream: str, text: str) -> None:
        """Add text that a rank has printed."""
        with self._lock:
            if rank == 0:
                self._write_first(stream, text)
            else:
                self._hold_lines(rank, stream, text)
            if self._open_stream is None:
                self._release()

    def note(self, text: str) -> None:
        """Add a line of lakeshore's own."""
        with self._lock:
            self._held.append(("stderr", f"lakeshore: {text}\n"))

    def flush(self, *, is_last: bool = False) -> None:
        """Write the lines that have waited long enough. At the end, write incomplete lines too."""
        with self._lock:
            if is_last:
                for (rank, stream), text in self._partial_lines.items():
                    if text.strip():
                        self._hold_lines(rank, stream, "\n")
            if is_last or time.monotonic() >= self._held_since + _HOLD_SECONDS:
                self._release()

    def _write_first(self, stream: str, text: str) -> None:
        lines, newline, rest = text.rpartition("\n")
        if newline:
            self._journals.write(stream, lines + newline)
            self._open_stream = None
            self._release()
        if rest:
            self._journals.write(stream, rest)
            self._open_stream = stream

    def _hold_lines(self, rank: int, stream: str, text: str) -> None:
        *lines, rest = (self._partial_lines[rank, stream] + text).split("\n")
        rest = _last_drawing(rest)
        if len(rest) > _LONGEST_LINE:
            lines.append(rest)
            rest = ""
        self._partial_lines[rank, stream] = rest
        if not self._held:
            self._held_since = time.monotonic()
        shown = (_last_drawing(line).rstrip("\r") for line in lines)
        self._held += [(stream, f"[rank {rank}] {line}\n") for line in shown if line.strip()]

    def _release(self) -> None:
        if self._held and self._open_stream is not None:
            self._journals.write_unread(self._open_stream, "\n")
            self._open_stream = None
        for stream, line in self._held:
            self._journals.write_unread(stream, line)
        self._held.clear()


def _last_drawing(line: str) -> str:
    """Drop the states of a progress bar that a carriage return has overwritten."""
    return line[line.rstrip("\r").rfind("\r") + 1 :]
