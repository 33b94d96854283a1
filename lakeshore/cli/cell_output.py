"""`CellPrinter`: print the output of a kernel's cells as a log, or collect it for ``--json``."""

from __future__ import annotations

import base64
import io
import os
import shutil
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from lakeshore.base import posix
from lakeshore.base.text import first_line
from lakeshore.cli.output import has_colours, log_text, note
from lakeshore.cli.widget_log import WidgetLog
from lakeshore.kernel.messages import Message
from lakeshore.kernel.shell.run import SentCell, ShellRun, is_clean_exit
from lakeshore.kernel.text.bundles import text_of_bundle
from lakeshore.kernel.text.widgets import widget_of

_SUFFIXES: Final = {
    "image/png": "png",
    "image/jpeg": "jpg",
    "image/svg+xml": "svg",
    "image/gif": "gif",
    "application/pdf": "pdf",
}
_LAST_SECONDS: Final = 2.0
"""How long the command waits for the end of its cells once nobody reads their output."""


@dataclass
class _Stream:
    """A destination for text. Unless it is a terminal, it gets only the last state of a progress bar."""

    file: Any
    _open_line: str = ""

    def write(self, text: str) -> None:
        if self.file.isatty():
            self._put(text)
            return
        *lines, self._open_line = (self._open_line + text).split("\n")
        self._put("".join(f"{_last_state(line)}\n" for line in lines))

    def flush(self, end: str = "") -> None:
        """Write the line that has no end yet."""
        line = _last_state(self._open_line)
        self._open_line = ""
        self._put(line and line + end)

    def _put(self, text: str) -> None:
        # A terminal without colors needs the carriage returns too.
        parts = (log_text(part, colours=has_colours(self.file)) for part in text.split("\r"))
        self.file.write("\r".join(parts))
        self.file.flush()


def _last_state(line: str) -> str:
    *earlier, last = line.rstrip("\r").split("\r")
    return "" if earlier and last.isspace() else last


@dataclass
class Collected:
    """What ``--json`` has besides the text of the two streams."""

    result: str | None = None
    error: dict[str, str] | None = None
    figures: list[str] = field(default_factory=list)


class CellPrinter:
    """Shows one run. Figures go to `folder`, or to a temporary one."""

    def __init__(self, run: ShellRun, folder: Path | None, *, json: bool) -> None:
        self.collected = Collected()
        self.streams = {
            name: _Stream(io.StringIO() if json else getattr(sys, name)) for name in ("stdout", "stderr")
        }
        self._run = run
        self._folder = folder
        self._is_json = json
        self._display_ids: set[str | None] = set()
        self._updates: dict[str, Message] = {}  # a log cannot replace a display, so it gets the last state
        self._widgets = WidgetLog()
        self._bars = ""  # the last line of a terminal, until other text replaces it
        self._is_within_line = False

    def remember(self, message: Message) -> None:
        """Take note of a message that has been printed before."""
        self._widgets.note(message, is_old=True)

    def show(self, cell: SentCell, message: Message) -> None:
        """Print a message."""
        content = message.content
        if message.kind == "stream":
            self._write(content["name"], content["text"])
        elif message.kind == "execute_input" and len(self._run.cells) > 1 and not self._is_json:
            self._write_line("stderr", f"── [{cell.count}] {first_line(cell.code.strip())}")
        elif message.kind == "error" and not is_clean_exit(message):
            traceback = "\n".join(content["traceback"])
            plain = log_text(traceback, colours=False)
            self.collected.error = {
                "name": content["ename"],
                "message": content["evalue"],
                "traceback": plain,
            }
            self._write_line("stderr", traceback)
        elif message.kind == "update_display_data":
            id = content["transient"]["display_id"]
            # The panel of a job is updated on behalf of whichever cell is the latest.
            if id in self._display_ids or not id.startswith("lakeshore-"):
                self._updates[id] = message
        elif (widget := self._widgets.redrawn_in(message)) and not self.streams["stdout"].file.isatty():
            self._updates[widget] = message
        elif message.kind in ("display_data", "execute_result"):
            self._display_ids.add(content.get("transient", {}).get("display_id"))
            self._display(message)
        elif message.kind.startswith("comm_"):
            for text in self._widgets.note(message):
                self._write_line("stdout", text)
        elif pages := [each["data"]["text/plain"] for each in content.get("payload", ()) if "data" in each]:
            self._write_line("stdout", "\n".join(pages))  # the help of ``name?``
        elif message.is_idle:
            self.finish("\n" if len(self._run.cells) > 1 else "")
        if self.streams["stdout"].file.isatty() and not self._is_within_line:
            self._draw_bars(self._widgets.running())

    def _draw_bars(self, text: str) -> None:
        line = text[: shutil.get_terminal_size().columns - 1]
        if line != self._bars:
            self.streams["stdout"].write(f"\r{line.ljust(len(self._bars))}\r")
            self._bars = line

    def finish(self, end: str = "") -> None:
        """Print what has been held back."""
        while self._updates:
            self._display(self._updates.pop(next(iter(self._updates))))
        for text in self._widgets.rest():
            self._write_line("stdout", text)
        for name in self.streams:
            self._write(name, "", end)

    def _display(self, message: Message) -> None:
        data = message.content["data"]
        text = whole = text_of_bundle(data)
        widget = widget_of(message.content)
        if kind := next((each for each in _SUFFIXES if each in data), None):
            text = whole = self._save(kind, data[kind])
        elif widget is not None and (first := self._widgets.display(widget)) is not None:
            text = first
            whole = self._widgets.text(widget)
        if message.kind == "execute_result":
            self.collected.result = log_text(whole, colours=False)
            self._run.cells[message.parent_id].result = self.collected.result
        is_collected = self._is_json and (kind or message.kind == "execute_result")
        if text and not is_collected:
            self._write_line("stderr" if text.startswith("lakeshore: ") else "stdout", text)

    def _save(self, kind: str, data: str) -> str:
        """Write a figure to a new file, and return its path. If that fails, say so, and return no text."""
        try:
            content = data.encode() if kind == "image/svg+xml" else base64.b64decode(data)
            folder = self._folder or posix.private_folder("figures")
            folder.mkdir(parents=True, exist_ok=True)
            path = folder.absolute() / f"figure-{os.urandom(4).hex()}.{_SUFFIXES[kind]}"
            with path.open("xb") as file:
                file.write(content)
        except (OSError, ValueError) as error:
            note(f"a figure could not be saved: {error}")
            return ""
        self.collected.figures.append(str(path))
        return str(path)

    def _write_line(self, name: str, text: str) -> None:
        self._write(name, "", "\n")
        self._write(name, text.removesuffix("\n") + "\n")

    def _write(self, name: str, text: str, end: str | None = None) -> None:
        """Write to a stream. With an `end`, also write its last line, followed by that."""
        stream = self.streams.get(name, self.streams["stdout"])
        self._draw_bars("")
        if text:
            self._is_within_line = not text.endswith("\n")
        try:
            stream.write(text)
            if end is not None:
                stream.flush(end)
        except BrokenPipeError:  # the reader, such as `head`, has exited
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.file.fileno())
            self._run.deadline = min(self._run.deadline, time.monotonic() + _LAST_SECONDS)
