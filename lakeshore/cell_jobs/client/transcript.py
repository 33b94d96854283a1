"""A copy of the outputs that a cell has shown, in the format of a notebook."""

from __future__ import annotations

import itertools
import re
from collections import deque
from dataclasses import dataclass
from typing import Any, Final

MOST_BYTES: Final = 8_000_000
"""Beyond this size, the oldest outputs are dropped."""
_ENTRY_BYTES: Final = 100
_OVERWRITTEN: Final = re.compile(r"^[^\n]*\r(?=[^\r\n])", re.MULTILINE)
"""Matches the earlier versions of a line that a progress bar redraws."""


@dataclass(slots=True)
class _Entry:
    """An output, and the id by which a later display replaces it."""

    output: dict[str, Any]
    display_id: str | None = None

    @property
    def size_bytes(self) -> int:
        data = self.output.get("data", {})
        return _ENTRY_BYTES + len(self.output.get("text", "")) + sum(len(str(part)) for part in data.values())


class Transcript:
    """The outputs of one job.

    Attributes
    ----------
    size_bytes : int
        Their approximate size.
    is_cut : bool
        Whether the oldest ones were dropped.
    has_changed : bool
        Whether they need to be shown again. Whoever shows them resets it.
    """

    def __init__(self) -> None:
        self._entries: deque[_Entry] = deque()
        self.size_bytes = 0
        self.is_cut = False
        self.has_changed = True

    def add(self, item: dict[str, Any]) -> None:
        """Record an item of the job's log."""
        self.has_changed = True
        if "text" in item:
            self._add_text("stderr" if item["stream"] == "stderr" else "stdout", item["text"])
        elif item["display"]:
            metadata = item.get("metadata") or {}
            output = {"output_type": "display_data", "data": item["display"], "metadata": metadata}
            if "id" in item:
                self._update(item["id"], output)
            if not item.get("update"):
                self._append(_Entry(output=output, display_id=item.get("id")))

    def add_error(self, error: BaseException) -> None:
        """Record the error with which the cell has ended."""
        self.has_changed = True
        name = type(error).__name__
        render = getattr(error, "_render_traceback_", None)
        lines = [f"{name}: {error}"] if render is None else render()
        output = {"output_type": "error", "ename": name, "evalue": "", "traceback": lines}
        self._append(_Entry(output=output))

    def _add_text(self, stream: str, text: str) -> None:
        last = self._entries[-1].output if self._entries else {}
        if last.get("name") == stream and not last["text"].endswith("\n"):
            self.size_bytes -= self._entries.pop().size_bytes
            text = last["text"] + text
        lines, newline, open_line = _OVERWRITTEN.sub("", text).rpartition("\n")
        for part in filter(None, (lines + newline, open_line)):
            self._append(_Entry({"output_type": "stream", "name": stream, "text": part}))

    def _update(self, display_id: str, output: dict[str, Any]) -> None:
        for entry in self._entries:
            if entry.display_id == display_id:
                self.size_bytes -= entry.size_bytes
                entry.output = output
                self.size_bytes += entry.size_bytes

    def _append(self, entry: _Entry) -> None:
        self._entries.append(entry)
        self.size_bytes += entry.size_bytes
        while self.size_bytes > MOST_BYTES:
            self.size_bytes -= self._entries.popleft().size_bytes
            self.is_cut = True

    def outputs(self) -> list[dict[str, Any]]:
        """Return the outputs, with consecutive text joined."""
        outputs: list[dict[str, Any]] = []
        for stream, entries in itertools.groupby(self._entries, key=lambda entry: entry.output.get("name")):
            if stream is None:
                outputs += [entry.output for entry in entries]
            else:
                text = "".join(entry.output["text"] for entry in entries)
                outputs.append({"output_type": "stream", "name": stream, "text": text})
        return outputs
