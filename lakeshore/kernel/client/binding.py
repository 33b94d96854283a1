"""Connect a front end to one kernel, and disconnect it again when the notebook switches to another."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import time
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

import psutil

from lakeshore.base.processes import tree
from lakeshore.kernel.client import handover
from lakeshore.kernel.client.line import Line
from lakeshore.kernel.client.records import KernelRecord
from lakeshore.kernel.client.sites import Host
from lakeshore.kernel.client.waker import Waker
from lakeshore.kernel.messages import Message
from lakeshore.kernel.packets import Request
from lakeshore.planes.ssh.address import LOCAL

if TYPE_CHECKING:
    from lakeshore.kernel.client.ports import Ports
    from lakeshore.kernel.files.sync import FileSync

_PARTING_SECONDS: Final = 2.0
"""jupyter_client terminates a kernel that takes 2.5 seconds to shut down."""
_LAST_FILES_SECONDS: Final = 4.0
"""It kills the kernel after 5 seconds."""
_REFERENCE: Final = getattr(os, "O_PATH", os.O_RDONLY)
"""Some network file systems refuse to rename a file that is open for reading."""
_TRASH: Final = re.compile(r"/(\.Trash[^/]*|Trash/files)/")


class Binding:
    """The tasks that connect a front end to a kernel. `lock` is the result of `KernelRecord.lock`."""

    def __init__(self, line: Line, lock: BinaryIO, tasks: asyncio.TaskGroup) -> None:
        self.record = line.record
        self.line = line
        self._lock = lock
        self.is_released = False
        self.waker = Waker(line)
        self._tasks = [tasks.create_task(self.line.run()), tasks.create_task(self.waker.run())]
        self.files: FileSync | None = None
        if isinstance(line.site, Host) and not line.site.is_in_place:
            from lakeshore.kernel.files import sync

            self.files = sync.FileSync(line.site, line)
            self._tasks.append(tasks.create_task(self.files.run()))
        self.ports: Ports | None = None
        if isinstance(line.site, Host) and (self.record.host != LOCAL or line.site.spec.slurm is not None):
            from lakeshore.kernel.client import ports

            self.ports = ports.Ports(line, line.site._ssh)
        self._notebook = NotebookFile(self.record)
        self.follow_notebook()

    def follow_notebook(self) -> None:
        """Take note if the notebook has another path."""
        if self.is_released:  # saving the record could undo its deletion
            return
        self._notebook.follow()
        if self.files is not None:
            self.files.follow_notebook()

    def with_local_frames(self, message: Message) -> Message:
        """Return an output whose dashboards can be reached from this machine."""
        return message if self.ports is None else self.ports.with_local_frames(message)

    async def send_cell(self, request: Request) -> None:
        """Send a cell. Later requests of the shell channel wait until this returns."""
        cell = self.line.front.waiting.get(request.message.id)
        if self.files is not None and cell is not None:
            await self.files.send_for(cell)
        self.line.send(request)

    def restart(self) -> None:
        """Make the kernel empty."""
        self.record.generation = max(self.record.generation + 1, time.time_ns())
        self.record.is_restarted = True
        self.record.save()
        self.line.order("attach")

    async def release(self, *, closes: bool) -> None:
        """Let go of the kernel. If it `closes`, it ends after its cells. A useless one is deleted."""
        self.follow_notebook()
        self.is_released = True
        self._notebook.close()
        record = self.record
        handover.publish(record, None)
        is_useless = record.notebook is None or (closes and not record.sources)
        if is_useless:
            record.delete()
        if record.job is not None and (is_useless or closes):
            self.line.order("discard" if is_useless else "close")
        last_files = asyncio.create_task(self.files.finish(_LAST_FILES_SECONDS)) if self.files else None
        with contextlib.suppress(TimeoutError):  # the kernel then ends when it has been idle for long enough
            async with asyncio.timeout(_PARTING_SECONDS):
                await self._part(is_useless=is_useless)
        if last_files is not None:
            await last_files
        for task in self._tasks:
            task.cancel()
        if self.ports is not None:
            self.ports.close()
        self._lock.close()

    async def _part(self, *, is_useless: bool) -> None:
        if self.record.job is None and is_useless:
            return
        await self.line.flush(_PARTING_SECONDS)
        if is_useless and self.record.host is not None:
            await self.waker.withdraw()
        while is_useless and self.line.has_keeper:  # noqa: ASYNC110 - so that its files are closed by then
            await asyncio.sleep(0.02)


class NotebookFile:
    """Holds a descriptor of a kernel's notebook, whose present path the operating system knows."""

    def __init__(self, record: KernelRecord) -> None:
        self._record = record
        self._descriptor: int | None = None

    def follow(self) -> None:
        """Bring the path and the inode in the record up to date."""
        record = self._record
        if record.notebook is None or self._is_at(record.notebook):
            return
        # A file that has not moved may have been replaced, as by git, or saved for the first time.
        with contextlib.suppress(OSError), tree.UNLESS_UNREADABLE:
            path = self._new_path(Path(record.notebook).suffix) or record.notebook
            descriptor = os.open(path, _REFERENCE)
            self.close()
            self._descriptor = descriptor
            record.notebook = path
            record.inode = os.fstat(descriptor).st_ino
            record.save()

    def _is_at(self, path: str) -> bool:
        if self._descriptor is not None:
            with contextlib.suppress(OSError):
                return os.path.samestat(os.fstat(self._descriptor), Path(path).stat())
        return False

    def _new_path(self, suffix: str) -> str | None:
        """Return where the file is now, unless it was deleted or has become an editor's backup."""
        files = () if self._descriptor is None else psutil.Process().open_files()
        path = next((each.path for each in files if each.fd == self._descriptor), "")
        return path if path.endswith(suffix) and not _TRASH.search(path) else None

    def close(self) -> None:
        """Let go of the file."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None
