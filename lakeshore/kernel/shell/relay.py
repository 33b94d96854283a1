"""`ShellRelay`: the relay of a closed notebook. It outlives the command, so that all cells reach the host."""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
import time
from pathlib import Path
from typing import BinaryIO, Final

from lakeshore.kernel.client import identity
from lakeshore.kernel.client.finding import spec_of
from lakeshore.kernel.client.front_end import FrontEnd
from lakeshore.kernel.client.identity import Notebook
from lakeshore.kernel.client.line import ErrandOutput
from lakeshore.kernel.client.records import KernelRecord, all_records
from lakeshore.kernel.client.relay import Relay
from lakeshore.kernel.client.sites import site_of

_LINGER_SECONDS: Final = 10.0
"""How long the relay waits for another command. It also downloads the last files meanwhile."""
_SENDING_SECONDS: Final = 15.0
"""How long a notebook that is opening waits for cells which have not reached the host yet."""
_TICK_SECONDS: Final = 0.1


class ShellRelay(Relay):
    """Has one kernel while commands use it, or their cells run, unless a notebook wants it."""

    def __init__(
        self, front: FrontEnd, record: KernelRecord, lock: BinaryIO, tasks: asyncio.TaskGroup
    ) -> None:
        self._first = record, lock
        super().__init__(front, site_of(spec_of(record)), record.connection, tasks)

    def _begin(self) -> None:
        self._notebook = Notebook.read(os.environ["JPY_SESSION_NAME"])
        self._attach(*self._first)

    def _greet(self) -> None:
        """Leave the kernel as it is. One that was shut down still ends after its cells."""
        self.binding.record.parent = 0  # no editor has started this relay, so none can be restarting it
        self.binding.record.save()

    async def switch_to(self, record: KernelRecord | None) -> None:
        """Refuse to give the notebook another kernel."""
        raise ValueError("only an open notebook can change to another kernel. Run this command there.")

    async def _watch(self) -> None:
        record = self.binding.record
        leaves_at = time.monotonic() + _LINGER_SECONDS
        while time.monotonic() < leaves_at and not identity.wanted_mark(record).exists():
            if self._front.has_clients or self._front.waiting:
                leaves_at = time.monotonic() + _LINGER_SECONDS
            self._follow_notebook()
            record.touch()
            await asyncio.sleep(_TICK_SECONDS)
        identity.publish(record, None)
        await asyncio.sleep(_TICK_SECONDS)  # a command may just have connected
        leaves_at = time.monotonic() + _SENDING_SECONDS
        while self._unsent_cells() and time.monotonic() < leaves_at:  # noqa: ASYNC110 - no event tells this
            await asyncio.sleep(_TICK_SECONDS)
        await self._leave(closes=False)


def main(id: str, connection_file: str, lock: str) -> None:
    """Serve a kernel. `lock` is the inherited descriptor of the record's lock.

    The process has also inherited the shell lock, and holds it until its end.
    """
    (record,) = (each for each in all_records() if each.id == id)
    asyncio.run(_serve(record, Path(connection_file), os.fdopen(int(lock), "ab")))


async def _serve(record: KernelRecord, connection_file: Path, lock: BinaryIO) -> None:
    front = FrontEnd(connection_file)
    sys.stderr = ErrandOutput(front, sys.stderr)
    async with asyncio.TaskGroup() as tasks:
        await ShellRelay(front, record, lock, tasks).serve()
        front.close()
        shutil.rmtree(connection_file.parent, ignore_errors=True)
        os._exit(0)  # a thread may be waiting for ssh
