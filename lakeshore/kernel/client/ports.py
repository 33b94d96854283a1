"""`Ports`: the ports of a kernel's machine that are forwarded to this one."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import re
import socket
from typing import Final

from lakeshore.base.hub import address_of
from lakeshore.base.integrations import registry
from lakeshore.kernel.client.line import Line
from lakeshore.kernel.host.address import Streams
from lakeshore.kernel.host.ports import carry, dial_keeper
from lakeshore.kernel.host.record_file import read_records, write_records
from lakeshore.kernel.messages import Message
from lakeshore.kernel.packets import Dial, receive, send
from lakeshore.planes.ssh.command import Ssh, call_hub

_MOST_CONNECTIONS: Final = 100
"""macOS allows a process 256 files. Also, on a host that shares our network, a port may lead to itself."""


class Ports:
    """Listens on loopback. Each connection finds the keeper anew, so a port outlasts links and nodes."""

    def __init__(self, line: Line, ssh: Ssh) -> None:
        self._line = line
        self._ssh = ssh
        self._local: dict[int, int] = {}  # by the port on the kernel's machine
        self._listeners: dict[int, asyncio.Task[None]] = {}
        self._connections: set[asyncio.Task[None]] = set()  # asyncio would collect a half-closed one
        with contextlib.suppress(OSError):
            for port, local in read_records(line.record.forwarded_ports):
                self._open(port, local)

    def forward(self, port: int) -> int:
        """Forward a port, also after the notebook is reopened. Return its number on this machine."""
        if port not in self._local:
            # On a cluster of one machine, the kernel's server needs that number itself.
            self._open(port, 0 if self._ssh.address.is_local else port)
            self._save()
        return self._local[port]

    def stop(self, port: int | None) -> None:
        """Stop forwarding a port."""
        if port is None or port not in self._local:
            raise ValueError("--stop needs a port of the kernel that `%lakeshore kernel forward` lists.")
        self._listeners.pop(port).cancel()
        del self._local[port]
        self._save()

    def close(self) -> None:
        """Stop listening."""
        for listener in self._listeners.values():
            listener.cancel()

    def describe(self) -> list[str]:
        """Return a sentence for each port."""
        when = "" if self._line.has_keeper else " once the kernel is running and can be reached"
        return [
            f"port {port} of the kernel is at {address_of(local)}{when}"
            for port, local in self._local.items()
        ]

    def with_local_frames(self, message: Message) -> Message:
        """If an output has the frame of a dashboard, forward its port, and point the frame there."""
        if not message.kind.endswith("display_data") or b"<iframe" not in message.parts[3]:
            return message
        content = message.content
        with contextlib.suppress(LookupError, TypeError, OverflowError, OSError):  # cells show any data
            for package in registry.packages():
                content["data"]["text/html"] = re.sub(
                    registry.facts_of(package).dashboard_frame,
                    lambda frame: f"{frame[1]}{self.forward(int(frame[2]))}",
                    content["data"]["text/html"],
                )
        return message.replacing("content", content)

    def _save(self) -> None:
        with contextlib.suppress(OSError):  # the ports also work on a full disk
            write_records(self._line.record.forwarded_ports, self._local.items())

    def _open(self, port: int, wanted: int) -> None:
        listener = socket.create_server(("127.0.0.1", wanted if _is_free(wanted) else 0))
        self._local[port] = listener.getsockname()[1]
        self._listeners[port] = asyncio.create_task(self._serve(port, listener))

    async def _serve(self, port: int, listener: socket.socket) -> None:
        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            connection = asyncio.create_task(self._carry(port, (reader, writer)))
            self._connections.add(connection)
            connection.add_done_callback(self._connections.discard)

        server = await asyncio.start_server(accept, sock=listener)
        await server.serve_forever()

    async def _carry(self, port: int, client: Streams) -> None:
        with contextlib.closing(client[1]), contextlib.suppress(OSError):
            reader, writer = await self._dial_keeper()
            send(writer, Dial(port))
            await carry(*client, receive(reader), writer)

    async def _dial_keeper(self) -> Streams:
        if self._ssh.address.is_local:
            return await dial_keeper(self._line.folder)
        hub = await asyncio.to_thread(self._ssh.login.hub)
        if hub is None or len(self._connections) > _MOST_CONNECTIONS:
            raise ConnectionRefusedError
        return await asyncio.open_connection(sock=call_hub(hub, f"keeper {self._line.folder}"))


def _is_free(port: int) -> bool:
    """Try each address that ``localhost`` may lead to. macOS would let us hide a server that has them all."""
    for host in ("127.0.0.1", "", "::1", "::"):
        try:
            with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind((host, port))
        except OSError as error:
            if error.errno in (errno.EADDRINUSE, errno.EACCES):  # other errors mean that there is no IPv6
                return False
    return True
