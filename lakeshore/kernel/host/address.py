"""How a dock reaches a keeper: through a socket, or through requests in the kernel's directory."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final, NamedTuple

from lakeshore import settings
from lakeshore.base.posix import is_private
from lakeshore.kernel.host.record_file import read_records, write_records
from lakeshore.kernel.options import KernelFolder
from lakeshore.kernel.packets import Request
from lakeshore.planes.place import is_this_machine, machine_id

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]
BEAT_SECONDS: Final = 5.0
"""How often a keeper touches its address."""
_SILENT_SECONDS: Final = 60.0


class Address(NamedTuple):
    """The address of one keeper. `gate` has the fields of a `GateAddress`."""

    machine: str  # `dial` ignores it, since it may change with the host name
    socket: str
    gate: dict[str, Any] | None

    def __repr__(self) -> str:
        return f"<keeper at {self.socket}>"  # without the gate's token

    @classmethod
    def of(cls, folder: KernelFolder) -> Address | None:
        """Return the address of the latest keeper, unless that has ended in order."""
        return next((cls(*record) for record in read_records(folder.address)), None)

    @classmethod
    def publish(cls, folder: KernelFolder, socket: Path) -> Address:
        """Make a listening socket the kernel's address."""
        gate = None
        if settings.allocation():
            from lakeshore.agent.gate import serve_gate  # only a cluster has its dependencies

            gate = asdict(serve_gate(socket, port=0, signals={}))
        address = cls(machine_id(), str(socket), gate)
        write_records(folder.address, [address])
        return address

    async def dial(self) -> Streams:
        """Connect to the keeper, or raise `OSError`."""
        if self.gate is not None:
            from lakeshore.agent.bridge import CONNECT, GateAddress

            return await GateAddress(**self.gate).dial(CONNECT)
        # The path is random, so no other machine has it. After a reboot, another user could create it.
        if not is_private(Path(self.socket).parents[1].lstat()):
            raise ConnectionRefusedError
        return await asyncio.open_unix_connection(self.socket)


def runs_elsewhere(folder: KernelFolder) -> bool:
    """Return whether a keeper shows signs of life on another machine with the same home directory."""
    with contextlib.suppress(OSError):
        address = Address.of(folder)  # opening the file also makes NFS refresh its time
        if address is not None and not is_this_machine(address.machine):
            return time.time() < folder.address.stat().st_mtime + _SILENT_SECONDS
    return False


def put(folder: KernelFolder, request: Request) -> None:
    """Store a request, or raise `OSError`. What the user types into a prompt or a widget is dropped."""
    if request.message.kind not in ("input_reply", "comm_msg"):
        folder.create()
        write_records(folder.inbox / f"{request.serial:020}", [request])


def read(folder: KernelFolder, *, removes: bool) -> Iterator[Request]:
    """Yield the requests in their order. With `removes`, each is deleted after it has been handled."""
    for path in sorted(folder.inbox.glob("[0-9]*")):
        for record in read_records(path):
            yield Request(*record)
        if removes:
            with contextlib.suppress(OSError):
                path.unlink()
