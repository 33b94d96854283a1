"""`Attendant`: run a transfer for a cell, which shows its progress and can interrupt it."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Final

from lakeshore.kernel.client.front_end import Waiting
from lakeshore.kernel.client.line import Line, errand
from lakeshore.planes.ssh.command import SshFailed

_TICK_SECONDS: Final = 0.1
_QUIET_SECONDS: Final = 1.0
"""A shorter transfer shows no progress."""
_MOST_ATTEMPTS: Final = 5


class Attendant:
    """Serves the cells of one line."""

    def __init__(self, line: Line) -> None:
        self._line = line
        self._front = line.front
        self._loop = asyncio.get_running_loop()

    @contextlib.contextmanager
    def progress(self, cell: Waiting | None) -> Iterator[Callable[[str], None]]:
        """Show the progress of a transfer, and stop that when its cell has been interrupted."""
        shown_from = time.monotonic() + _QUIET_SECONDS

        def show(text: str) -> None:
            if cell is not None and cell.is_complete:
                raise InterruptedError
            if time.monotonic() > shown_from:
                self._loop.call_soon_threadsafe(self._front.show_progress, text)

        try:
            yield show
        finally:
            if time.monotonic() > shown_from:
                self._loop.call_soon_threadsafe(self._front.show_progress, None)

    async def attend(self, cell: Waiting, work: Callable[[Callable[[str], None]], object]) -> None:
        """Do work for a cell, across outages. Return early if the line or an interrupt fails the cell."""
        n_failures = 0
        if self._line.status is None:
            self._line.hurry()
        while not cell.is_complete:
            if self._line.status is None:
                n_failures = 0
                await asyncio.sleep(_TICK_SECONDS / 5)
                continue
            with self.progress(cell) as progress:
                task = asyncio.create_task(errand(self._front, work, progress))
                task.add_done_callback(lambda done: done.cancelled() or done.exception())
                while not (task.done() or cell.is_complete):
                    await asyncio.wait([task], timeout=_TICK_SECONDS)
            try:
                if not cell.is_complete:
                    task.result()
                return
            except SshFailed:
                n_failures += 1
                if n_failures == _MOST_ATTEMPTS:
                    raise
                await asyncio.sleep(_TICK_SECONDS * n_failures**2)
