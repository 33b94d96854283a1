"""The ipykernel, with the few additions that make it durable."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import stat
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from operator import methodcaller
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from ipykernel.ipkernel import IPythonKernel
from IPython.core.displaypub import CapturingDisplayPublisher

from lakeshore import context
from lakeshore.base.locks import Lock
from lakeshore.base.patching import Patches, tolerating
from lakeshore.cells.resume import live
from lakeshore.cells.resume.files import handles, temporary
from lakeshore.kernel.options import KernelOptions
from lakeshore.kernel.packets import Ending, Plan, Start
from lakeshore.kernel.process.keeper_link import KeeperLink
from lakeshore.kernel.process.output_area import LONG_SECONDS, Content, OutputArea
from lakeshore.kernel.process.termination import leave_if_affected, outlast_termination
from lakeshore.kernel.saving.saver import Saver
from lakeshore.kernel.senders import is_shell
from lakeshore.metrics.logged import Logger
from lakeshore.planes.place import short_id
from lakeshore.states import State
from lakeshore.worker import output
from lakeshore.worker.patches import install_for_kernel
from lakeshore.worker.programs.attempt import Attempt

if TYPE_CHECKING:
    from lakeshore.kernel.process.status_line import StatusLine
    from lakeshore.operations.stored import SavingReport

_EXIT_SECONDS: Final = 2.0
"""The time for a save after ``exit()``. A restart allows as much."""
_DELETIONS: Final = ("os.remove", "shutil.rmtree")
_TICK_SECONDS: Final = 0.5
_WITH_OWN_STATUS: Final = ("lakeshore.magics.extension", "lakeshore.cell_jobs.client.command")


class DurableKernel(IPythonKernel):  # type: ignore[misc]
    """Tells the keeper when a cell begins and ends, and lets a `Saver` work around the cells."""

    _is_aborting = False

    @property
    def _aborting(self) -> bool:
        """Whether ipykernel aborts the present request after an error. The keeper decides that for shells."""
        return self._is_aborting and not is_shell(self.get_parent("shell").get("header", {}).get("session"))

    @_aborting.setter
    def _aborting(self, value: bool) -> None:
        self._is_aborting = value

    def prepare(self, options: KernelOptions, keeper: KeeperLink, start: Start) -> None:
        """Restore the variables. This is called before the first request is handled."""
        self._keeper = keeper
        self._pid = os.getpid()
        self._plan: Plan | None = None  # from the start of a cell's request until its code runs
        self._is_in_cell = False
        self._is_leaving = False
        self._has_called_exit = False
        self._has_variables = start.restores
        self.shell.magics_manager.register_lazy("lakeshore", "lakeshore")
        install_for_kernel()
        outlast_termination(keeper)
        if options.host is not None:
            from lakeshore.kernel.files.in_kernel import guard_files

            guard_files(self, options, keeper)
        self._saver = Saver(self.shell, Path(start.saves), keeper)
        self._long_cells: LongCells | None = None
        if options.notebook is not None:  # a program such as nbval compares the outputs
            self._long_cells = LongCells(self, options.host, self._saver.progress)
        self.shell.execution_count = start.execution_count
        if start.is_trial:
            restrain_trial()
            keeper.call("tried", self._saver.try_to_load())
            keeper.leave()
        if start.is_watched:
            keeper.call("loading")
        asyncio.get_event_loop().add_reader(keeper.stop_descriptor, self._on_stop)
        refusal = self._saver.refuse_other_python()
        if refusal is not None:
            if not start.restores or start.repeated is not None:  # the interrupted cell fails
                self.shell.execution_count += 1
            self._has_variables = True
            keeper.call("ready", None, [], refusal)
            return
        restored = self._saver.restore() if start.restores else None
        objections = []
        if start.repeated is not None:
            number, code = start.repeated
            python = self.shell.transform_cell(code)
            objections = self._saver.objections_to(number, python, restored, has_crashed=start.has_crashed)
            self.shell.execution_count += bool(objections)  # the failed cell keeps its count
        keeper.call("ready", restored, objections)

    async def execute_request(self, stream: Any, ident: Any, parent: Any) -> None:
        """Run a cell. Code that a front end runs for its own purposes is not recorded."""
        try:
            await self._execute_request(stream, ident, parent)
        except KeyboardInterrupt:  # it came just before or after the cell's code, and the reply is still due
            self._send_abort_reply(stream, parent, ident)
            self._abort_queues()

    async def _execute_request(self, stream: Any, ident: Any, parent: Any) -> None:
        execute = super().execute_request
        if _is_subshell():
            await execute(stream, ident, parent)
            return
        self._leave_if_stopping()
        if self._is_leaving:  # the next process gets this request
            return
        planned = self._keeper.call("begin", parent["header"]["msg_id"], self.shell.execution_count)
        if planned is None:
            await execute(stream, ident, parent)
            return
        plan = Plan(*planned)
        if plan.is_aborted:
            self._send_abort_reply(stream, parent, ident)
            return
        if is_shell(parent["header"].get("session")):  # its error must not abort the notebook's cells
            parent["content"]["stop_on_error"] = False
        if not (self._has_variables or plan.resumes):  # the cell that was to load them has been aborted
            self._keeper.leave()
        # The keeper sends the same request if the cell starts again, which must not run its programs twice.
        attempt = Attempt(short_id(parent["header"]["msg_id"]), time.time_ns(), self._pid, is_guarded=False)
        attempt.begin()
        try:
            self._plan = plan
            self._is_in_cell = True
            await execute(stream, ident, parent)
        finally:
            self._is_in_cell = False
            self._plan = None
            attempt.close(keeps_programs=True)

    async def do_execute(self, code: str, *args: Any, **kwargs: Any) -> Any:
        """Run the code of a request. Its reply is sent when this returns."""
        plan = self._plan
        if plan is None or _is_subshell():
            return await super().do_execute(code, *args, **kwargs)
        self._plan = None
        is_of_shell = is_shell(self.get_parent("shell")["header"].get("session"))
        with contextlib.ExitStack() as stack:
            stack.enter_context(self._saver.cell(plan, code, is_of_shell=is_of_shell))
            self._has_variables = True
            if self._long_cells is not None:
                stack.enter_context(self._long_cells.cell())
            if is_of_shell:
                stack.enter_context(Patches()).add(lambda: self.shell, "ask_exit", lambda _: self._end_script)
            reply = await super().do_execute(code, *args, **kwargs)
            if os.getpid() != self._pid:  # a child of `os.fork` must not end or save its parent's cell
                error = self.shell.last_execution_result.error_in_exec
                status = error.code if isinstance(error, SystemExit) else error
                os._exit(status if isinstance(status, int) else status is not None)
            leave_if_affected(self._keeper, has_failed=reply["status"] != "ok")
            if reply["status"] != "ok":
                self._saver.explain_error()
            self._keeper.call("end", plan.number, reply["status"])
        self._has_called_exit |= any(each.get("source") == "ask_exit" for each in reply.get("payload", ()))
        return reply

    def save_after_exit(self) -> None:
        """If a cell has ended the event loop, save the variables for ``%lakeshore kernel restore``."""
        if self._has_called_exit and not self._is_leaving:
            deadline = time.monotonic() + _EXIT_SECONDS
            self._saver.save_last(gives_way=lambda: time.monotonic() > deadline)

    def _end_script(self) -> None:
        """Let ``exit(status)`` end a shell's code, not the kernel. IPython takes the status for a flag."""
        raise SystemExit(self.shell.keepkernel_on_exit or 0)

    @contextlib.contextmanager
    def _cancel_on_sigint(self, future: Any) -> Iterator[None]:
        """Let an interrupt end a cell that awaits. The handler of ipykernel does not wake the event loop."""
        with super()._cancel_on_sigint(future):
            cancel: Any = signal.getsignal(signal.SIGINT)
            loop = asyncio.get_running_loop()
            signal.signal(signal.SIGINT, lambda *args: loop.call_soon_threadsafe(cancel, *args))
            yield

    def post_handler_hook(self) -> None:
        """Note that a request has been handled. Even a widget's callback can change variables."""
        if not _is_subshell():  # it sets a signal handler, which raises an error in any other thread
            super().post_handler_hook()
        self._saver.after_request()
        if self._keeper.is_stopping():
            self.io_loop.add_callback(self._leave_if_stopping)

    def _on_stop(self) -> None:
        asyncio.get_running_loop().remove_reader(self._keeper.stop_descriptor)
        self._leave_if_stopping()

    def _leave_if_stopping(self) -> None:
        """Save the variables, and have the keeper shut this process down as Jupyter would."""
        if self._keeper.is_stopping() and not (self._is_in_cell or self._is_leaving):
            self._is_leaving = True
            signal.signal(signal.SIGINT, signal.SIG_IGN)  # the keeper interrupts the kernel's programs
            self._saver.save_last(gives_way=lambda: self.shell.exit_now)
            ending = Ending(*self._keeper.call("last_save"))
            if ending.keeps_variables:
                temporary.disown()
            if not ending.is_requested:
                restrain_exit()


def _is_subshell() -> bool:
    """Return whether a subshell handles the request. JupyterLab sends the messages of widgets to one."""
    return threading.current_thread() is not threading.main_thread()


def restrain_trial() -> None:
    """Make this process the first to go if the memory runs out, and let it destroy no existing file."""
    live.is_trial.set(True)
    with contextlib.suppress(OSError):  # only Linux has it
        Path("/proc/self/oom_score_adj").write_text("1000")
    _protect_files((*_DELETIONS, "os.rename", "os.truncate", "open"))


def restrain_exit() -> None:
    """Let the exit handlers complete files, but delete none, since the notebook will go on using them."""
    _protect_files(_DELETIONS)


def _protect_files(events: tuple[str, ...]) -> None:
    started_at = time.time() - 0.1  # the clock of a file system is coarser

    def guard(event: str, arguments: tuple[Any, ...]) -> None:
        if event not in events:
            return
        # A restored file gets its mode again, but with an opener that does not truncate it.
        if event != "open" or (arguments[2] & os.O_TRUNC and sys._getframe(1).f_globals is not vars(handles)):
            for path in arguments[: 2 if event == "os.rename" else 1]:
                if _has_older_data(path, started_at):
                    raise PermissionError(f"it would overwrite or delete {path}")

    sys.addaudithook(guard)


def _has_older_data(path: Any, moment: float) -> bool:
    try:
        found = Path(os.fsdecode(path)).stat()
    except (OSError, TypeError):  # it is new, or a descriptor
        return False
    return found.st_ctime < moment and (found.st_size > 0 or stat.S_ISDIR(found.st_mode))


class _Cell:
    """One running cell. It is an `Observer`, whose `events` are calls that a `Recorder` has yet to get."""

    def __init__(self, id: str, area: OutputArea) -> None:
        self.id = id
        self.area = area
        self.started_at = time.monotonic()
        self.events: deque[methodcaller] = deque()
        self.line: StatusLine | None = None
        self.has_own_status = False

    def record(self, values: dict[str, float], axis: str, step: float, is_captured: bool) -> None:
        self.events.append(methodcaller("values", values, axis, step, is_captured))

    def observe(self, text: str) -> None:
        self.events.append(methodcaller("text", "unseen", text))

    def note(self, kind: str, content: Content) -> None:
        self.area.before(kind, content)
        if kind == "stream":
            self.events.append(methodcaller("text", content["name"], content["text"]))
        elif kind.endswith("display_data") and isinstance(markup := content["data"].get("text/html"), str):
            self.events.append(methodcaller("html", content.get("transient", {}).get("display_id"), markup))


class LongCells:
    """Reads the messages of a kernel as they leave, by when ipykernel has joined many prints into one."""

    def __init__(self, kernel: Any, host: str | None, saving: Callable[[], SavingReport | None]) -> None:
        self._kernel = kernel
        self._host = host
        self._saving = saving
        self._pid = os.getpid()
        self._cell: _Cell | None = None
        self._drawing = Lock()
        self._send = kernel.session.send
        kernel.session.send = self._send_noting
        threading.Thread(target=self._follow, name="lakeshore-status", daemon=True).start()

    @contextlib.contextmanager
    def cell(self) -> Iterator[None]:
        """Run a cell in the block."""
        header = self._kernel.get_parent("shell")["header"]

        def send(kind: str, content: Content) -> None:
            self._send(self._kernel.iopub_socket, kind, content, parent=header)

        cell = _Cell(header["msg_id"], OutputArea(send))
        context.log_outside_jobs = Logger(cell.record, lambda text: sys.stderr.write(text))
        self._cell = output.relay = cell
        try:
            yield
        finally:
            with contextlib.suppress(KeyboardInterrupt), tolerating("show the status of a cell"):
                self._finish(cell)  # a second interrupt must not cost the cell its reply

    def _finish(self, cell: _Cell) -> None:
        try:
            if cell.area.is_shown:
                sys.stdout.flush()
                sys.stderr.flush()
        finally:
            self._cell = output.relay = context.log_outside_jobs = None
        with self._drawing:
            cell.area.postpone()
            if cell.line is not None and cell.area.is_shown:
                state = State.SUCCEEDED if self._kernel.shell.last_execution_succeeded else State.FAILED
                cell.line.draw(state, None)

    def _send_noting(
        self, stream: Any, msg_or_type: Any, content: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        cell = self._cell
        if cell is None or os.getpid() != self._pid:
            return self._send(stream, msg_or_type, content, *args, **kwargs)
        with cell.area.lock:
            with tolerating("read the output of a cell"):
                if msg_or_type == "comm_msg":
                    cell.note(msg_or_type, content)
                elif isinstance(msg_or_type, dict) and msg_or_type["parent_header"].get("msg_id") == cell.id:
                    cell.note(msg_or_type["msg_type"], msg_or_type["content"])
            return self._send(stream, msg_or_type, content, *args, **kwargs)

    def _follow(self, sleep: Callable[[float], None] = time.sleep) -> None:
        while True:
            sleep(_TICK_SECONDS)  # a cell may replace `time.sleep`
            if (cell := self._cell) is not None:
                with tolerating("show the status of a cell"):
                    self._look_at(cell)

    def _look_at(self, cell: _Cell) -> None:
        for frame, _ in traceback.walk_stack(sys._current_frames()[threading.main_thread().ident or 0]):
            cell.has_own_status |= frame.f_globals.get("__name__") in _WITH_OWN_STATUS
            if frame.f_code.co_name == "_input_request":
                cell.area.postpone()
                return  # updates would keep a hub from stopping a server with a forgotten prompt
        if cell.has_own_status:
            with self._drawing:  # the cell may be ending, and reading them
                cell.events.clear()
        if cell.has_own_status or isinstance(self._kernel.shell.display_pub, CapturingDisplayPublisher):
            cell.area.postpone()
        if time.monotonic() < cell.started_at + LONG_SECONDS:
            return
        from lakeshore.kernel.process.status_line import StatusLine  # it would delay the kernel's start

        with self._drawing:
            if self._cell is cell:
                cell.line = cell.line or StatusLine(cell.area, cell.events, cell.started_at, self._host)
                cell.line.draw(State.RUNNING, self._saving())
