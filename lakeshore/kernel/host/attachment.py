"""Send each output to the user's machine once and in order, although the connection may break."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import time
from collections.abc import Callable
from typing import Final

from lakeshore.kernel.host.journal import LIMIT_BYTES, Journal, answer
from lakeshore.kernel.host.ports import carry
from lakeshore.kernel.messages import Message
from lakeshore.kernel.packets import (
    NOTES,
    PING_SECONDS,
    Answer,
    Dial,
    Hello,
    Ping,
    Question,
    Recall,
    Recalled,
    Request,
    Status,
    receive,
    send,
)

_SILENT_SECONDS: Final = 5 * PING_SECONDS
"""A relay that is silent for this long is asleep. It gets its output from the journal when it wakes."""


class Attachment:
    """Sends each output to the relay once and in order, and passes on the relay's requests."""

    def __init__(
        self,
        journal: Journal,
        on_hello: Callable[[Hello], object],
        on_request: Callable[[Request], object],
        status: Callable[[], Status],
        past: Callable[[], Recalled],
    ) -> None:
        self._journal = journal
        self._on_hello = on_hello
        self._on_request = on_request
        self._status = status
        self._past = past
        self._recalling: asyncio.Task[None] | None = None  # meanwhile, new output waits in the journal
        self._writer: asyncio.StreamWriter | None = None
        self._sent = 0
        self._heard_at = -math.inf
        self._questions: dict[int, asyncio.Future[bytes | None]] = {}
        self._ids = itertools.count(time.time_ns())
        self._expected_until = time.monotonic() + 3 * _SILENT_SECONDS

    @property
    def has_left(self) -> bool:
        """Whether the relay has closed its connection, or has not come."""
        return self._writer is None and time.monotonic() > self._expected_until

    @property
    def is_attached(self) -> bool:
        """Whether a relay is connected and awake."""
        return self._writer is not None and time.monotonic() < self._heard_at + _SILENT_SECONDS

    def _hear(self) -> None:
        self._heard_at = time.monotonic()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle a connection. A `Hello` replaces an earlier one, whose end may not have been noticed."""
        packets = receive(reader, self._hear)
        try:
            async for packet in packets:
                if isinstance(packet, Dial):
                    with contextlib.suppress(OSError):
                        await carry(*await asyncio.open_connection("localhost", packet.port), packets, writer)
                if isinstance(packet, Hello):
                    if self._writer is not None:
                        self._writer.transport.abort()
                    self._writer = writer
                    self._recalling = None
                    self._expected_until = -math.inf
                    self._sent = self._journal.cursor if packet.cursor is None else packet.cursor
                    self._on_hello(packet)  # stored requests were sent before the ones that follow now
                if writer is not self._writer:
                    return
                self._catch_up(writer)
                if isinstance(packet, Request):
                    self._on_request(packet)
                elif isinstance(packet, Recall):
                    self._recalling = asyncio.create_task(self._recall(writer, packet, self._past()))
                elif isinstance(packet, Answer) and packet.id in self._questions:
                    self._questions.pop(packet.id).set_result(packet.data)
                elif isinstance(packet, Hello | Ping) and self._sent >= self._journal.cursor:
                    send(writer, self._status())
        finally:
            writer.close()
            if writer is self._writer:
                self._writer = None

    async def _recall(self, writer: asyncio.StreamWriter, recall: Recall, past: Recalled) -> None:
        """Answer a request, while others such as an interrupt are still being served."""
        try:
            for piece in await asyncio.to_thread(answer, past, recall):
                send(writer, piece)
        finally:
            if writer is self._writer:
                self._recalling = None
                self._catch_up(writer)

    def _may_send(self, writer: asyncio.StreamWriter) -> bool:
        return self._recalling is None and writer.transport.get_write_buffer_size() < 2 * LIMIT_BYTES

    def _catch_up(self, writer: asyncio.StreamWriter) -> None:
        if self._sent < self._journal.cursor and self._may_send(writer):
            for output in self._journal.after(self._sent):
                send(writer, output)
            self._sent = self._journal.cursor

    def publish(self, message: Message) -> None:
        """Add a message to the journal, and send it at once if the relay has all earlier ones."""
        is_current = self._sent >= self._journal.cursor
        self._journal.cursor = max(self._journal.cursor, self._sent)  # another node's clock may be ahead
        output = self._journal.add(message)
        if self._writer is not None and is_current and self.is_attached and self._may_send(self._writer):
            if message.channel != NOTES:
                send(self._writer, output)
            self._sent = output.seq

    async def ask(self, data: bytes) -> bytes | None:
        """Return the relay's answer to a question, or None as soon as it is not attached."""
        writer = self._writer
        if writer is None or not self.is_attached:
            return None
        id = next(self._ids)
        answer = self._questions[id] = asyncio.get_running_loop().create_future()
        send(writer, Question(id, data))
        while not answer.done() and self.is_attached and writer is self._writer:
            await asyncio.wait([answer], timeout=PING_SECONDS)
        self._questions.pop(id, None)
        return answer.result() if answer.done() else None
