"""Messages of the Jupyter protocol, whose parts stay bytes unless somebody needs to read them.

https://jupyter-client.readthedocs.io/en/stable/messaging.html#the-wire-protocol
"""

from __future__ import annotations

import hmac
import json
import os
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from functools import cached_property
from typing import Any, Final

PROTOCOL: Final = "5.3"
_DELIMITER: Final = b"<IDS|MSG>"
_PARTS: Final = ("header", "parent", "metadata", "content")
_SESSION: Final = os.urandom(16).hex()


class Message:
    """A message without its routing prefix and signature. `parts` are four JSON objects and any buffers."""

    def __init__(self, channel: str, parts: Sequence[bytes]) -> None:
        self.channel = channel
        self.parts = parts

    @classmethod
    def new(cls, channel: str, kind: str, parent: Message | None = None, /, **content: Any) -> Message:
        """Create a message, as a reaction to `parent`."""
        header = {
            "msg_id": os.urandom(16).hex(),
            "msg_type": kind,
            "session": _SESSION,
            "username": "lakeshore",
            "date": datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
            "version": PROTOCOL,
        }
        return cls(channel, [_dump(header), parent.parts[0] if parent else b"{}", b"{}", _dump(content)])

    def read(self, part: str) -> dict[str, Any]:
        """Parse the header, the parent, the metadata or the content."""
        return json.loads(self.parts[_PARTS.index(part)].decode("utf-8", "replace")) or {}

    def replacing(self, part: str, value: Mapping[str, Any]) -> Message:
        """Return a copy in which one part has another value."""
        parts = list(self.parts)
        parts[_PARTS.index(part)] = _dump(value)
        return Message(self.channel, parts)

    @cached_property
    def id(self) -> str:
        """The id of the message."""
        return str(self.read("header")["msg_id"])

    @cached_property
    def kind(self) -> str:
        """The type of the message."""
        return str(self.read("header")["msg_type"])

    @cached_property
    def parent_id(self) -> str:
        """The id of the request that has caused the message, or an empty string."""
        return str(self.read("parent").get("msg_id", ""))

    @cached_property
    def session(self) -> str:
        """The client or the process that has sent the message."""
        return str(self.read("header").get("session"))

    @property
    def is_own(self) -> bool:
        """Whether this process has created the message."""
        return self.session == _SESSION

    def as_own(self) -> Message:
        """Return a copy with the session of this process."""
        return self.replacing("header", self.read("header") | {"session": _SESSION})

    @property
    def content(self) -> dict[str, Any]:
        """The content, which is parsed on each use."""
        return self.read("content")

    @property
    def size_bytes(self) -> int:
        """The size of all parts."""
        return sum(map(len, self.parts))

    @property
    def is_reply(self) -> bool:
        """Whether a message from the kernel is the reply to a request."""
        return self.channel in ("shell", "control")

    @property
    def is_idle(self) -> bool:
        """Whether this is the last message that the handling of a request publishes."""
        return self.kind == "status" and self.content["execution_state"] == "idle"

    def widget_update(self) -> dict[str, Any]:
        """Return the attributes that the message sets in a widget. Those with binary values are None."""
        data = self.content.get("data") if self.kind == "comm_msg" else None
        if not (
            isinstance(data, dict) and data.get("method") == "update" and isinstance(data.get("state"), dict)
        ):
            return {}
        return {**dict.fromkeys(path[0] for path in data.get("buffer_paths", ())), **data["state"]}

    def status(self, state: str) -> Message:
        """Return the message which says that the kernel is "busy" with this request, or "idle" again."""
        return Message.new("iopub", "status", self, execution_state=state)

    def reply(self, **content: Any) -> Message:
        """Return a reply to this request."""
        return Message.new(self.channel, self.kind.replace("_request", "_reply"), self, **content)

    def display(self, text: str) -> Message:
        """Return an output of this request that has plain text."""
        return Message.new("iopub", "display_data", self, data={"text/plain": text}, metadata={})

    def warning(self, text: str) -> Message:
        """Return an output of this request that front ends highlight."""
        return Message.new("iopub", "stream", self, name="stderr", text=f"lakeshore: {text}\n")


def _dump(value: Mapping[str, Any]) -> bytes:
    return json.dumps(value).encode()


class Signer:
    """Converts between messages and the frames of ZeroMQ, with the key of one connection file."""

    def __init__(self, key: str, scheme: str = "hmac-sha256") -> None:
        self._key = key.encode()
        self._digest = scheme.removeprefix("hmac-")

    def _signature(self, parts: Sequence[bytes]) -> bytes:
        if not self._key:
            return b""
        return hmac.digest(self._key, b"".join(parts[: len(_PARTS)]), self._digest).hex().encode()

    def frames(self, message: Message) -> list[bytes]:
        """Return the frames that follow the routing prefix."""
        return [_DELIMITER, self._signature(message.parts), *message.parts]

    def parse(self, channel: str, frames: list[bytes]) -> tuple[list[bytes], Message]:
        """Return the routing prefix and the message. Raise `ValueError` unless its signature is valid."""
        at = frames.index(_DELIMITER)
        signature, *parts = frames[at + 1 :]
        if len(parts) < len(_PARTS) or not hmac.compare_digest(signature, self._signature(parts)):
            raise ValueError("the message has an invalid signature")
        return frames[:at], Message(channel, parts)


class Exchange:
    """A request, and what the kernel still owes for it. A front end waits for a reply and an idle status."""

    def __init__(self, request: Message) -> None:
        self.request = request
        self.has_started = False
        self.needs_reply = request.kind.endswith("_request")
        self.needs_idle = self.needs_reply

    @property
    def is_complete(self) -> bool:
        """Whether nothing is owed."""
        return not (self.needs_reply or self.needs_idle)

    def note(self, message: Message) -> None:
        """Take note of a message whose parent is the request."""
        self.has_started = True
        self.needs_reply = self.needs_reply and not message.is_reply
        self.needs_idle = self.needs_idle and not message.is_idle

    def ending(self, *outputs: Message, **reply: Any) -> list[Message]:
        """Return the messages that complete the exchange in place of the kernel."""
        messages = [] if self.has_started else [self.request.status("busy")]
        if self.needs_reply:
            messages += [*outputs, self.request.reply(**reply)]
        if self.needs_idle:
            messages.append(self.request.status("idle"))
        return messages

    def success(self, *, count: int | None = None) -> list[Message]:
        """Return the messages that complete a cell without an error."""
        return self.ending(status="ok", execution_count=count, payload=[], user_expressions={})

    def failure(self, name: str, text: str, count: int | None = None) -> list[Message]:
        """Return the messages that complete the exchange with an error."""
        error = {"ename": name, "evalue": text, "traceback": [f"{name}: {text}"]}
        output = Message.new("iopub", "error", self.request, **error)
        return self.ending(output, status="error", execution_count=count, **error)
