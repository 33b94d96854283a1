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
