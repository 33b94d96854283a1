"""`Journal`: the recent output of a kernel, for a relay that has missed it."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

from lakeshore.kernel.host.record_file import RecordFile, read_records
from lakeshore.kernel.host.thinning import joined, within, without_superseded
from lakeshore.kernel.messages import Message
from lakeshore.kernel.packets import NOTES, Output

LIMIT_BYTES: Final = 64 * 1024 * 1024
"""A journal that exceeds this size is reduced to half of it."""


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
    """Only code causes output that is worth a place on disk. What the user types may be a password."""
    if output.message.channel == NOTES and output.message.kind == "stream":
        return False
    return output.message.read("parent").get("msg_type") == "execute_request"
