"""Accept cells and serve stored output while a kernel is not running, as when it waits for a GPU.

Once the kernel's keeper runs, the dock only connects the relay to it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from pathlib import Path
from typing import Final

from lakeshore.kernel.host import address, recovery
from lakeshore.kernel.host.address import Streams
from lakeshore.kernel.host.journal import Journal, answer
from lakeshore.kernel.host.ledger import CellLedger
from lakeshore.kernel.host.ports import dial_keeper
from lakeshore.kernel.options import KernelFolder
from lakeshore.kernel.packets import (
    Hello,
    Packet,
    Ping,
    Recall,
    Recalled,
    Refusal,
    Request,
    Reset,
    Status,
    receive,
    send,
)
from lakeshore.kernel.saving.head import latest

READY: Final = "docked"
_FIRST_PAUSE: Final = 0.02
_LAST_PAUSE: Final = 1.0


class Dock:
    """Serves one connection of a relay."""

    def __init__(self, folder: KernelFolder, relay: Streams) -> None:
        self._folder = folder
        self._from_relay, self._to_relay = relay
        self._keeper: asyncio.StreamWriter | None = None
        self._round = 0
        self._is_greeted = False
        self._pause = _FIRST_PAUSE
        self._received = 0
        self._cursor: int | None = None
        self._journal_stamp: int | None = None

    async def serve(self) -> None:
        """Run until the relay's connection ends."""
        following = asyncio.create_task(self._follow_keepers())
        following.add_done_callback(lambda _: self._to_relay.close())
        try:
            async for packet in receive(self._from_relay):
                if isinstance(packet, Hello):
                    self._is_greeted = packet.round == self._round
                if self._is_greeted and self._keeper is not None:
                    send(self._keeper, packet)
                elif self._is_greeted:
                    self._stand_in(packet)
        finally:
            following.cancel()

    def _switch_to(self, keeper: asyncio.StreamWriter | None) -> None:
        self._keeper = keeper
        self._round += 1
        self._is_greeted = False
        self._pause = _FIRST_PAUSE
        send(self._to_relay, Reset(self._round, str(self._folder.path)))

    async def _follow_keepers(self) -> None:
        while True:
            finding = asyncio.create_task(self._find_keeper())
            try:
                await asyncio.wait([finding], timeout=_FIRST_PAUSE)
                if not finding.done():
                    self._switch_to(None)
                reader, writer = await finding
            finally:
                finding.cancel()
            with contextlib.closing(writer):
                self._switch_to(writer)
                async for packet in receive(reader):
                    send(self._to_relay, packet)
                    await self._to_relay.drain()

    async def _find_keeper(self) -> Streams:
        while True:
            with contextlib.suppress(OSError):
                os.listdir(self._folder.path)  # noqa: PTH208 - NFS otherwise remembers that a file is missing
                return await dial_keeper(str(self._folder.path))
            await asyncio.sleep(self._pause)
            self._pause = min(_LAST_PAUSE, self._pause * 1.03)

    def _stand_in(self, packet: Packet) -> None:
        if isinstance(packet, Hello):
            self._cursor = packet.cursor
            self._journal_stamp = None
        elif isinstance(packet, Request):
            self._pause = _FIRST_PAUSE
            self._received = packet.serial
            try:
                address.put(self._folder, packet)
            except OSError as error:
                reason = f"{self._folder.path} cannot be written to ({error.strerror})"
                send(self._to_relay, Refusal(packet.serial, reason))
        if not isinstance(packet, Hello | Ping | Recall):
            return
        # A hidden keeper moves cells from the inbox to the ledger and the journal, so read in that order.
        stored = [request for request in address.read(self._folder, removes=False) if request.is_cell]
        ledger = CellLedger(self._folder.ledger)
        self._send_journal()
        if isinstance(packet, Recall):
            outputs = Journal(self._folder.journal).outputs
            sent = [output for output in outputs if output.seq <= (self._cursor or 0)]
            for piece in answer(Recalled(sent, ledger.unanswered() + stored), packet):
                send(self._to_relay, piece)
        n_cells = len(ledger.unfinished()) + len(stored)
        saving = recovery.saving(ledger, latest(self._folder.saves(ledger.facts.variables)))
        send(self._to_relay, Status(self._received, self._cursor or 0, None, n_cells, saving))

    def _send_journal(self) -> None:
        """Send what a keeper has written that has ended, or that a firewall hides."""
        stamp = self._folder.journal.stat().st_mtime_ns if self._folder.journal.exists() else 0
        if stamp != self._journal_stamp:
            self._journal_stamp = stamp
            journal = Journal(self._folder.journal)
            for output in () if self._cursor is None else journal.after(self._cursor):
                send(self._to_relay, output)
            self._cursor = max(journal.cursor, self._cursor or 0)


async def pipe_streams(source: int, sink: int) -> Streams:
    """Return streams for copies of two file descriptors. Closing the writer closes both copies."""
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader(limit=1 << 20)
    reading, _ = await loop.connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(os.dup(source), "rb")
    )

    class Writing(asyncio.StreamReaderProtocol):
        def connection_lost(self, exc: Exception | None) -> None:
            super().connection_lost(exc)
            reading.close()

    transport, protocol = await loop.connect_write_pipe(
        lambda: Writing(asyncio.StreamReader()), os.fdopen(os.dup(sink), "wb")
    )
    return reader, asyncio.StreamWriter(transport, protocol, reader, loop)


def main(folder: str) -> None:
    """Serve a relay on the standard input and output, which ssh carries."""

    async def serve() -> None:
        relay = await pipe_streams(sys.stdin.fileno(), sys.stdout.fileno())
        relay[1].write(f"{READY}\n".encode())
        await Dock(KernelFolder(Path(folder)), relay).serve()

    asyncio.run(serve())
