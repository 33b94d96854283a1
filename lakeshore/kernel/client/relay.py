"""Stand in for the kernel, so that Jupyter can end this process while the real kernel keeps running.

The relay chooses the notebook's kernel, and forwards the front end's messages to it.
"""

from __future__ import annotations

import argparse
import asyncio
import functools
import html
import os
import platform
import re
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, BinaryIO, Final, NoReturn

from lakeshore.base.hub import address_of, hub_path
from lakeshore.base.quiet import Quiet
from lakeshore.base.text import plural
from lakeshore.errors import LakeshoreError
from lakeshore.kernel.client import identity, vs_code
from lakeshore.kernel.client.binding import Binding
from lakeshore.kernel.client.front_end import FrontEnd, Waiting
from lakeshore.kernel.client.identity import Notebook
from lakeshore.kernel.client.line import Line, errand
from lakeshore.kernel.client.pages.extension import KIND, Extension
from lakeshore.kernel.client.pages.history import History, Summaries
from lakeshore.kernel.client.records import KernelRecord, forget_unused, records_of
from lakeshore.kernel.client.sites import Site
from lakeshore.kernel.messages import PROTOCOL, Message
from lakeshore.kernel.moving.hint import hint_for
from lakeshore.kernel.packets import Request, Status
from lakeshore.kernel.senders import is_shell
from lakeshore.kernel.undo.command import command_in

_INTERRUPT_DELAY: Final = 0.3
"""jupyter_client interrupts a kernel just before each shutdown, which must not stop the training."""
_ATTACH_SECONDS: Final = 5.0
"""How long VS Code's start waits to hear from an earlier kernel."""
_WATCH_SECONDS: Final = 0.25
_REATTACHED: Final = (
    "lakeshore: this notebook was reattached to its earlier kernel{busy}. To see the output that you have "
    "missed, run `%lakeshore kernel output`. To start empty, restart the kernel."
)
_COMMAND: Final = re.compile(r"%lakeshore\s+(kernel\b.*)")
_PROXIED: Final = re.compile(r"\S*/proxy/\d+/")
_IGNORED: Final = re.compile(r"|#.*|%load_ext\s+lakeshore")


class Relay:
    """The process that a front end takes for the kernel."""

    binding: Binding

    def __init__(self, front: FrontEnd, site: Site, connection: str, tasks: asyncio.TaskGroup) -> None:
        self._front = front
        self._site = site
        self._connection = connection
        self._tasks = tasks
        self._number = int(time.time() * 10) << 24  # above those of all earlier relays
        self._shell: asyncio.Queue[tuple[Waiting, int]] = asyncio.Queue()
        self._history = History(lambda: self.binding)
        self._extension = Extension(front, lambda: self.binding, self._history)
        self._summaries = Summaries(front, lambda: self.binding, self._history)
        self._busy_sign = BusySign()
        front.on_output = self._on_output
        self._own_cells = OwnCells(front, lambda: self.binding, self.switch_to)
        self._has_had_cell = False
        self._shell_session: str | None = None
        self._offers: list[str] = []
        self._is_vs_code = False
        self._set_up = vs_code.SetUp()
        self._is_leaving = False
        self._has_left = asyncio.Event()
        self._begin()

    def _begin(self) -> None:
        """Choose the first kernel."""
        forget_unused()
        path = identity.path_from_server()
        self._notebook = None if path is None else Notebook.read(path)
        restarted = self._earlier(lambda record: record.connection == self._connection)
        if restarted and restarted.notebook and self._notebook and not self._notebook.has_cells_of(restarted):
            self._notebook = Notebook.read(restarted.notebook)  # it may have been renamed
        self._bind(restarted or self._own_kernel())

    def _count(self) -> int:
        self._number += 1
        return self._number

    async def serve(self) -> None:
        """Run until the front end shuts the kernel down, or has gone."""
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGINT, self._plan_interrupt)
        loop.add_signal_handler(signal.SIGTERM, lambda: self._tasks.create_task(self._leave(closes=False)))
        listeners = map(self._listen, ("shell", "stdin", "control"))
        for work in (*listeners, self._front.welcome(), self._forward_shell(), self._watch()):
            self._tasks.create_task(work)
        await self._has_left.wait()

    # Which kernel

    def _earlier(self, is_meant: Callable[[KernelRecord], bool]) -> KernelRecord | None:
        records = records_of(self._site.spec)
        return next((each for each in records if is_meant(each) and not identity.is_open(each)), None)

    def _own_kernel(self) -> KernelRecord | None:
        return None if self._notebook is None else self._earlier(self._notebook.owns)

    def _bind(self, record: KernelRecord | None) -> None:
        """Use an earlier kernel, or a new one."""
        lock = None if record is None else identity.take(record)
        while record is None or lock is None:
            record = KernelRecord(self._site.spec.name, self._site.spec.host)
            lock = record.lock()
        self._attach(record, lock)

    def _attach(self, record: KernelRecord, lock: BinaryIO) -> None:
        self._number = max(self._number, record.first_number + (1 << 24))  # the clock may have been set back
        record.first_number = self._number
        self._claim(record)
        self.binding = Binding(Line(self._front, self._site, record, self._count), lock, self._tasks)
        identity.publish(record, self._front.connection_file)
        self._greet()

    def _greet(self) -> None:
        """Tell the kernel that its notebook is open."""
        if self.binding.record.job is not None:
            self.binding.line.order("attach")
        if self._is_vs_code:
            self._set_up.repeat()

    def _claim(self, record: KernelRecord) -> None:
        if self._notebook is not None and (self._notebook.inode is not None or record.notebook is None):
            record.notebook = self._notebook.path
            record.inode = self._notebook.inode
        record.connection = self._connection
        record.parent = os.getppid()
        record.save()

    def _follow_notebook(self) -> None:
        self.binding.follow_notebook()
        record = self.binding.record
        # The kernel that is being left may belong to another notebook than the next one.
        if self._notebook is not None and record.notebook is not None and not self.binding.is_released:
            self._notebook = self._notebook._replace(path=record.notebook, inode=record.inode)

    async def switch_to(self, record: KernelRecord | None) -> None:
        """Leave the present kernel for another one, or for a new one."""
        self._offers.clear()
        left = self.binding
        left.record.connection = ""
        left.record.parent = 0
        left.record.save()
        await left.release(closes=not left.record.sources)
        unanswered = [each for each in self._front.waiting.values() if each.has_left]
        self._front.fail(unanswered, "KernelChanged", "the notebook now uses another kernel.")
        self._bind(record)

    async def _open_in_vs_code(self, path: str, request: Message) -> None:
        self._is_vs_code = True
        self._notebook = Notebook.read(path)
        editor = vs_code.Editor(self._notebook, vs_code.session_of(request, self._connection))
        self._connection = editor.session or self._connection
        record = await editor.earlier_kernel(self._site.spec)
        self._notebook = editor.notebook  # during the wait, `_follow_notebook` may have replaced it
        is_restart = record is not None and editor.restarts(record)
        if record is None and self.binding.record.job is None:
            self._claim(self.binding.record)
            self.binding.line.changed.set()
        else:
            await self.switch_to(record)
        if is_restart:
            self.binding.restart()
        await self.binding.line.flush(_ATTACH_SECONDS)

    async def _take_set_up(self, exchange: Waiting) -> None:
        # Through Jupyter Server, VS Code gives its session a name that is not the name of a file.
        lacks_file = self._notebook is None or (self._notebook.inode is None and not self._is_vs_code)
        if lacks_file and (path := vs_code.notebook_of(exchange.request)):
            await self._open_in_vs_code(path, exchange.request)
        if lacks_file or self._is_vs_code:
            self._set_up.take(exchange, self.binding.line, is_named=self._is_vs_code)

    async def _identify(self, exchange: Waiting) -> None:
        """Relate the notebook's cells to a kernel, by what the first requests reveal."""
        request = exchange.request
        if self._notebook is None or request.content.get("silent"):
            return
        cell_id = identity.cell_id_of(request)
        if self._is_vs_code or (exchange.is_cell and cell_id is None):
            # VS Code and tools send no ids. Those of the file identify the notebook without their code.
            known = self.binding.record.cell_ids
            known += self._notebook.cell_ids.difference(known)
        elif cell_id is not None and not self.binding.record.sources:  # the file may not have been saved
            self._notebook.cell_ids.add(cell_id)
            if (record := self._own_kernel()) is not None:
                await self.switch_to(record)

    def _introduce(self, cell: Waiting) -> None:
        """Say in the first cell if the kernel is not new, or if there is one that the user may want."""
        record = self.binding.record
        status = self.binding.line.status
        if record.sources and not record.is_restarted:
            n_cells = 0 if status is None else status.n_cells
            busy = f", which has {n_cells} {plural(n_cells, 'cell')} to finish first" if n_cells else ""
            self._front.say(_REATTACHED.format(busy=busy), cell)
            self.binding.line.order("greet")
        elif not record.sources and self._notebook:
            others = filter(self._notebook.may_own, records_of(self._site.spec))
            if other := next(others, None):
                first = "close it where it is open, and " if identity.is_open(other) else ""
                self._offers.append(
                    f"lakeshore: this kernel is empty. To use the earlier kernel of a notebook named "
                    f"{Path(other.notebook or '').name} instead, {first}run "
                    f"`%lakeshore kernel restore {other.id}`."
                )

    def _offer(self, cell: Waiting) -> None:
        """Show the offers of other variables, until a cell has shown them to the user and not to a tool."""
        for offer in self._offers:
            self._front.say(offer, cell)
        if not identity.is_of_program(cell.request):
            self._offers.clear()

    # Messages

    async def _listen(self, channel: str) -> None:
        async for exchange in self._front.messages(channel):
            message = exchange.request
            exchange.number = self._count()
            if self._is_leaving and is_shell(message.session):  # the command waits for the next relay
                continue
            if message.kind == "kernel_info_request":
                self._front.send(*exchange.ending(**kernel_info()))
            elif message.kind == KIND:
                self._extension.serve(exchange)
            elif message.kind == "interrupt_request":
                self._plan_interrupt()
                self._front.send(*exchange.ending(status="ok"))
            elif message.kind == "shutdown_request":
                await self._shut_down(exchange)
            elif self._is_optional(message) and not self.binding.line.has_keeper:
                self._front.send(*exchange.ending(status="aborted"))
            elif channel == "shell":
                exchange.is_cell = self._is_cell(message)
                if exchange.is_cell:
                    self._history.note_cell(exchange)
                self._shell.put_nowait((exchange, (self._front.first_cell() or exchange).number))
            else:
                self.binding.line.send(Request(message, exchange.number))

    def _on_output(self, message: Message) -> Message:
        self._history.note_output(message)
        self._summaries.note_output(message)
        self._busy_sign.note_output(message, self.binding.line)
        return self._extension.stamped(self.binding.with_local_frames(message))

    def _is_optional(self, message: Message) -> bool:
        """Return whether a request is no reason to start the kernel. Tab must not submit a SLURM job."""
        is_help = message.kind in ("complete_request", "inspect_request")
        return message.kind == "usage_request" or (is_help and self._site.spec.slurm is not None)

    def _is_cell(self, message: Message) -> bool:
        """Return whether a message has the user's code. Variable viewers keep theirs out of the history."""
        if message.kind != "execute_request" or message.read("header").get("subshell_id"):
            return False
        content = message.content
        if content.get("silent") or vs_code.notebook_of(message):
            return False
        return bool(content.get("store_history", True)) or (
            self._notebook is None and identity.is_of_program(message)
        )

    async def _forward_shell(self) -> None:
        while True:
            exchange, behind = await self._shell.get()
            message = exchange.request
            self._follow_notebook()
            if message.kind == "execute_request" and not (self._has_had_cell or is_shell(message.session)):
                if not exchange.is_cell:
                    await self._take_set_up(exchange)
                if exchange.is_complete:
                    continue
                await self._identify(exchange)
            request = Request(message, exchange.number, exchange.is_cell, behind)
            if not exchange.is_cell:
                self._set_up.send(self.binding.line)
                self.binding.line.send(request)
            elif not exchange.is_complete:
                try:
                    await self._run_cell(exchange, request)
                except (LakeshoreError, OSError, ValueError) as error:
                    unsent = [
                        each
                        for each in self._unsent_cells()
                        if each.number >= exchange.number
                        and is_shell(each.request.session) == is_shell(message.session)
                    ]
                    name = "UsageError" if type(error) is ValueError else type(error).__name__
                    self._front.fail(unsent, name, str(error))

    async def _run_cell(self, cell: Waiting, request: Request) -> None:
        commands = commands_in(cell.request.content["code"])
        is_of_shell = is_shell(cell.request.session)
        if commands:
            await self._own_cells.run(commands, cell)
        elif not (self._has_had_cell or is_of_shell) and self._notebook is not None:
            hint = await hint_for(self._notebook, self.binding.record)
            if hint is not None:
                self._offers.append(hint)
        if cell.is_complete:
            return
        record = self.binding.record
        if is_of_shell:  # all that the notebook has yet to be told stays for its own next cell
            self._summaries.note_shell_cell(request)
            is_first = cell.request.session != self._shell_session
            self._shell_session = cell.request.session
            is_changed = is_first and identity.note_shell_command(record, cell.request)
        else:
            self._inform(cell, has_commands=bool(commands))
            is_changed = identity.note_cell(record, cell.request)
        is_changed |= record.is_restarted
        record.is_restarted = False
        record.note_run()
        if is_changed and record.notebook is not None:
            self._tasks.create_task(asyncio.to_thread(record.save))
        self._set_up.send(self.binding.line)
        await self.binding.send_cell(request)
        self._front.repeat_prompt()

    def _inform(self, cell: Waiting, *, has_commands: bool) -> None:
        """Say in a notebook's cell what the page cannot know."""
        is_up_to_date = cell.request.session in self._extension.pages and self.binding.record.sources
        if not (is_up_to_date or has_commands):
            if not self._has_had_cell:
                self._introduce(cell)
            self._summaries.before_cell(cell)
        self._offer(cell)
        self._has_had_cell = True

    def _unsent_cells(self) -> list[Waiting]:
        return [each for each in self._front.waiting.values() if each.is_cell and not each.has_left]

    def _plan_interrupt(self) -> None:
        asyncio.get_running_loop().call_later(_INTERRUPT_DELAY, self._interrupt, self._count())

    def _interrupt(self, number: int) -> None:
        if self._is_leaving:
            return
        line = self.binding.line
        line.order("interrupt", number)
        cells = self._unsent_cells()
        if line.status is not None and not line.has_keeper:  # the next keeper reads the order first
            cells = [each for each in self._front.waiting.values() if each.is_cell]
        waiting = [cell for cell in cells if cell.number < number]
        self._front.fail(waiting, "KeyboardInterrupt", "the cell was interrupted while it was waiting.")

    # The end

    async def _shut_down(self, exchange: Waiting) -> None:
        restarts = bool(exchange.request.content.get("restart"))
        if restarts:
            self.binding.restart()
        self._front.send(*exchange.ending(status="ok", restart=restarts))
        await self._leave(closes=not restarts)

    async def _watch(self) -> None:
        parent = os.getppid()
        while os.getppid() == parent or not (self._is_vs_code or "JPY_PARENT_PID" in os.environ):
            self._follow_notebook()
            self.binding.record.touch()
            self._busy_sign.update(self.binding.line)
            await asyncio.sleep(_WATCH_SECONDS)
        await self._leave(closes=False)

    async def _leave(self, *, closes: bool) -> None:
        if not self._is_leaving:
            self._is_leaving = True
            is_unused = self._is_vs_code and not self.binding.record.sources
            await self.binding.release(closes=closes or is_unused)
            self._has_left.set()


@functools.cache
def kernel_info() -> dict[str, Any]:
    """Return what the ipykernel of this environment would answer, without the time that its import takes."""
    from importlib.metadata import version  # the kernel's worker starts sooner without it

    ipython = version("ipython")
    subshells = ["kernel subshells"] if int(version("ipykernel").partition(".")[0]) >= 7 else []
    return {
        "status": "ok",
        "protocol_version": PROTOCOL,
        "implementation": "ipython",
        "implementation_version": ipython,
        "language_info": {
            "name": "python",
            "version": platform.python_version(),
            "mimetype": "text/x-python",
            "codemirror_mode": {"name": "ipython", "version": 3},
            "pygments_lexer": "ipython3",
            "nbconvert_exporter": "python",
            "file_extension": ".py",
        },
        "banner": f"Python {sys.version}\nIPython {ipython}, in a durable kernel of lakeshore\n",
        "help_links": [],
        "supported_features": [*subshells, "debugger", KIND],
    }


class BusySign:
    """Corrects the state after a notebook was reopened, and after the relay has answered a request itself.

    The kernel says that it is busy only at the start of a cell. The sign repeats it with each `Status`, which
    also reaches a client that connects later, until the kernel starts another request or the sign becomes
    `Quiet`. Jupyter Server remembers the state from then on.
    """

    def __init__(self) -> None:
        self._is_needed = True
        self._is_shown = False
        self._seen: Status | None = None
        self._quiet = Quiet()

    def note_output(self, message: Message, line: Line) -> None:
        """Take note of a state that the front end gets. It is newer than the line's status."""
        if message.kind == "status":
            self._is_needed = message.is_own or message.is_idle
            self._seen = line.status
            self._quiet = Quiet()

    def update(self, line: Line) -> None:
        """Publish the state if the line has a new status."""
        if self._is_needed and line.status is not None and line.status is not self._seen:
            # The kernel announces these cells itself, and a strict client expects one message for each.
            n_unstarted = sum(each.is_cell and not each.has_started for each in line.front.waiting.values())
            is_busy = line.has_keeper and line.status.n_cells > n_unstarted
            if not self._quiet.has_begun(is_busy) and (is_busy or self._is_shown):
                cell = Message.new("shell", "execute_request")  # Jupyter Server ignores most other parents
                line.front.send(cell.status("busy" if is_busy else "idle"))
            self._is_shown = is_busy


def commands_in(code: str) -> list[str]:
    """Return the lines of the magics in a cell that has nothing else, unless they need the kernel."""
    command = command_in(code)
    if "%lakeshore" not in code or (command is not None and command.is_of_history):
        return []
    lines = [line.strip() for line in code.splitlines()]
    matches = [_COMMAND.fullmatch(line) for line in lines if not _IGNORED.fullmatch(line)]
    return [match[1] for match in matches if match] if all(matches) else []


@dataclass
class OwnCells:
    """Runs the commands for one relay."""

    _front: FrontEnd
    _binding: Callable[[], Binding]
    _switch_to: Callable[[KernelRecord], Awaitable[None]]
    _needs_kernel: bool = False

    async def run(self, lines: list[str], cell: Waiting) -> None:
        """Run the commands of a cell. Answer it, unless they raise an error or need the kernel too."""
        self._needs_kernel = False
        self._front.send(cell.request.status("busy"))
        for line in lines:
            for output in await self._outputs(line, cell):
                content = {name: value for name, value in output.items() if name != "output_type"}
                await self._front.send_slowly(
                    Message.new("iopub", output["output_type"], cell.request, **content)
                )
        if not self._needs_kernel:
            self._front.send(*cell.success())

    async def _outputs(self, line: str, cell: Waiting) -> list[dict[str, Any]]:
        options = await asyncio.to_thread(_parse, line)
        from lakeshore.kernel.client.magic import outputs_of, printed
        from lakeshore.kernel.client.restoring import Restoration

        binding = self._binding()
        if isinstance(options, str):
            return [printed(options)]
        if options.action == "restore":
            restoration = Restoration(binding.line, cell, options.force)
            text = await restoration.run(options.kernel, self._switch_to)
            self._needs_kernel = restoration.has_copied
            return [printed(f"lakeshore: {text}")]
        if options.action == "fetch":
            if binding.files is None:
                return [printed("lakeshore: this kernel's files are already on this machine")]
            await binding.files.fetch(cell, options.paths)
            return []
        if options.action == "forward":
            return [_with_link(text) for text in _forward(binding, options)]
        if options.action == "stop" and options.kernel is None:  # it may be the last cell of a Run All
            binding.line.order("close")
            return [printed("lakeshore: the kernel will be saved and stopped, unless another cell follows")]
        return await errand(self._front, lambda: list(outputs_of(options, binding.record)))


def _forward(binding: Binding, options: argparse.Namespace) -> list[str]:
    if binding.ports is None and not hub_path():
        return ["this kernel's ports are already on this machine"]
    if binding.ports is None:
        port = options.port or "PORT"
        return [f"port {port} of the kernel needs no forwarding, and is at {address_of(port)}"]
    if options.stop:
        binding.ports.stop(options.port)
    elif options.port is not None:
        binding.ports.forward(options.port)
    return binding.ports.describe() or ["no port is forwarded"]


def _with_link(text: str) -> dict[str, Any]:
    """Return a sentence as an output. JupyterLab would not make a link of a path on the hub."""
    from lakeshore.kernel.client.magic import printed

    if not _PROXIED.search(text):
        return printed(f"lakeshore: {text}")
    if find_spec("jupyter_server_proxy") is None:  # the server may have another environment
        text += (
            ". The link needs jupyter-server-proxy, which is missing from this Python environment. If the "
            "link does not work, ask the hub's administrator to install that package for Jupyter"
        )
    markup = _PROXIED.sub(r'<a href="\g<0>" target="_blank" rel="noopener">\g<0></a>', html.escape(text))
    data = {"text/plain": f"lakeshore: {text}", "text/html": f"lakeshore: {markup}"}
    return {"output_type": "display_data", "data": data, "metadata": {}}


def _parse(line: str) -> argparse.Namespace | str:
    """Return the arguments of a magic, or its help. IPython takes a while to import."""
    from IPython.core.error import UsageError

    from lakeshore.magics.commands import parse_line
    from lakeshore.notebook.arguments import HelpWanted

    def evaluate(text: str) -> NoReturn:
        raise NameError(f"%lakeshore kernel does not run in the kernel, so it cannot use {text}")

    try:
        return parse_line(line, None, evaluate)[1]
    except HelpWanted as text:
        return str(text)
    except UsageError as error:
        raise ValueError(str(error)) from None
