"""Carry a connection between a relay and a port on the machine of its keeper, such as a compute node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

from lakeshore.kernel.host.address import Address, Streams
from lakeshore.kernel.options import KernelFolder
from lakeshore.kernel.packets import PIECE_BYTES, Chunk, Packet, send


async def dial_keeper(folder: str) -> Streams:
    """Connect to the present keeper of a kernel, or raise `OSError`."""
    address = Address.of(KernelFolder(Path(folder)))
    if address is None:
        raise ConnectionRefusedError
    return await address.dial()


async def carry(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    packets: AsyncIterator[Packet],
    peer: asyncio.StreamWriter,
) -> None:
    """Exchange the bytes of a connection as chunks, until both directions have ended, or one has failed."""

    async def send_chunks() -> None:
        while data := await reader.read(PIECE_BYTES):
            send(peer, Chunk(data))
            await peer.drain()
        send(peer, Chunk(b""))

    async def receive_chunks() -> None:
        async for packet in packets:
            match packet:
                case Chunk(b""):
                    return writer.write_eof()
                case Chunk(data):
                    writer.write(data)
                    await writer.drain()
        raise ConnectionResetError

    with contextlib.closing(writer), contextlib.closing(peer):
        await asyncio.gather(send_chunks(), receive_chunks())
