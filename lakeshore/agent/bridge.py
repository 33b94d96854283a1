"""Reach an agent on another machine of a cluster through its `lakeshore.agent.gate`."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final

from lakeshore.agent import ownership
from lakeshore.agent.layout import Layout
from lakeshore.agent.ownership import Owner
from lakeshore.planes.ssh.protocol import known_fields

CONNECT: Final = "connect"
ACCEPTED: Final = b"accepted\n"
GREETING_SECONDS: Final = 20.0
_HEAD_START_SECONDS: Final = 0.25
"""The time that an address gets before the next one is tried too, as in RFC 8305."""
_CHUNK_BYTES: Final = 256 * 1024

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@dataclass(slots=True)
class GateAddress:
    """Where an agent listens, the certificate that it presents, and the token that it expects."""

    FILE: ClassVar[str] = "gate.json"

    hosts: list[str]
    port: int
    certificate: str = field(repr=False)
    token: str = field(repr=False)

    @classmethod
    def of(cls, owner: Owner) -> GateAddress | None:
        """Return the address of an owner's gate, or None if it has not opened one."""
        if not owner.has_file(cls.FILE):
            return None
        return known_fields(cls, json.loads((owner.folder / cls.FILE).read_bytes()))

    def ask(self, action: str) -> bool:
        """Send an action, and return whether the agent has accepted it."""

        async def send() -> None:
            _, writer = await self.dial(action)
            writer.transport.abort()

        try:
            asyncio.run(send())
        except OSError:
            return False
        return True

    async def dial(self, action: str) -> Streams:
        """Send an action, and return the connection. Raise `OSError` unless the agent accepts it."""
        async with asyncio.timeout(GREETING_SECONDS):
            reader, writer = await self._first_connection()
            try:
                writer.write(f"{self.token} {action}\n".encode())
                if await reader.readline() != ACCEPTED:
                    raise ConnectionRefusedError
            except BaseException:
                writer.transport.abort()
                raise
        return reader, writer

    async def _first_connection(self) -> Streams:
        """Connect to whichever address first presents the certificate, and try that one first next time."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False  # no other certificate is trusted
        context.load_verify_locations(cadata=self.certificate)
        first: asyncio.Future[Streams] = asyncio.get_running_loop().create_future()

        async def attempt(position: int, host: str) -> None:
            await asyncio.sleep(position * _HEAD_START_SECONDS)
            with contextlib.suppress(OSError):
                reader, writer = await asyncio.open_connection(host, self.port, ssl=context)
                if first.done():
                    writer.transport.abort()
                else:
                    self.hosts = [host, *(other for other in self.hosts if other != host)]
                    first.set_result((reader, writer))

        def give_up(done: asyncio.Future[Any]) -> None:
            done.exception()  # otherwise asyncio logs the cancellation of the slower attempts
            if not first.done():
                first.set_exception(ConnectionRefusedError())

        attempts = asyncio.gather(*(attempt(*each) for each in enumerate(self.hosts)), return_exceptions=True)
        attempts.add_done_callback(give_up)
        try:
            return await first
        finally:
            attempts.cancel()


class Bridge:
    """Carries local connections to whichever agent owns the store.

    Parameters
    ----------
    on_failure : callable, optional
        Called when the agent cannot be reached.
    """

    def __init__(self, layout: Layout, on_failure: Callable[[], object] = lambda: None) -> None:
        self._layout, self._on_failure = layout, on_failure
        self._address: GateAddress | None = None

    async def serve(self, listener: socket.socket) -> None:
        """Carry the connections of a listening Unix socket, until cancelled."""
        server = await asyncio.start_unix_server(self._carry, sock=listener, backlog=socket.SOMAXCONN)
        with contextlib.closing(server):
            await asyncio.Event().wait()

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Before Python 3.13, asyncio logs an error if the task of a connection is cancelled.
        with contextlib.closing(writer), contextlib.suppress(asyncio.CancelledError):
            try:
                self._address = address = self._address or await asyncio.to_thread(self._look_up)
                remote = await address.dial(CONNECT)
            except OSError:
                self._address = None  # another agent may own the store by now
                self._on_failure()
                return
            await splice((reader, writer), remote)

    def _look_up(self) -> GateAddress:
        owner = ownership.current(self._layout)
        if owner is None or (address := GateAddress.of(owner)) is None:
            raise ConnectionRefusedError
        return address


async def splice(one: Streams, other: Streams) -> None:
    """Copy bytes in both directions until either side closes, since asyncio's TLS has no half-close."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(_CHUNK_BYTES):
                writer.write(data)
                await writer.drain()

    tasks = [asyncio.create_task(copy(one[0], other[1])), asyncio.create_task(copy(other[0], one[1]))]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task, (_, writer) in zip(tasks, (one, other), strict=True):
            task.cancel()
            writer.close()
