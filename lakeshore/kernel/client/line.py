"""`Line`: the relay's connection to one kernel. It delivers each request and each output once, in order."""

from __future__ import annotations

import asyncio
import contextlib
import io
import math
import socket
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import Any, Final, TextIO, TypeVar

from lakeshore.errors import LakeshoreError
from lakeshore.kernel.client.front_end import FrontEnd, Waiting
from lakeshore.kernel.client.records import KernelRecord, kernels_folder
from lakeshore.kernel.client.sites import Host, Site
from lakeshore.kernel.host.address import Streams
from lakeshore.kernel.host.dock import Dock, pipe_streams
from lakeshore.kernel.messages import Message
from lakeshore.kernel.options import KernelFolder
from lakeshore.kernel.packets import (
    ORDERS,
    PING_SECONDS,
    Answer,
    Hello,
    Output,
    Packet,
    Ping,
    Question,
    Recall,
    Recalled,
    Refusal,
    Request,
    Reset,
    Status,
    receive,
    send,
)
from lakeshore.version import __version__
from lakeshore.wire.versions import WIRE_VERSION, release_number

UNREACHABLE: Final = "KernelUnreachable"
_PATIENCE_SECONDS: Final = 30.0
"""How long a new cell waits for a link that has worked before."""
_MOST_SILENT_PINGS: Final = 30
_LONGEST_PAUSE: Final = 10.0
_FILES_SECONDS: Final = 10.0
"""A kernel that has asked for a file this recently is likely to ask for more."""
T = TypeVar("T")


class Line:
    """Keeps a dock connected, and repeats what a broken link may have lost.

    Attributes
    ----------
    status : Status or None
        The host's state, or None while that is unknown.
    cursor : int or None
        The seq of the last output, once that is known.
    folder : str
        The kernel's directory on its machine, once there is a status.
    number_when_running : int
        A number from the last time that the kernel's job was known to be alive.
    generation_of_run : int
        The `KernelRecord.generation` in which a cell has last run, or 0 if that is not the present one.
    changed : Event
        Set when there is a new request or status.
    answer : callable
        Answers a `Question` of the kernel's process. It is called in another thread.
    """

    def __init__(self, front: FrontEnd, site: Site, record: KernelRecord, count: Callable[[], int]) -> None:
        self.front = front
        self.site = site
        self.record = record
        self.count = count
        self._writer: asyncio.StreamWriter | None = None
        self._unconfirmed: dict[int, Request] = {}
        self.cursor: int | None = None if record.job else 0
        self._n_silent_pings = 0
        self._has_named_release = False
        self._has_new_cell = asyncio.Event()
        self._answering: set[asyncio.Task[None]] = set()
        self._answered_at = -math.inf
        self._recalls: deque[tuple[Recall, Callable[[Recalled], None]]] = deque()  # only the first is sent
        self._recalled: list[Output] = []
        self.status: Status | None = None
        self.folder = ""
        self.number_when_running = count()
        self.generation_of_run = 0 if record.is_restarted else record.generation
        self.changed = asyncio.Event()
        self.answer: Callable[[bytes], bytes | None] = lambda question: None

    @property
    def has_keeper(self) -> bool:
        """Whether the line leads to a running kernel."""
        return self.status is not None and self.status.open is not None

    @property
    def is_responsive(self) -> bool:
        """Whether the host has been heard from in the last few seconds."""
        return self._n_silent_pings < 3

    @property
    def is_serving_files(self) -> bool:
        """Whether the kernel is reading files from this machine."""
        return bool(self._answering) or time.monotonic() < self._answered_at + _FILES_SECONDS

    def recall(self, recall: Recall, on_answer: Callable[[Recalled], None]) -> None:
        """Ask for stored output. The whole answer is passed on before any later output is delivered."""
        self._recalls.append((recall, on_answer))
        if len(self._recalls) == 1:
            self._start_recall()

    def _start_recall(self) -> None:
        self._recalled = []
        if self._recalls:
            self._put(self._recalls[0][0])

    def _take_recalled(self, piece: Recalled) -> None:
        self._recalled += [Output(*each) for each in piece.outputs]
        if not piece.outputs:
            _, on_answer = self._recalls.popleft()
            on_answer(
                Recalled(self._recalled, [Request(*each) for each in piece.unanswered], piece.live_from)
            )
            self._start_recall()

    def send(self, request: Request) -> None:
        """Send a request now, or as soon as the host can be reached."""
        request = request._replace(serial=self.count(), generation=self.record.generation)
        self._unconfirmed[request.serial] = request
        self._transmit(request)
        if request.message.kind == "execute_request":
            self._has_new_cell.set()
        self.changed.set()

    def hurry(self) -> None:
        """Connect at once, and even after a refused login, because a cell is waiting."""
        self._has_new_cell.set()

    def order(self, kind: str, number: int = 0) -> None:
        """Send an order to the keeper."""
        self.send(Request(Message.new(ORDERS, kind), number))

    async def flush(self, seconds: float) -> None:
        """Wait for a limited time until the host has all requests."""
        deadline = time.monotonic() + seconds
        while self._unconfirmed and time.monotonic() < deadline:
            self._put(Ping())
            await asyncio.sleep(0.05)

    def _put(self, packet: Packet) -> None:
        if self._writer is not None:
            send(self._writer, packet)

    def _transmit(self, request: Request) -> None:
        exchange = self.front.waiting.get(request.message.id)
        is_awaited = request.number and request.message.kind.endswith("_request")
        if is_awaited and exchange is None:  # it has been answered
            del self._unconfirmed[request.serial]
        elif self._writer is not None:
            self._put(request)
            if exchange is not None:
                exchange.serial = request.serial
                exchange.has_left = True

    async def run(self) -> None:
        """Connect again and again, until cancelled."""
        pause = 0.0
        while True:
            self._has_new_cell.clear()
            is_attended = self._first_execution() is not None
            is_refused = False
            try:
                async with self._connected(is_attended=is_attended) as (reader, writer):
                    pause = 0.0
                    await self._converse(reader, writer)
            except (LakeshoreError, OSError, ValueError) as error:
                is_refused = getattr(error, "is_refused", False)
                if is_attended:
                    self._report(str(error), is_final=is_refused or not self.folder)
            pause = min(_LONGEST_PAUSE, 0.1 + 1.5 * pause)
            await self._pause(pause)
            # Many hosts block a client whose logins keep failing, so wait for a cell or for another's login.
            while is_refused and not (self._has_new_cell.is_set() or self._is_logged_in()):
                await self._pause(PING_SECONDS)

    async def _pause(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._has_new_cell.wait(), seconds)

    def _is_logged_in(self) -> bool:
        return isinstance(self.site, Host) and self.site._ssh.login.is_open()

    def _first_execution(self) -> Waiting | None:
        """Return the first cell or else, since VS Code sends none before that has run, other code."""
        code = (each for each in self.front.waiting.values() if each.request.kind == "execute_request")
        return self.front.first_cell() or next(code, None)

    def _report(self, problem: str, *, is_final: bool) -> None:
        """Fail the requests that are certain not to run. The others wait for the link."""
        unsent = [each for each in self.front.waiting.values() if not each.has_left]
        first = self._first_execution()
        is_overdue = first is not None and time.monotonic() > first.arrived_at + _PATIENCE_SECONDS
        if first in unsent and (is_final or is_overdue):
            self.front.fail(unsent, UNREACHABLE, f"the cell did not run: {problem}")
        outlook = "Run any cell to log in again" if is_final else "Trying again"
        self.front.show_progress(f"{problem} Cells that the host already has keep running. {outlook}.")

    @contextlib.asynccontextmanager
    async def _connected(self, *, is_attended: bool) -> AsyncIterator[Streams]:
        with contextlib.ExitStack() as stack:
            if isinstance(self.site, Host):
                if self.record.job is None:
                    await errand(self.front, self.site.prepare)
                session = await errand(self.front, self.site.dock, self.record.id, is_attended)
                stack.callback(session.close)
                streams = await pipe_streams(session.output.fileno(), session.input.fileno())
            else:
                near, far = socket.socketpair()
                streams = await asyncio.open_connection(sock=near)
                dock = Dock(
                    KernelFolder(kernels_folder() / self.record.id), await asyncio.open_connection(sock=far)
                )
                stack.callback(asyncio.create_task(dock.serve()).cancel)
            stack.callback(streams[1].close)
            yield streams

    async def _converse(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._hear()
        pinging = asyncio.create_task(self._ping(writer))
        try:
            async for packet in receive(reader, self._hear):
                if isinstance(packet, Output):
                    await self._deliver(packet)
                elif isinstance(packet, Status):
                    self._take_status(packet)
                elif isinstance(packet, Recalled):
                    self._take_recalled(packet)
                elif isinstance(packet, Reset):
                    self._greet(writer, packet)
                elif isinstance(packet, Question):
                    task = asyncio.create_task(self._answer(packet))
                    self._answering.add(task)
                    task.add_done_callback(self._answering.discard)
                elif isinstance(packet, Refusal):
                    refused = [each for each in self.front.waiting.values() if each.serial == packet.serial]
                    self.front.fail(
                        refused, UNREACHABLE, f"the kernel cannot start, because {packet.reason}."
                    )
        finally:
            pinging.cancel()
            self._writer = None
            self._forget_status()

    def _forget_status(self) -> None:
        if self.has_keeper:
            self.number_when_running = self.count()
        self.status = None

    def _hear(self) -> None:
        self._n_silent_pings = 0

    async def _ping(self, writer: asyncio.StreamWriter) -> None:
        while self._n_silent_pings < _MOST_SILENT_PINGS or self.record.host is None:
            await asyncio.sleep(PING_SECONDS)
            self._n_silent_pings += not writer.transport.get_write_buffer_size()
            self._put(Ping())
        writer.transport.abort()  # the kernel's node may have vanished without closing its connection

    def _greet(self, writer: asyncio.StreamWriter, reset: Reset) -> None:
        self._forget_status()
        self._writer = writer
        self.folder = reset.folder
        self.front.show_progress(None)
        self._put(Hello(reset.round, self.cursor, self.site.variables))
        self._start_recall()
        for request in list(self._unconfirmed.values()):
            self._transmit(request)

    async def _deliver(self, output: Output) -> None:
        message = output.message
        self.cursor = output.seq
        if message.kind == "execute_input":
            self.generation_of_run = self.record.generation
        if message.kind == "execute_input" and not self.record.has_run:
            self.record.has_run = True
            self.record.save()
        if output.is_late:
            await self.front.send_slowly(message)
        else:
            self.front.send(message)
        if message.kind == "execute_input":
            self._name_other_release()

    def _name_other_release(self) -> None:
        """Ask for a restart. Cells still run, so that the user can keep what a save would leave out."""
        if self.status is None or not self.has_keeper or self._has_named_release:
            return
        number = release_number(self.status.version) or 0
        if number != WIRE_VERSION:
            reopen = ", and restart Jupyter" if number > WIRE_VERSION else ""
            self._has_named_release = self.front.say(
                f"lakeshore: this kernel runs lakeshore {self.status.version or '0.6 or earlier'}, but its "
                f"notebook is connected with {__version__}. Run `%lakeshore kernel stop`{reopen}. The next "
                "cell starts the kernel again, with your variables."
            )

    def _take_status(self, status: Status) -> None:
        self.status = status
        self.cursor = max(self.cursor or 0, status.cursor)
        self._unconfirmed = {
            serial: each for serial, each in self._unconfirmed.items() if serial > status.received
        }
        self.changed.set()
        if status.open is not None:
            known = set(status.open)
            for id, exchange in list(self.front.waiting.items()):
                if exchange.serial <= status.received and id not in known:
                    self.front.fail(
                        [exchange], "OutputLost", "the kernel no longer knows how this cell ended."
                    )

    async def _answer(self, question: Question) -> None:
        data = None
        try:
            data = await errand(self.front, self.answer, question.data)
        finally:
            self._answered_at = time.monotonic()
            self._put(Answer(question.id, data))


async def errand(front: FrontEnd, function: Callable[..., T], *arguments: Any) -> T:
    """Call a function in another thread. If a cell is waiting, ssh may ask for a password there."""
    loop = asyncio.get_running_loop()
    can_ask = front.prompting_cell() is not None

    def ask(prompt: str, is_secret: bool) -> str:
        return asyncio.run_coroutine_threadsafe(front.ask(prompt, is_secret), loop).result()

    def call() -> T:
        from lakeshore.planes.ssh import prompts

        prompts.asker.set(ask if can_ask else None)
        return function(*arguments)

    return await asyncio.to_thread(call)


class ErrandOutput(io.TextIOBase):
    """Replaces `sys.stderr`. What other threads print goes to the waiting cell, or else to Jupyter's log."""

    def __init__(self, front: FrontEnd, log: TextIO) -> None:
        self._front = front
        self._log = log
        self._loop = asyncio.get_running_loop()

    def write(self, text: str) -> int:
        """Show a text. One that starts with a carriage return replaces the previous such text."""
        if threading.current_thread() is threading.main_thread():
            return self._log.write(text)
        self._loop.call_soon_threadsafe(self._show, text)
        return len(text)

    def _show(self, text: str) -> None:
        if text.startswith("\r"):
            self._front.show_progress(text.strip().removeprefix("lakeshore: "))
        elif text.strip() and not self._front.say(text.rstrip()):
            self._log.write(text)
