"""What a front end learns about a cell from the messages of a kernel."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

Message = dict[str, Any]
_OUTPUTS = ("stream", "display_data", "update_display_data", "execute_result", "error", "clear_output")


@dataclass
class CellResult:
    """What a cell has shown so far, and its reply once that has arrived."""

    text: str = ""
    """All of it in order: both streams, every version of each display, the value and the traceback."""
    stdout: str = ""
    value: str | None = None
    """The text of the last expression."""
    error: str | None = None
    """The name of the exception."""
    is_idle: bool = False
    """Whether the kernel has published all output of the cell."""
    messages: list[Message] = field(default_factory=list, repr=False)
    """Everything that the kernel has published for the cell, including the messages of widgets."""
    reply: dict[str, Any] = field(default_factory=dict, repr=False)

    @property
    def status(self) -> str | None:
        """Either "ok", "error" or "aborted", or None before the reply."""
        return self.reply.get("status")

    @property
    def count(self) -> int | None:
        return self.reply.get("execution_count")

    @property
    def outputs(self) -> list[tuple[str, dict[str, Any]]]:
        """The type and content of each output, without the status lines of lakeshore."""
        shown = [each for each in self.messages if each["msg_type"] in _OUTPUTS and not _is_status_line(each)]
        return [(each["msg_type"], each["content"]) for each in shown]

    @property
    def static_text(self) -> str:
        """Like `text`, but only with the first version of each display. Updates may be for other cells."""
        return _text_of(each for each in self.messages if each["msg_type"] != "update_display_data")

    @property
    def error_text(self) -> str:
        """The message and the traceback of the reply."""
        return "\n".join([self.reply.get("evalue", ""), *self.reply.get("traceback", ())])

    def add_message(self, message: Message) -> None:
        kind, content = message["msg_type"], message["content"]
        self.messages.append(message)
        self.text += _text_of([message])
        if kind == "stream" and content["name"] == "stdout":
            self.stdout += content["text"]
        elif kind == "execute_result":
            self.value = _plain_text(message)
        elif kind == "error" and not self.reply:
            self.error = content["ename"]
        elif kind == "status" and content["execution_state"] == "idle":
            self.is_idle = True

    def add_reply(self, message: Message) -> None:
        """The reply decides about the error, since a cell can also show the error of something else."""
        self.reply = message["content"]
        self.error = self.reply.get("ename")


def _plain_text(message: Message) -> str:
    return message["content"].get("data", {}).get("text/plain", "")


def _is_status_line(message: Message) -> bool:
    return _plain_text(message).startswith("lakeshore:")


def _text_of(messages: Iterable[Message]) -> str:
    text = ""
    for message in messages:
        if message["msg_type"] in _OUTPUTS:
            content = message["content"]
            text += content.get("text", "") + _plain_text(message) + "\n".join(content.get("traceback", ()))
            if _is_status_line(message):
                text += "\n"  # it may be repeated, and must not run into the next one
    return text
