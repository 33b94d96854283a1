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

from lakeshore.base.file_names import ignores_case
from lakeshore.base.processes import tree
from lakeshore.errors import LakeshoreError, PlaneUnavailable
from lakeshore.ids import new_id
from lakeshore.kernel.client import identity
from lakeshore.kernel.client.front_end import Waiting
from lakeshore.kernel.client.line import UNREACHABLE, Line, errand
from lakeshore.kernel.client.records import KernelRecord
from lakeshore.kernel.client.sites import Host
from lakeshore.kernel.messages import Message
from lakeshore.kernel.options import KernelOptions
from lakeshore.kernel.packets import Request
from lakeshore.planes.contract import JobRow
from lakeshore.planes.ssh.address import LOCAL
from lakeshore.states import TERMINAL, State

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
_LOOK_SECONDS: Final = 0.5
_QUIET_SECONDS: Final = 3.0
"""A shorter wait is not explained."""
_ELSEWHERE: Final = (
    "this kernel runs on another machine with the same home directory, so cells travel through files. To "
    "move it here, run `%lakeshore kernel stop`."
)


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
        identity.publish(record, None)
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


class Waker:
    """Watches one line. Opening a notebook starts an empty local kernel, but takes no GPU on a host.

    Attributes
    ----------
    has_job : bool
        Whether a job is known to be waiting, so that the kernel will start without this machine.
    """

    def __init__(self, line: Line) -> None:
        self._line = line
        self._front = line.front
        self._site = line.site
        self._record = record = line.record
        self._is_eager = record.host is None and (record.is_restarted or not record.has_run)
        self._mourned: str | None = None
        self._abandoned = (0, "", "")
        self.has_job = False

    async def run(self) -> None:
        """Run until cancelled."""
        line = self._line
        while True:
            await line.changed.wait()
            line.changed.clear()
            if line.has_keeper:
                self.has_job = False
                self._is_eager = False
            elif line.status is not None and (self._starts_early() or line.status.n_cells or self._needs()):
                try:
                    await self._wake()
                except (LakeshoreError, OSError, ValueError) as error:
                    self._report(error)
                await asyncio.sleep(_LOOK_SECONDS)
                if self._needs():
                    line.changed.set()

    def _starts_early(self) -> bool:
        """Return whether to start without a cell.

        VS Code may yet name a notebook that has a kernel. A program that starts the relay with
        jupyter_client, which sets JPY_PARENT_PID, has named its notebook by now, or has none.
        """
        is_identified = self._record.notebook is not None or "JPY_PARENT_PID" in os.environ
        is_asked = any(each.has_left for each in self._front.waiting.values())
        return self._is_eager and (is_identified or is_asked)

    def _needs(self) -> list[Waiting]:
        """Return the requests of a user. Those that a page sends when it opens wait for the first of them."""
        shell = (each for each in self._front.waiting.values() if each.request.channel == "shell")
        return [each for each in shell if each.has_left and not self._is_of_opening(each.request)]

    def _is_of_opening(self, request: Message) -> bool:
        if request.kind == "history_request" and self._record.notebook is not None:
            return request.content.get("hist_access_type") == "tail"
        return request.kind == "comm_info_request"

    async def _wake(self) -> None:
        record = self._record
        number = self._line.count()
        if self._site.runs_elsewhere(record.id):  # a second keeper would end the first one
            self._front.show_progress(_ELSEWHERE)
            return
        row = await self._look_up()
        is_stranded = False if row is None else await errand(self._front, self._site.is_stranded, row)
        if row and is_stranded:
            await errand(self._front, self._site.plane.cancel, row["id"])
            row = None  # its cells are in the kernel's directory, where the next job finds them
        if row and row["state"] in (State.FAILED, State.CANCELLED) and self._mourned != record.job:
            self._mourned = record.job
            how = "was cancelled" if row["state"] == State.CANCELLED else f"has failed: {row['error']}"
            self._abandon(
                self._line.number_when_running, "KernelDied", f"the kernel's job {record.job} {how}"
            )
            await self._line.flush(_QUIET_SECONDS)
        if not row or row["state"] in TERMINAL:
            self.has_job = False
            is_wanted = self._is_eager or self._needs() or not row or row["state"] == State.SUCCEEDED
            if self._line.has_keeper or not is_wanted:
                return
            self._is_eager = False
            record.job = new_id()
            record.save()
            if record.host is None:  # the worker starts while the job is being submitted
                await errand(self._front, self._site.provide_worker, self._site.queue_of(record.id))
            await errand(self._front, self._site.submit, record.job, self._options())
        self._line.number_when_running = number
        delay = await errand(self._front, self._site.provide_worker, self._site.queue_of(record.id))
        self.has_job = True
        cell = self._front.first_cell()
        is_long = cell is not None and time.monotonic() > cell.arrived_at + _QUIET_SECONDS
        if delay and is_long and not self._line.has_keeper:
            self._front.show_progress(f"{delay}. The queued cells run even if you close this notebook.")

    async def _look_up(self) -> JobRow | None:
        """Return the kernel's job. If a cell is waiting, prepare a host again whose files are gone."""
        try:
            return await errand(self._front, self._row)
        except PlaneUnavailable as error:
            if not (isinstance(self._site, Host) and self._needs() and "is not installed" in str(error)):
                raise
            await errand(self._front, self._site.prepare_again)
        return await errand(self._front, self._row)

    def _row(self) -> JobRow | None:
        return None if self._record.job is None else self._site.plane.get(self._record.job)

    def _options(self) -> KernelOptions:
        record = self._record
        return KernelOptions(
            id=record.id,
            folder=self._line.folder,
            started_in=str(Path.cwd()),
            host=record.host,
            notebook=record.notebook,
            idle=self._site.spec.idle,
            has_run=record.has_run,
            generation=self._line.generation_of_run,
            variables=list(self._site.spec.env),
            saves=self._site.spec.saves,
            ignores_case=record.host is not None and ignores_case(Path.cwd()),
        )

    def _report(self, error: Exception) -> None:
        self._is_eager = False
        if self._line.has_keeper:
            return
        if (
            self._record.host
            and isinstance(error, PlaneUnavailable)
            and not getattr(error, "is_of_script", False)
        ):
            # The job may start during the outage, so its cells must stay queued.
            self._front.show_progress(f"{error} Trying again. To give up, interrupt the kernel.")
        elif self._needs():
            self._abandon(self._line.count(), UNREACHABLE, f"the kernel could not be started: {error}")

    def _abandon(self, before: int, name: str, text: str) -> None:
        """Fail requests, and see to it that no later job runs them."""
        self._line.order("abandon", before)
        self._abandoned = (before, name, text)
        self.fail_abandoned()

    def fail_abandoned(self) -> None:
        """Fail the requests that no job will run. Those of an earlier relay may become known only later."""
        before, name, text = self._abandoned
        self._front.fail([each for each in self._needs() if each.number < before], name, text)

    async def withdraw(self) -> None:
        """Cancel a job that has not started."""

        def cancel(job: str) -> None:
            row = self._row()
            if row is not None and row["state"] == State.QUEUED:
                self._site.plane.cancel(job)

        if self._record.job is not None and not self._line.has_keeper:
            with contextlib.suppress(LakeshoreError):
                await errand(self._front, cancel, self._record.job)
