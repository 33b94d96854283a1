"""Give each request exactly one reply, even if the kernel's process is replaced before it answers."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterable
from typing import Final

from lakeshore.kernel.host.journal import Journal
from lakeshore.kernel.host.kernel_process import KernelProcess
from lakeshore.kernel.host.ledger import Cell, CellLedger
from lakeshore.kernel.messages import Exchange, Message
from lakeshore.kernel.packets import NOTES, Plan, Request
from lakeshore.kernel.runs import marker_of
from lakeshore.kernel.senders import is_shell

LOSS: Final = "KernelDied"
"""The name of the error with which a cell fails if work was lost."""
_WAITED_SECONDS: Final = 0.1


class _Open(Exchange):
    """An exchange with its cell, if it has one. It `is_sent` if the current process has it."""

    def __init__(self, request: Message, cell: Cell | None) -> None:
        super().__init__(request)
        self.cell = cell
        self.is_sent = False
        self.accepted_at = time.monotonic()


class Traffic:
    """Forwards requests to the current process in their order, and records what becomes of the cells.

    Attributes
    ----------
    resumed : Cell or None
        The cell that continues from its snapshot in the current process.
    prompt : Message or None
        The input request that waits for an answer.
    refusal : str or None
        Like `Facts.loss`, but only for the current process, since the next one may be able to load the save.
    """

    def __init__(self, ledger: CellLedger, journal: Journal, publish: Callable[[Message], object]) -> None:
        self._ledger = ledger
        self._publish = publish
        self._process: KernelProcess | None = None
        self._ended_at = 0.0
        self._running: _Open | None = None
        self._withdrawn: set[str] = set()  # the cells that were failed while a process had them in its queue
        self._failed_shells: set[str] = set()  # their later cells may still be on the way
        self.resumed: Cell | None = None
        self.prompt: Message | None = None
        self.refusal: str | None = None
        self.open: dict[str, _Open] = {}
        for cell in ledger.cells.values():
            if cell.request is not None:
                self.open[cell.request.message.id] = _Open(cell.request.message, cell)
        for output in journal.outputs:
            if self.open or output.message.is_reply:
                self._note(output.message)

    def accept(self, request: Request) -> None:
        """Take a new message for the kernel."""
        message = request.message
        if request.is_cell:
            self._ledger.add(request)
        if message.kind == "input_reply":
            if self.prompt is not None and self._process is not None:
                self._process.send(message)
                self._publish(_echo(self.prompt, message))
            self.prompt = None
            return
        exchange = self.open[message.id] = _Open(message, self._ledger.cells.get(request.number))
        self._forward(exchange)

    def _forward(self, exchange: _Open) -> None:
        facts = self._ledger.facts
        if self._process is None or not self._process.is_ready or exchange.request.id not in self.open:
            return
        if exchange.cell is not None and (facts.loss or self.refusal):
            loss = "\n".join(filter(None, [facts.loss, self.refusal]))
            facts.loss = self.refusal = None
            if is_shell(exchange.request.session):
                facts.unseen = loss
            self.fail_cells(LOSS, f"{loss}\nThis cell did not run.")
            return
        exchange.is_sent = True
        self._process.send(exchange.request)
        if exchange.is_complete:
            del self.open[exchange.request.id]

    def connect(self, process: KernelProcess) -> None:
        """Send all open requests to a new process."""
        self._process = process
        for exchange in list(self.open.values()):
            self._forward(exchange)

    def hold(self) -> None:
        """Keep new requests for the next process."""
        self._process = None

    def disconnect(self) -> None:
        """Complete the requests that a dead process had and that must not be repeated."""
        self._process = self._running = self.resumed = self.prompt = self.refusal = None
        for exchange in list(self.open.values()):
            cell = exchange.cell
            if cell is not None and cell.state == "ok":
                self._emit(exchange.success(count=cell.count))
            elif cell is not None and cell.state == "error":
                self._emit(exchange.failure(LOSS, "the cell failed, and then the kernel ended.", cell.count))
            elif not exchange.needs_reply and exchange.needs_idle:
                self._emit(exchange.ending())
            elif cell is None and exchange.is_sent:
                self._emit(exchange.failure(LOSS, "the kernel ended before it answered."))
            exchange.is_sent = False

    def on_message(self, message: Message) -> None:
        """Pass on a message of the kernel."""
        exchange = self.open.get(message.parent_id)
        if message.kind == "input_request":
            self.prompt = message
        if message.kind == "execute_input" and exchange is not None and exchange.cell is not None:
            cell_id = exchange.request.read("metadata").get("cellId")  # a transcript finds the cell by this
            self._emit([message.replacing("metadata", {"cellId": cell_id})])
            self._show_notes(exchange)
        else:
            self._emit([message])

    def _emit(self, messages: Iterable[Message]) -> None:
        for message in messages:
            exchange = self.open.get(message.parent_id)
            if exchange and exchange.cell and exchange.cell.request and not exchange.has_started:
                self._publish(marker_of(exchange.cell.request))
            self._publish(message)
            self._note(message)

    def _note(self, message: Message) -> None:
        session = message.read("parent").get("session") if message.is_reply else None
        if is_shell(session) and message.content["status"] != "ok":
            self._failed_shells.add(str(session))
        exchange = self.open.get(message.parent_id)
        if exchange is None:
            return
        exchange.note(message)
        if not exchange.is_complete:
            return
        del self.open[message.parent_id]
        if exchange is self._running:
            self._running = None
        cell = exchange.cell
        if cell is not None and cell.state == "queued":  # it was aborted
            self._ledger.remove(cell)
        elif cell is not None:
            cell.request = None
            cell.state = cell.state if cell.is_finished else "error"
            self._ledger.commit(cell)

    def warn(self, text: str) -> None:
        """Show a warning in the running cell, or else in the next one."""
        if text not in self._ledger.facts.notes:
            self._ledger.facts.notes.append(text)
            self._ledger.commit()
        if self._running is not None:
            self._show_notes(self._running)

    def _show_notes(self, exchange: _Open) -> None:
        facts = self._ledger.facts
        if facts.notes:
            self._emit(map(exchange.request.warning, facts.notes))
            facts.notes = []
            self._ledger.commit()

    def begin(self, id: str, count: int) -> Plan | None:
        """Record that the kernel is about to run a request. Return None if that is not a cell."""
        exchange = self.open.get(id)
        if id in self._withdrawn:
            return Plan(0, is_aborted=True, resumes=False)
        if exchange is None:  # the debugger sends code to its own kernel
            return None
        cell = exchange.cell
        if cell is None or cell.request is None:
            return None
        facts = self._ledger.facts
        if cell.is_interrupted or self._follows_failure(cell.request):
            return Plan(cell.number, is_aborted=True, resumes=False)
        cell.state = "running"
        cell.count = count
        cell.generation = facts.variables
        facts.execution_count = count + 1
        self._running = exchange
        self._ledger.commit(cell)
        if time.monotonic() > exchange.accepted_at + _WAITED_SECONDS:
            self._ledger.file.sync()  # after a power failure, it must not pass for a queued cell
        was_queued = exchange.accepted_at < self._ended_at
        is_last = all(each is cell or each.is_undo for each in self._ledger.unfinished())
        resumes = cell is self.resumed
        return Plan(cell.number, is_aborted=False, resumes=resumes, was_queued=was_queued, is_last=is_last)

    def _follows_failure(self, request: Request) -> bool:
        """Return whether an error aborts a cell. Each command of a shell has a queue of its own for this."""
        session = request.message.session
        if not is_shell(session):
            return request.behind <= self._ledger.facts.failed
        own = (each.cell for each in self.open.values() if each.cell and each.request.session == session)
        has_failed = any(cell.number < request.number and cell.state != "ok" for cell in own)
        return has_failed or session in self._failed_shells

    def abort_behind(self, number: int) -> None:
        """Abort the cells of all clients that were sent before a cell had ended."""
        self._ledger.facts.failed = number
        for cell in self._ledger.unfinished():
            if cell.request is not None and cell.request.behind <= number:
                cell.is_interrupted = True
                self._ledger.commit(cell)

    def end(self, number: int, status: str) -> None:
        """Record that a cell has finished. Its reply follows."""
        self._ended_at = time.monotonic()
        self.prompt = None
        cell = self._ledger.cells.get(number)
        if cell is not None and cell.request is not None:
            cell.state = "ok" if status == "ok" else "error"
            message = cell.request.message
            stops_queue = message.content.get("stop_on_error", True) and not is_shell(message.session)
            if status != "ok" and stops_queue:
                self._ledger.facts.failed = number
            self._ledger.commit(cell)

    def interrupt(self, before: float) -> None:
        """Interrupt the kernel, unless it has moved on to a cell that was sent after the interrupt."""
        first = next(iter(self._ledger.unfinished()), None)
        if first is not None and first.number > before:
            return
        if self._process is None or not self._process.is_ready:
            self.fail_cells("KeyboardInterrupt", "the cell was interrupted while it was waiting.", before)
            return
        if first is not None and first.state == "queued":
            first.is_interrupted = True
            if first.request is not None and not is_shell(first.request.message.session):
                self._ledger.facts.failed = first.number
        self._process.signal(signal.SIGINT)

    def is_stopped(self) -> bool:
        """Return whether the running cell has been stopped. A second interrupt would hit its clean-up."""
        cell = self._ledger.running()
        return cell is not None and cell.is_interrupted

    def abort_queued(self) -> None:
        """Let no cell start or resume that has been sent so far."""
        cells = self._ledger.unfinished()
        for cell in cells:
            cell.is_interrupted = True
        self._ledger.commit(*cells)

    def fail_cells(self, name: str, text: str, before: float = float("inf")) -> None:
        """Fail the first unfinished cell of each page, and abort the others. A page only shows its own."""
        told = set()
        cells = [cell for cell in self._ledger.unfinished() if cell.number < before]
        for cell in cells:
            assert cell.request is not None
            exchange = self.open[cell.request.message.id]
            self._ledger.facts.failed = cell.number
            if exchange.is_sent:
                self._withdrawn.add(exchange.request.id)
            page = exchange.request.session
            is_first = page not in told
            told.add(page)
            self._emit(
                exchange.failure(name, text, cell.count) if is_first else exchange.ending(status="aborted")
            )
        self._ledger.remove(*cells)  # no later report needs to list them


def _echo(prompt: Message, reply: Message) -> Message:
    """Return the line with which JupyterLab replaces an answered prompt."""
    typed = "········" if prompt.content.get("password") else reply.content.get("value")
    echo = Message.new(NOTES, "stream", name="stdin", text=f"{prompt.content['prompt']} {typed}\n")
    return echo.replacing("parent", prompt.read("parent"))
