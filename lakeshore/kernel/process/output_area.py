"""`OutputArea`: follow what a cell has shown, to add one display where it disturbs nothing."""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable
from typing import Any, Final

from lakeshore.base.locks import RLock

LONG_SECONDS: Final = 3.0
"""How long a cell runs, without a prompt and without clearing its output, before it gets a status line."""
_OUTPUTS: Final = ("display_data", "execute_result", "error")
_LONGEST_LINE: Final = 1000

Content = dict[str, Any]


class OutputArea:
    """The outputs of one running cell. A front end only joins printed text that no display divides.

    Parameters
    ----------
    send : callable
        Publishes a message of the given type and content for the cell.

    Attributes
    ----------
    lock : RLock
        Hold it from `before` until the message is sent.
    is_shown : bool
        Whether the display is among the outputs.
    """

    def __init__(self, send: Callable[[str, Content], object]) -> None:
        self.lock = RLock()
        self.is_shown = False
        self._send = send
        self._calm_since = time.monotonic()
        self._waiting: Content | None = None
        self._id = uuid.uuid4().hex
        self._stream = ""
        self._open_line = ""
        self._is_about_to_clear = False
        self._capturing: set[str] = set()

    def postpone(self) -> None:
        """Start the time before the display appears again."""
        with self.lock:
            self._calm_since = time.monotonic()
            self._waiting = None

    def show(self, bundle: Content, *, is_urgent: bool = False) -> None:
        """Update the display, or add it at the next opportunity. An urgent one may divide a line."""
        content = {"data": bundle, "metadata": {}, "transient": {"display_id": self._id}}
        with self.lock:
            if self.is_shown:
                self._send("update_display_data", content)
            elif time.monotonic() >= self._calm_since + LONG_SECONDS:
                self._waiting = content
                if self._may_add() and (is_urgent or not self._open_line):
                    self._add()

    def _may_add(self) -> bool:
        return self._waiting is not None and not (self._capturing or self._is_about_to_clear)

    def _add(self) -> None:
        assert self._waiting is not None
        self._send("display_data", self._waiting)
        self._waiting = None
        self.is_shown = True

    def before(self, kind: str, content: Content) -> None:
        """Note a message that the cell is about to send."""
        if kind == "comm_msg":
            self._note_widget(content)
        elif self._capturing:
            return
        elif kind == "stream":
            self._before_text(content["name"], content["text"])
        elif kind in _OUTPUTS:
            self._open_line = ""
            self._is_about_to_clear = False
        elif kind == "clear_output":
            self.postpone()
            self.is_shown = False
            self._open_line = ""
            self._is_about_to_clear = bool(content["wait"])

    def _note_widget(self, content: Content) -> None:
        """Note when an Output widget starts or stops taking the cell's outputs."""
        match content.get("data"):
            case {"state": {"msg_id": ""}}:
                self._capturing.discard(content["comm_id"])
            case {"state": {"msg_id": str()}}:
                self._capturing.add(content["comm_id"])

    def _before_text(self, stream: str, text: str) -> None:
        line = self._open_line if stream == self._stream else ""
        if self._may_add():
            is_bar = stream == "stderr" and text.startswith("\r")
            if line and is_bar:  # as with `tqdm.write`, the bar moves below the new output
                width = max(map(len, line.split("\r")))
                self._send("stream", {"name": stream, "text": f"\r{' ' * width}\r"})
            if is_bar or not line:
                self._add()
        self._stream = stream
        self._open_line = (line + text[-_LONGEST_LINE:]).rpartition("\n")[2][-_LONGEST_LINE:]
        self._is_about_to_clear = False
