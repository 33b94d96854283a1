"""Follow the cells of ``lakeshore kernel run``, and report how they have ended, or how to get the rest."""

from __future__ import annotations

import base64
import io
import os
import re
import shlex
import shutil
import signal
import sys
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

from lakeshore.base import posix
from lakeshore.base.text import first_line, plural
from lakeshore.cli import output
from lakeshore.cli.output import has_colours, log_text, note
from lakeshore.errors import LakeshoreError
from lakeshore.kernel.messages import Message
from lakeshore.kernel.shell.run import SentCell, ShellRun, Viewer, is_clean_exit
from lakeshore.kernel.text.widgets import Widgets, text_of_bundle, widget_of

_EXIT_CODES: Final = {"ok": 0, "error": output.FAILED, "running": 4}
_SUFFIXES: Final = {
    "image/png": "png",
    "image/jpeg": "jpg",
    "image/svg+xml": "svg",
    "image/gif": "gif",
    "application/pdf": "pdf",
}
_LAST_SECONDS: Final = 2.0
"""How long the command waits for the end of its cells once nobody reads their output."""
_DRAWN_BAR: Final = re.compile(r"[━█╸╺]{5} +\d")


def follow(run: ShellRun, figures: Path | None, *, json: bool) -> int:
    """Print the output and the outcome of a run, and return the exit code."""
    signals: list[int] = []

    def leave(number: int, frame: object) -> None:
        """Leave between two messages, so that nothing is lost. A second signal ends any wait."""
        signals.append(number)
        run.deadline = 0.0
        if len(signals) > 1:
            raise KeyboardInterrupt

    def catch_signals() -> None:
        signal.signal(signal.SIGINT, leave)
        signal.signal(signal.SIGTERM, leave)

    exit_code = None
    printer = CellPrinter(run, figures, json=json)
    try:
        run.follow(Viewer(printer.show, printer.remember, output.note, catch_signals))
    except (KeyboardInterrupt, LakeshoreError) as error:
        if run.token is None:  # nothing has been sent
            raise
        output.note(str(error) or "interrupted.")
        exit_code = output.UNREACHABLE if isinstance(error, LakeshoreError) else output.INTERRUPTED
    printer.finish()
    status = _status(run)
    command = _resuming(run, figures, json=json)
    message = _message(run, command, has_shown_error=printer.collected.error is not None)
    if json:
        cells = [
            {"code": each.code, "count": each.count, "status": each.status, "result": each.result}
            for each in run.cells.values()
        ]
        data = {
            "status": status,
            **{name: stream.file.getvalue() for name, stream in printer.streams.items()},
            **asdict(printer.collected),
            "cells": cells,
            "message": message,
            "resume": command,
        }
        output.answer(data, "", json=True)
    elif message:
        output.note(message)
    if signals and status == "running":
        return 128 + signals[0]
    return exit_code or _EXIT_CODES[status]


def _status(run: ShellRun) -> str:
    if run.token:
        return "running"
    return "ok" if all(cell.status == "ok" for cell in run.cells.values()) else "error"


def _resuming(run: ShellRun, figures: Path | None, *, json: bool) -> str | None:
    """Return the command that gets the rest, if there is any. The kernel's id works in any directory."""
    options = [] if figures is None else ["--figures", str(figures.absolute())]
    options += ["--json"] if json else []
    return run.token and shlex.join(
        ["lakeshore", "kernel", "run", run.record.id, "--resume", run.token, *options]
    )


def _message(run: ShellRun, command: str | None, *, has_shown_error: bool) -> str | None:
    """Return what the output of the cells does not show."""
    if command:
        if not run.is_confirmed:
            state = "on its way to the kernel, or running there"
        elif run.has_started:
            state = "still running"
        else:
            state = "queued, and runs as soon as the kernel is ready"
        return f"the code is {state}. To get the rest of its output, run:\n  {command}"
    statuses = [cell.status for cell in run.cells.values()]
    if "lost" in statuses:
        return (
            "the kernel has no record of how this code ended: it has not arrived, or its output is no longer "
            f"stored. `lakeshore kernel output {run.record.id}` shows what has run."
        )
    errors = [cell.error for cell in run.cells.values() if cell.error and cell.count is None]
    if errors and not has_shown_error:  # the journal lacks the errors of a relay
        return errors[0]
    n_aborted = statuses.count("aborted")
    if n_aborted:
        text = f"{n_aborted} {plural(n_aborted, 'cell')} did not run, after an error or an interrupt."
        position = next(cell.position for cell in run.cells.values() if cell.status != "ok")
        return text if position is None else f"{text} To continue, begin --cells at {position}."
    return None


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


class WidgetLog:
    """A bar is printed once it, its cell or the command ends. A label is also printed when displayed."""

    def __init__(self) -> None:
        self._widgets = Widgets()
        self._printed: dict[str, str] = {}  # for each displayed widget
        self._changed: dict[str, None] = {}  # since then, in the order of their displays
        self._capturing: str | None = None

    def redrawn_in(self, message: Message) -> str | None:
        """If a display is one frame of a bar that is drawn as text, return its Output widget."""
        is_frame = self._capturing is not None and message.kind == "display_data"
        text = message.content["data"].get("text/plain", "") if is_frame else ""
        return self._capturing if _DRAWN_BAR.search(log_text(text, colours=False)) else None

    def display(self, id: str) -> str | None:
        """Return the text to print for a new display, or None for a widget that is not followed."""
        if not self._widgets.has_text(id):
            return None
        self._printed[id] = ""
        self._changed[id] = None
        is_running = self._widgets.has_bar(id) and not self._widgets.has_ended(id)
        return "" if is_running else self._take(id)

    def text(self, id: str) -> str:
        """Return the present text of a widget."""
        return self._widgets.text(id)

    def note(self, message: Message, *, is_old: bool = False) -> list[str]:
        """Return the bars that a message has ended. An earlier command has got a message that `is_old`."""
        id = self._widgets.note(message)
        if id is None:
            return []
        if "msg_id" in (state := message.widget_update()):
            self._capturing = id if state["msg_id"] else None
        *inner, outer = self._widgets.around(id)
        if (is_old or id in self._widgets.counters) and self._widgets.has_bar(outer):
            self._printed.setdefault(outer, "")  # its display is not sent again
        displayed = [each for each in (*inner, outer) if each in self._printed]
        self._changed.update(dict.fromkeys(displayed))
        return [text for each in displayed if self._widgets.has_ended(each) and (text := self._take(each))]

    def running(self) -> str:
        """Return one line with the bars that have not been printed."""
        bars = [id for id in self._changed if self._widgets.has_bar(id) and not self._is_nested(id)]
        return " | ".join(line for id in bars for line in self.text(id).splitlines())

    def rest(self) -> list[str]:
        """Return the texts that have changed since they were printed."""
        return list(filter(None, map(self._take, list(self._changed))))

    def _is_nested(self, id: str) -> bool:
        return any(box in self._printed for box in self._widgets.around(id)[1:])

    def _take(self, id: str) -> str:
        del self._changed[id]
        text = self.text(id)
        is_new = text != self._printed[id] and not self._is_nested(id)
        self._printed[id] = text
        return text if is_new else ""
