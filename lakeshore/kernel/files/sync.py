"""`FileSync`: run a kernel's `Sender` and `Receiver` at the right moments."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import shlex
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from lakeshore.base import posix
from lakeshore.base.text import some, visible
from lakeshore.errors import LakeshoreError
from lakeshore.kernel.client.attendant import Attendant
from lakeshore.kernel.client.front_end import Waiting
from lakeshore.kernel.client.line import Line
from lakeshore.kernel.client.records import kernels_folder
from lakeshore.kernel.client.sites import Host
from lakeshore.kernel.files.channel import Channel
from lakeshore.kernel.files.receiver import Receiver
from lakeshore.kernel.files.sender import Progress, Sender
from lakeshore.planes.place import short_id
from lakeshore.planes.ssh.command import SshFailed

_TICK_SECONDS: Final = 0.1
_QUIET_SECONDS: Final = 1.0
_BUSY_SECONDS: Final = 2.0
_IDLE_SECONDS: Final = 10.0
_REST: Final = 20
"""The pauses between two searches for changes, and their least multiple of a search's duration."""
_LONGEST_PAUSE: Final = 60.0
_FETCH_WAITS: Final = (
    "lakeshore: the download starts after the earlier cells. Later cells reach the host only after it."
)


class FileSync:
    """The files of one kernel on a host."""

    def __init__(self, site: Host, line: Line) -> None:
        self._front = line.front
        self._line = line
        self._attendant = Attendant(line)
        self._record = record = line.record
        self._loop = asyncio.get_running_loop()
        folder = Path.cwd()
        directory = site.directory
        arguments = shlex.join([record.id, directory or "", str(folder), str(Path.home())])
        self._channel = Channel(lambda: site.start(f'depot "$home" {arguments}', is_lasting=True))
        self._sender = Sender(
            self._channel, folder, record.host or "", record.notebook, self._say, is_users=bool(directory)
        )
        self._receiver = Receiver(self._channel, self._sender, record.id, self._say)
        self._turn = kernels_folder() / f".{short_id(record.host or '', str(folder))}.files"
        self._unsaid: list[str] = []
        self._said_late: list[str] = []
        self._latest: Waiting | None = None
        self._is_due = True
        self._is_exchanging = False
        line.answer = self._answer

    @property
    def is_receiving(self) -> bool:
        """Whether the files that the last cell has written are about to arrive."""
        return self._record.job is not None and not self._is_busy and (self._is_due or self._is_exchanging)

    @property
    def _is_busy(self) -> bool:
        status = self._line.status
        has_earlier_cells = status is not None and status.n_cells > 0 and self._latest is None
        return has_earlier_cells or self._front.first_cell() is not None

    def follow_notebook(self) -> None:
        """Apply the rules for the notebook's own file to the path that the record has now."""
        path = self._record.notebook
        self._sender.notebook = path and self._sender.tree.name_of(path)

    def _say(self, text: str) -> None:
        self._loop.call_soon_threadsafe(self._show, f"lakeshore: {visible(text)}")

    def _show(self, *texts: str) -> None:
        """Show texts in the running cell, or else in a notebook's last cell, or else in the next one."""
        if self._front.first_cell() is None and self._latest and self._record.notebook:
            self._said_late += [text for text in texts if self._front.say(text, self._latest)]
        else:  # a program such as nbclient ignores the output of a finished cell
            self._unsaid = [text for text in (*self._unsaid, *texts) if not self._front.say(text)]

    async def send_for(self, cell: Waiting) -> None:
        """Return when the host has the files for a cell, or the cell has failed."""
        if self._latest and self._latest.request.session != cell.request.session:
            self._unsaid += self._said_late  # a reloaded page has missed these
        self._said_late = []
        self._show()
        self._latest = cell
        code = cell.request.content["code"]
        await self._attendant.attend(cell, lambda progress: self._sender.send_for(code, progress))
        self._is_due = True

    async def fetch(self, cell: Waiting, patterns: list[str]) -> None:
        """Download files, directories or patterns, which are relative to the notebook's directory."""

        def download(progress: Progress) -> None:
            with self._receiving():
                self._say(f"fetched {some(self._receiver.fetch(patterns, progress))}.")

        # An earlier cell may write the files, and a later one may remove them.
        if self._front.first_cell() is not cell:
            self._front.say(_FETCH_WAITS, cell)
        while not cell.is_complete and self._has_cells_before(cell):  # noqa: ASYNC110 - no event tells this
            await asyncio.sleep(_TICK_SECONDS)
        await self._attendant.attend(cell, download)

    def _has_cells_before(self, cell: Waiting) -> bool:
        status = self._line.status
        return self._front.first_cell() is not cell or (status is not None and status.n_cells > 0)

    def _answer(self, question: bytes) -> bytes | None:
        async def running_cell() -> Waiting | None:
            return self._front.first_cell()

        need, name = json.loads(question)
        try:
            with self._attendant.progress(
                asyncio.run_coroutine_threadsafe(running_cell(), self._loop).result()
            ) as show:
                return self._sender.provide(need, name, show).encode()
        except SshFailed as error:
            return str(error).encode() if error.is_of_script else None
        except InterruptedError:
            return None
        except (LakeshoreError, OSError, ValueError) as error:
            return f"{name} could not be sent: {error}".encode()

    @contextlib.contextmanager
    def _receiving(self) -> Iterator[None]:
        """Take turns with the other threads and relays that download to this directory."""
        with self._turn.open("ab") as file:
            posix.try_flock(file, fcntl.LOCK_EX)
            yield

    def _exchange(self, *, is_busy: bool, sends: bool) -> None:
        with (
            contextlib.suppress(LakeshoreError, OSError, ValueError),
            self._attendant.progress(None) as progress,
        ):
            with self._receiving():
                has_changes = self._receiver.collect(is_busy=is_busy)
            if sends:
                self._sender.tree.sweep()
                if has_changes or is_busy:
                    self._sender.send_for("", progress)

    async def run(self) -> None:
        """Exchange changes in the background, until cancelled. A failed exchange is repeated later."""
        ended_at = 0.0
        seconds = 0.0
        last_cell = None
        while True:
            await asyncio.sleep(_TICK_SECONDS)
            if self._line.status is None or self._record.job is None:
                self._is_due = True
                continue
            cell = self._front.first_cell()
            is_busy = self._is_busy
            if cell is not last_cell or (self._is_due and not is_busy):
                self._receiver.taken = {}
            last_cell = cell
            pause = max(_BUSY_SECONDS if is_busy else _IDLE_SECONDS, min(_REST * seconds, _LONGEST_PAUSE))
            if self._is_due and not is_busy:
                pause = min(_REST * seconds, _QUIET_SECONDS)
            elif not self._line.has_keeper:
                pause = _LONGEST_PAUSE
            started_at = time.monotonic()
            if started_at > ended_at + pause:
                self._is_due = is_busy
                self._is_exchanging = True
                n_failures = self._channel.n_failures
                await asyncio.to_thread(self._exchange, is_busy=is_busy, sends=True)
                # The first call after an outage only finds out that the connection is gone.
                if self._channel.n_failures > n_failures:
                    await asyncio.to_thread(self._exchange, is_busy=is_busy, sends=True)
                self._is_exchanging = False
                ended_at = time.monotonic()
                seconds = ended_at - started_at

    async def finish(self, seconds: float) -> None:
        """Download the last changes within a time limit, and end the depot."""
        if self._record.job is not None and self._line.status is not None:
            is_busy = self._front.first_cell() is not None
            try:
                await asyncio.wait_for(
                    asyncio.to_thread(self._exchange, is_busy=is_busy, sends=False), seconds
                )
            except TimeoutError:
                self._unsaid.append("lakeshore: some of the kernel's files may only be on the host so far.")
        sys.stderr.writelines(f"{text}\n" for text in (*self._said_late, *self._unsaid))
        self._channel.close()
