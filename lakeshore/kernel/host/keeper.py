"""`Keeper`: run one ipykernel after another, until the kernel is idle or its job must leave the worker."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import math
import shutil
import signal
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final, NoReturn

from lakeshore.base.text import duration
from lakeshore.errors import DispatchError
from lakeshore.kernel.host import address, recovery
from lakeshore.kernel.host.address import Address
from lakeshore.kernel.host.attachment import Attachment
from lakeshore.kernel.host.journal import Journal
from lakeshore.kernel.host.kernel_process import KernelProcess, Variables
from lakeshore.kernel.host.ledger import CellLedger
from lakeshore.kernel.host.life import Idleness, Life, stay_text
from lakeshore.kernel.host.recovery import Death
from lakeshore.kernel.host.traffic import LOSS, Traffic
from lakeshore.kernel.options import INCOMING, ORIGIN, KernelFolder, KernelOptions
from lakeshore.kernel.packets import ORDERS, Hello, Recalled, Request, Start, Status, packed, values
from lakeshore.kernel.saving import history, scratch
from lakeshore.kernel.saving.head import Save, latest
from lakeshore.kernel.saving.history import History
from lakeshore.kernel.senders import is_shell
from lakeshore.metrics.memory import free_memory
from lakeshore.version import __version__
from lakeshore.worker.outcome import how_ended

_TICK_SECONDS: Final = 0.2
_LAST_SECONDS: Final = 2.0
"""The time that a process gets to save itself if the user is waiting for its end."""
_INTERRUPT_SECONDS: Final = 20.0
"""The time that ``kernel stop`` gives a cell to react to its interrupt."""
_PROGRESS_SECONDS: Final = 10.0
"""An earlier first snapshot of a process may only repeat the one from which the cell has resumed."""
_MOST_STARTS: Final = 3
_EXITED: Final = "exit() has emptied the kernel. `%lakeshore kernel restore` brings back its last save."
_NO_RECORDS: Final = (
    "the kernel has ended, and its list of cells is gone, because its disk was full or its files were "
    "deleted. The effects of all cells since its last save are lost"
)
_POLL_SECONDS: Final = 0.05
_LONGEST_SECONDS: Final = 1800.0
_SPARE_BYTES: Final = 512 << 20
_SPARE_SHARE: Final = 0.25
"""The part of the free memory that the second process must leave."""


class Keeper:
    """The state of one attempt at a kernel's job. Another thread may use its three events.

    Attributes
    ----------
    has_started : Event
        Set when the first process is ready.
    is_draining, is_cancelled : Event
        Set these to end the attempt after the next save, or within a few seconds.
    """

    def __init__(self, options: KernelOptions, private: Path, variables: Variables) -> None:
        self.has_started = threading.Event()
        self.is_draining = threading.Event()
        self.is_cancelled = threading.Event()
        self._options = options
        self._private = private
        self._variables = variables
        self._folder = KernelFolder(Path(options.folder))
        self._ledger = CellLedger(self._folder.ledger)
        self._facts = self._ledger.facts
        self._journal = Journal(self._folder.journal)
        self._relay = Attachment(self._journal, self._on_hello, self._on_request, self._status, self._past)
        self._traffic = Traffic(self._ledger, self._journal, self._relay.publish)
        self._idleness = Idleness(options)
        self._life: Life | None = None
        self._live_from = self._journal.cursor
        self._address: Address | None = None
        self._is_discarded = False
        self._is_deposed = False

    async def run(self, warnings: Sequence[str]) -> bool:
        """Serve the kernel, and show `warnings`. Return whether it has cells left for another attempt."""
        # This process may run the next attempt, and a dock would wait forever on a socket that is left open.
        with contextlib.ExitStack() as stack:
            for name, serve in (("relay", self._relay.serve), ("calls", self._serve_call)):
                stack.callback((await asyncio.start_unix_server(serve, self._private / name)).close)
            self._address = Address.publish(self._folder, self._private / "relay")
            stack.callback(self._close)
            await self._serve(warnings)
        return bool(self._ledger.unfinished()) and not (self._is_discarded or self._is_deposed)

    async def _serve(self, warnings: Sequence[str]) -> None:
        if self._ledger.is_new and (self._options.has_run or self._folder.generations()):
            self._recover_without_records()
        self._traffic.disconnect()
        self._read_inbox()
        for text in warnings:
            self._traffic.warn(text)
        try:
            async with asyncio.TaskGroup() as tasks:
                watchers = [tasks.create_task(self._watch()), tasks.create_task(self._maintain_files())]
                await self._run_processes()
                for watcher in watchers:
                    watcher.cancel()
        except ExceptionGroup as group:  # the notebook shows the job's error, and a group's text names none
            raise group.exceptions[0] from None

    @property
    def _saves(self) -> Path:
        return self._folder.saves(self._facts.variables)

    def _recover_without_records(self) -> None:
        self._facts.variables = max(self._folder.generations(), default=0)
        self._facts.generation = max(self._facts.variables, self._options.generation)
        self._facts.loss = f"{_NO_RECORDS}."

    def _close(self) -> None:
        if not (self._is_deposed or self._is_discarded):
            self._ledger.file.rewrite()  # a dock reads it regularly
        for file in (self._ledger.file, self._journal.file):
            file.sync()
            file.close()
        if self._is_discarded:
            self._folder.delete()
        elif not self._is_deposed:
            self._folder.address.unlink(missing_ok=True)

    # The processes

    async def _run_processes(self) -> None:
        death = recovery.explained(self._facts.cause)
        failed: list[Life] = []  # the latest processes, as long as none has become ready
        while not (self._is_discarded or self._is_deposed):
            life = self._life = self._start_process(death, is_watched=bool(failed))
            code = await life.process.wait()
            life.cancel_review()
            self._life = None
            self._live_from = self._journal.cursor
            self._facts.stays_for = {}
            self._traffic.disconnect()
            death = life.death(code)
            failed = [] if life.was_ready or life.is_replaced else [*failed, life]
            if len(failed) == _MOST_STARTS:
                self._give_up(f"{death.cause} while it was starting.{await life.last_output()}", failed[0])
            if life.is_loading and len(failed) == _MOST_STARTS - 1:  # the last try is without the variables
                output = await life.last_output()
                self._facts.loss = (
                    f"{death.cause} while it was loading its variables, so it is now empty. To try again, "
                    f"run %lakeshore kernel restore.{output}"
                )
                self._use_variables(time.time_ns())
            elif code == 0 and life.was_ready and not (life.is_exiting or self._ledger.running()):
                # The user has called exit(). The cells that were queued behind that one are aborted.
                self._traffic.abort_behind(max((cell.number for cell in self._ledger.finished()), default=0))
                self._use_variables(time.time_ns())
                self._traffic.warn(_EXITED)
                death = Death(None)
            self._facts.cause = death.cause
            self._ledger.commit()
            self._read_inbox()
            is_leaving = self.is_draining.is_set() or self.is_cancelled.is_set()
            if is_leaving or (life.is_retiring and not self._ledger.unfinished()):
                return

    def _give_up(self, problem: str, first: Life) -> NoReturn:
        """Fail this attempt at the job. Unless a user is waiting, the cells stay queued for the next one."""
        self._facts.cause = first.earlier.cause  # these processes have not changed the variables
        self._ledger.commit()
        if self._relay.is_attached:
            self._traffic.fail_cells(LOSS, f"{problem}\nFix the cause, and run the cell again.")
        raise DispatchError(problem)

    def _start_process(self, death: Death, *, is_watched: bool) -> Life:
        in_use = {self._facts.variables, self._facts.earlier_variables}
        for generation in set(self._folder.generations()) - in_use:
            shutil.rmtree(self._folder.saves(generation), ignore_errors=True)
        cell = self._ledger.running()
        continues = cell is not None and recovery.may_continue(cell, death)
        resumes = continues and recovery.is_within(latest(self._saves), cell)
        self._traffic.resumed = cell if resumes else None
        self._facts.cause = recovery.worker_lost()
        self._ledger.commit(*filter(None, [cell]))
        repeated = None
        if cell is not None and cell.request is not None and continues and not resumes:
            repeated = cell.number, cell.request.message.content["code"]
        start = Start(
            saves=str(self._saves),
            restores=not resumes,
            execution_count=self._facts.execution_count - continues,
            repeated=repeated,
            has_crashed=death.is_accident,
            is_watched=is_watched,
        )
        for text in self._variables.warnings():
            self._traffic.warn(text)
        process = KernelProcess(
            self._options,
            self._variables.of_process(self._saves),
            self._private / "calls",
            self._traffic.on_message,
            is_watched=is_watched,
        )
        return Life(process, start, death, continues=continues)

    async def _on_ready(
        self, life: Life, restored: list[Any] | None, objections: list[str], refusal: str | None = None
    ) -> None:
        """Report what the new process has got, or its `refusal` of the save, and let it run the cells."""
        life.is_loading = False
        await life.process.greet()
        if not life.process.is_ready or life.is_replaced:
            return
        life.was_ready = True
        cell = self._ledger.running()
        if self._traffic.resumed not in (None, cell):  # it was interrupted, and nothing has been restored
            life.replace(0.0, after=life.earlier)
            return
        save = latest(self._saves) if self._traffic.resumed else restored and Save(*restored)
        if save:
            save = save._replace(missing=scratch.without_present(save.missing))
        if refusal is None:
            self._report_recovery(life, save or None, objections)
        else:
            self._report_refusal(refusal)
        self._traffic.connect(life.process)
        self._idleness.note_work()
        self.has_started.set()

    def _report_recovery(self, life: Life, save: Save | None, objections: list[str]) -> None:
        cell = self._ledger.running()
        has_cells = bool(self._ledger.unfinished())
        lost = recovery.unsaved(self._ledger, save)
        text = recovery.account(self._ledger, life.earlier, save)
        text += recovery.refusal(objections)
        if cell is not None and (lost or objections or not life.continues):
            self._traffic.fail_cells(LOSS, text)
        elif lost:
            self._facts.loss = "\n".join(filter(None, [self._facts.loss, text]))
        elif cell is not None:
            how = "resumes there" if self._traffic.resumed else "starts again from its first line"
            self._traffic.warn(f"{text}\nThis cell {how}.")
        elif save is not None:
            self._traffic.warn(text)
        if has_cells and (lost or cell is not None or (save is not None and save.missing)):
            self._facts.unseen = text
        self._ledger.remove(*lost)

    def _report_refusal(self, refusal: str) -> None:
        lost = recovery.unsaved(self._ledger, latest(self._saves))
        text = refusal + recovery.unsaved_cells(lost)
        is_interrupted = self._ledger.running() is not None
        if is_interrupted or (self._ledger.unfinished() and not self._relay.is_attached):
            self._facts.unseen = text
        if is_interrupted:
            self._traffic.fail_cells(LOSS, text)
        elif lost:
            self._facts.loss = "\n".join(filter(None, [self._facts.loss, text]))
        else:
            self._traffic.refusal = text
        self._ledger.remove(*lost)

    async def _serve_call(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one call of a `KeeperLink`."""
        life = self._life
        with contextlib.closing(writer):
            async for verb, *arguments in values(reader):
                if life is None:
                    return
                result = self._verbs(life)[verb](*arguments)
                writer.write(packed(await result if inspect.iscoroutine(result) else result))

    def _verbs(self, life: Life) -> dict[str, Callable[..., Any]]:
        return {
            "start": lambda: [asdict(self._options), life.start],
            "loading": lambda: setattr(life, "is_loading", latest(self._saves) is not None),
            "ready": lambda *found: life.tasks.append(asyncio.create_task(self._on_ready(life, *found))),
            "begin": self._traffic.begin,
            "end": self._traffic.end,
            "saved": lambda *fields: self._on_saved(life, Save(*fields)),
            "not_saved": lambda reason: self._on_not_saved(life, reason),
            "note": self._traffic.warn,
            "ask_relay": self._relay.ask,
            "leaving": life.on_leaving,
            "last_save": lambda: life.on_last_save(is_closing=self._facts.is_closing),
        }

    def _on_saved(self, life: Life, save: Save) -> None:
        life.save = save
        life.save_failure = None
        cell = self._ledger.running()
        if cell is not None and cell.stalls and recovery.is_within(save, cell):
            life.n_snapshots += 1
            if life.n_snapshots > 1 or time.monotonic() > life.started_at + _PROGRESS_SECONDS:
                cell.stalls = 0
                self._ledger.commit(cell)

    def _on_not_saved(self, life: Life, reason: str) -> None:
        if life.save_failure is None:
            self._traffic.warn(
                f"the kernel keeps running, but it is not being saved: {reason.removesuffix('.')}."
            )
        life.save_failure = reason

    # The relay

    def _status(self) -> Status:
        n_cells = len(self._ledger.unfinished())
        failure = None if self._life is None else self._life.save_failure
        saving = recovery.saving(self._ledger, latest(self._saves), failure)
        return Status(
            self._facts.received, self._journal.cursor, list(self._traffic.open), n_cells, saving, __version__
        )

    def _past(self) -> Recalled:
        return Recalled(self._journal.outputs.copy(), self._ledger.unanswered(), self._live_from)

    def _on_hello(self, hello: Hello) -> None:
        self._variables.take(hello.variables)
        self._read_inbox()

    def _read_inbox(self) -> None:
        with contextlib.suppress(OSError):  # an outage of a network file system must not end the kernel
            for request in address.read(self._folder, removes=True):
                self._on_request(request)

    def _on_request(self, request: Request) -> None:
        facts = self._facts
        message = request.message
        if 0 < request.serial <= facts.received:
            return
        facts.received = max(facts.received, request.serial)
        if request.generation > facts.generation:
            facts.generation = request.generation
            self._restart(request.generation)
        if message.channel == ORDERS:
            self._obey(message.kind, request.number)
            self._ledger.commit()
            return
        if request.is_cell:
            facts.is_closing = False
        if request.is_cell and not is_shell(message.session):
            facts.unseen = None
            self._warn_in_cell()
        if request.is_cell or message.kind in ("comm_msg", "complete_request"):
            self._idleness.note_work()
            if self._life is not None:
                self._life.cancel_review()
        self._traffic.accept(request)

    def _warn_in_cell(self) -> None:
        """Show the warnings that need a user, who has just sent a cell."""
        if self._facts.stays_for:
            self._traffic.warn(stay_text(self._options.id, self._facts.stays_for))
            self._facts.stays_for = {}

    def _obey(self, order: str, number: int) -> None:
        facts = self._facts
        life = self._life
        if order == "attach":
            facts.is_closing = False
            if self._traffic.prompt is not None:
                self._relay.publish(self._traffic.prompt)
        elif order == "greet":
            # A cell that this page does not know has shown the report.
            if facts.unseen is not None:
                facts.notes.append(f"before this notebook was opened again, {facts.unseen}")
            facts.unseen = None
        elif order == "interrupt":
            self._traffic.interrupt(before=number)
        elif order == "abandon":
            self._traffic.fail_cells(LOSS, "the kernel's job was cancelled or has failed.", before=number)
        elif order == "close":
            facts.is_closing = True
        elif order == "stop" and life is not None and not self._traffic.is_stopped():
            facts.is_closing = True
            self._traffic.abort_queued()
            self._traffic.interrupt(before=math.inf)
            life.stopped_cell_ends_at = time.monotonic() + _INTERRUPT_SECONDS
        elif order == "restore" and number:
            self._restore_kept(number)
        elif order == "restore" and facts.earlier_variables is not None:
            self._restart(facts.earlier_variables)
        elif order == "discard":
            self._discard()

    def _restart(self, variables: int) -> None:
        """Continue in a new process with other saves. Unless they exist already, the kernel is empty."""
        self._traffic.hold()
        if self._life is not None and self._ledger.running():
            self._life.replace(0.0, after=Death(None))
            self._life.exit()
        elif self._life is not None:
            self._life.replace(_LAST_SECONDS, after=Death(None, is_for_other_variables=True))
        self._traffic.fail_cells("KernelRestarted", "the kernel was restarted.")
        self._use_variables(variables)
        self._facts.loss = self._facts.unseen = None
        self._facts.notes = []
        self._ledger.commit()

    def _restore_kept(self, saved_at: int) -> None:
        variables = time.time_ns()
        count = self._facts.execution_count
        try:
            if saved_at == INCOMING:
                self._folder.incoming.rename(self._folder.saves(variables))
            else:
                history.copy(self._folder.kept(saved_at), self._folder.saves(variables))
        except OSError:
            self._facts.loss = "the kept save could not be copied. Free some disk space, and try again."
            return
        earlier = self._facts.earlier_variables
        is_unused_copy = (self._saves / ORIGIN).exists() and len(self._ledger.finished()) <= 1
        self._restart(variables)
        if is_unused_copy and earlier is not None:  # a repeated transfer must not drop this kernel's own
            self._facts.earlier_variables = earlier
        saved = [state.moment.execution_count + 1 for state in History(self._saves).states() if state.moment]
        self._facts.execution_count = max([count, *saved])

    def _use_variables(self, variables: int) -> None:
        facts = self._facts
        save = latest(self._saves)
        if self._ledger.finished() or (save and save.cell):  # a second restart must not drop the earlier ones
            facts.earlier_variables = facts.variables
        elif variables == facts.earlier_variables:
            facts.earlier_variables = None
        facts.variables = variables
        facts.execution_count = 1 + max((cell.count or 0 for cell in self._ledger.finished()), default=0)

    def _discard(self) -> None:
        if self._life is not None:
            self._life.exit()
        self._is_discarded = True

    # The clock

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(_TICK_SECONDS)
            self._read_inbox()
            if self._life is not None:
                self._look_after(self._life)

    def _look_after(self, life: Life) -> None:
        life.process.memory_kills.watch()
        cells = self._ledger.unfinished()
        if cells and self._traffic.prompt is None:
            self._idleness.note_work()
        if self.is_cancelled.is_set() or self._is_deposed:
            life.end(0.0 if self._is_deposed else _LAST_SECONDS, recovery.explained(recovery.worker_lost()))
        elif self.is_draining.is_set():
            life.process.ask_to_leave()
        elif self._options.notebook is None and self._options.host is None and self._relay.has_left:
            self._discard()  # no notebook could ever find it again
        elif cells and cells[0].is_interrupted and time.monotonic() > life.stopped_cell_ends_at:
            life.end(0.0, Death("the kernel was stopped, and the cell ignored its interrupt", is_fatal=True))
        elif life.was_ready and not (life.is_retiring or life.is_replaced):
            is_reviewed = life.review is not None and not life.review.done()
            if self._facts.is_closing and not cells:
                self._retire(life)
            elif not is_reviewed and self._idleness.is_over(
                life.process, is_attached=self._relay.is_attached
            ):
                life.review = asyncio.create_task(self._review(life))
        if time.monotonic() < life.ends_at:
            return
        # A cell that will continue elsewhere must not run its clean-up, nor may two keepers run any code.
        if life.is_exiting or self._is_deposed or self._ledger.running():
            life.process.signal(signal.SIGKILL)
        else:
            life.exit()

    def _retire(self, life: Life) -> None:
        life.is_retiring = not life.is_replaced
        self._traffic.hold()
        life.process.ask_to_leave()

    async def _review(self, life: Life) -> None:
        """End an idle process if everything can come back. Otherwise record why it stays."""
        if self._facts.is_closing:  # the user has shut it down, so nobody will answer its prompt
            self._obey("stop", 0)
            return
        losses = self._known_losses(life)
        if not losses and life.save is not None:
            losses = await failures_of_trial(
                self._options, self._variables.of_process(self._saves), life.start, self._private / "trial"
            )
            losses |= self._known_losses(life)
        self._facts.stays_for = losses
        self._ledger.commit()
        self._idleness.note_work()
        if not losses:
            self._retire(life)

    def _known_losses(self, life: Life) -> dict[str, str]:
        """Return what ending a process would lose. What an earlier one could not save is gone already."""
        if self._ledger.unfinished():
            return {"the running cell": "it is waiting for input"}
        if life.save_failure or recovery.unsaved(self._ledger, latest(self._saves)):
            return {"the latest changes": life.save_failure or "they were not saved yet"}
        return {} if life.save is None else life.save.missing

    async def _maintain_files(self) -> None:
        while True:
            await asyncio.sleep(_TICK_SECONDS)
            with contextlib.suppress(OSError):  # an unavailable file system proves nothing
                self._is_deposed = Address.of(self._folder) != self._address
            for file in () if self._is_deposed else (self._ledger.file, self._journal.file):
                file.repair()
            await asyncio.to_thread(self._ledger.file.sync)


async def failures_of_trial(
    options: KernelOptions, variables: dict[str, str], start: Start, socket: Path
) -> dict[str, str]:
    """Return what the newest save would fail to restore, with the reasons."""
    report: asyncio.Future[dict[str, str]] = asyncio.get_running_loop().create_future()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            async for verb, *arguments in values(reader):
                if verb == "tried":
                    report.set_result(*arguments)
                # Only "start" has a result. Without a host, the process leaves the kernel's files alone.
                writer.write(packed([asdict(replace(options, host=None)), start._replace(is_trial=True)]))

    spare_bytes = max(_SPARE_BYTES, _SPARE_SHARE * free_memory())
    deadline = time.monotonic() + _LONGEST_SECONDS
    with contextlib.closing(await asyncio.start_unix_server(serve, socket)):
        process = KernelProcess(options, variables, socket, lambda message: None)
        ended = asyncio.create_task(process.wait())
        try:
            while not report.done():
                if ended.done():
                    how = how_ended(ended.result(), process.memory_kills)
                    return {"the variables": f"a process that was loading their save {how}"}
                if free_memory() < spare_bytes:
                    return {"the variables": "there is not enough free memory to check that their save loads"}
                if time.monotonic() > deadline:
                    return {"the variables": f"their save did not load within {duration(_LONGEST_SECONDS)}"}
                await asyncio.sleep(_POLL_SECONDS)
            return report.result()
        finally:
            process.signal(signal.SIGKILL)  # its finalizers would complete files that the kernel has open
            await ended
