"""`LongCells`: give each long cell a status line. A short one only pays for a list of its messages."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Final

from IPython.core.displaypub import CapturingDisplayPublisher

from lakeshore import context
from lakeshore.base.locks import Lock
from lakeshore.base.patching import tolerating
from lakeshore.kernel.process.output_area import LONG_SECONDS, Content, OutputArea
from lakeshore.metrics.logged import Logger
from lakeshore.states import State
from lakeshore.worker import output

if TYPE_CHECKING:
    from lakeshore.kernel.process.status_line import StatusLine
    from lakeshore.operations.stored import SavingReport

_TICK_SECONDS: Final = 0.5
_WITH_OWN_STATUS: Final = ("lakeshore.magics.extension", "lakeshore.cell_jobs.client.command")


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
