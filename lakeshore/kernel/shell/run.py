"""`ShellRun`: send the cells of one command, and pass on each of their messages once."""

from __future__ import annotations

import contextlib
import math
import os
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from lakeshore.kernel.cell_reference import FIELD, CellReference
from lakeshore.kernel.client.records import KernelRecord
from lakeshore.kernel.messages import Message
from lakeshore.kernel.senders import SHELL_PREFIX
from lakeshore.kernel.shell.launch import KIND, Connection, connect

_TOKEN: Final = re.compile(r"(?P<name>[0-9a-f]{8})-(?P<cursor>[0-9a-f]+)-(?P<cells>[1-9a-f][0-9a-f]*)")
_ASK_SECONDS: Final = 0.5
_ANSWER_SECONDS: Final = 10.0
"""However short the wait, the relay gets this long to confirm the cells, or to send the missed output."""
_FILES_SECONDS: Final = 30.0


@dataclass
class SentCell:
    """What is known of a cell. `status` is that of its reply, or "lost" if the kernel has no record of it."""

    code: str = ""
    reference: CellReference | None = None
    count: int | None = None
    status: str | None = None
    result: str | None = None
    error: str | None = None
    is_idle: bool = False
    position: int | None = None
    """Its number in the notebook, as ``--cells`` counts."""

    @property
    def has_ended(self) -> bool:
        """Whether its reply and all of its output have arrived."""
        return self.is_idle and self.status is not None


def is_clean_exit(message: Message) -> bool:
    """Return whether an error or a reply is that of ``sys.exit(0)``, with which many scripts end."""
    return message.content.get("ename") == "SystemExit" and message.content["evalue"] in ("0", "None", "")


class Viewer(NamedTuple):
    """What shows a cell's message, what shows a sentence, and what is told that a relay has answered.

    `remember` gets the stored messages that have been shown before, which have the state of widgets.
    """

    show: Callable[[SentCell, Message], None]
    remember: Callable[[Message], None]
    note: Callable[[str], None]
    on_connected: Callable[[], None]


class ShellRun:
    """The cells of one ``kernel run``, which later commands may resume.

    Attributes
    ----------
    cells : dict
        The cells by the ids of their requests, which end with their positions.
    deadline : float
        The monotonic time at which `follow` returns. A signal handler may lower it.
    is_confirmed : bool
        Whether the cells are known to have arrived on the kernel's machine.
    """

    def __init__(
        self, record: KernelRecord, name: str, cells: dict[int, SentCell], cursor: int | None
    ) -> None:
        """Describe a run. It has a `cursor` in the journal if it has been sent."""
        self.cells = {f"{name}-{index}": cell for index, cell in cells.items()}
        self.deadline = math.inf
        self.record = record
        self._name = name
        self._cursor = cursor or 0
        self._is_sent = cursor is not None
        self.is_confirmed = False
        self._is_queued = False

    @classmethod
    def new(cls, record: KernelRecord, cells: list[SentCell]) -> ShellRun:
        """Return a run that has yet to be sent."""
        return cls(record, os.urandom(4).hex(), dict(enumerate(cells)), None)

    @classmethod
    def resumed(cls, record: KernelRecord, token: str) -> ShellRun:
        """Return the rest of a run. Raise `ValueError` for anything but a `token`."""
        match = _TOKEN.fullmatch(token)
        if match is None:
            raise ValueError(f"--resume: expected the value that an earlier run has printed, got {token!r}.")
        bits = int(match["cells"], 16)
        cells = {index: SentCell() for index in range(bits.bit_length()) if bits >> index & 1}
        return cls(record, match["name"], cells, int(match["cursor"], 16))

    @property
    def token(self) -> str | None:
        """The place in the journal, and one bit for each cell that has not ended. None if all have."""
        bits = sum(1 << int(id.partition("-")[2]) for id, cell in self.cells.items() if not cell.has_ended)
        return f"{self._name}-{self._cursor:x}-{bits:x}" if bits and self._is_sent else None

    @property
    def has_started(self) -> bool:
        """Whether the kernel has started any of the cells."""
        return any(cell.count for cell in self.cells.values())

    @property
    def _has_ended(self) -> bool:
        return all(cell.has_ended for cell in reversed(self.cells.values()))

    def follow(self, viewer: Viewer) -> None:
        """Send the cells unless they have been sent, and show their output until they end or time is up."""
        while True:
            with (
                contextlib.closing(connect(self.record, SHELL_PREFIX + self._name)) as connection,
                contextlib.suppress(ConnectionResetError, TimeoutError),
            ):
                viewer.on_connected()
                if self._is_sent:
                    self._catch_up(connection, viewer)
                else:
                    self._send(connection)
                self._listen(connection, viewer)
            if self._has_ended or time.monotonic() > self.deadline:
                return

    def _send(self, connection: Connection) -> None:
        self._is_sent = True
        for id, cell in self.cells.items():
            connection.send(
                "execute_request",
                {"msg_id": id, FIELD: cell.reference and cell.reference.to_text()},
                code=cell.code,
                silent=False,
                allow_stdin=False,
            )

    def _catch_up(self, connection: Connection, viewer: Viewer) -> None:
        cursor = self._cursor
        awaited = [id for id, cell in self.cells.items() if not cell.has_ended]
        unfinished, messages = connection.recall(
            dict.fromkeys(awaited, cursor), _ANSWER_SECONDS, lambda: self.deadline
        )
        for message, seq in messages:
            if message.parent_id in awaited:
                self._take(message, seq, viewer, is_old=seq <= cursor)
        for id in set(awaited).difference(run.id for run in unfinished):
            self.cells[id].is_idle = True
            self.cells[id].status = self.cells[id].status or "lost"

    def _listen(self, connection: Connection, viewer: Viewer) -> None:
        started_at = time.monotonic()
        asks_at = 0.0
        while not self._has_ended:
            now = time.monotonic()
            if now > self.deadline and (self.is_confirmed or now > started_at + _ANSWER_SECONDS):
                return
            if now > asks_at:
                asks_at = now + _ASK_SECONDS
                if all(cell.is_idle for cell in self.cells.values()):  # replies go only to the first client
                    self._catch_up(connection, viewer)
                connection.send(KIND, action="state")
            message = connection.receive()
            if message is not None and message.kind == KIND:
                # The first answer may still count the cell of the previous command.
                self._take_state(message, viewer, is_settled=now > started_at + _ASK_SECONDS)
            elif message is not None and message.parent_id in self.cells:
                self._take(message, message.read("metadata").get("lakeshore_seq", 0), viewer)
        self._wait_for_files(connection)

    def _take(self, message: Message, seq: int, viewer: Viewer, *, is_old: bool = False) -> None:
        cell = self.cells[message.parent_id]
        if message.kind == "execute_input":
            cell.code = message.content["code"]
            cell.count = message.content["execution_count"]
        elif message.is_reply:
            cell.status = "ok" if is_clean_exit(message) else message.content["status"]
            cell.error = message.content.get("evalue")
        if is_old:
            viewer.remember(message)
        else:
            viewer.show(cell, message)
            self._cursor = max(self._cursor, seq)
        cell.is_idle = cell.is_idle or message.is_idle

    def _take_state(self, message: Message, viewer: Viewer, *, is_settled: bool) -> None:
        state = message.content
        # The relay answers in the order of the requests, so it has all cells.
        self.is_confirmed |= self.record.host is None or not state["is_sending"]
        has_other_cells = state["is_running"] and state["n_cells"] > len(self.cells)
        if is_settled and has_other_cells and not (self.has_started or self._is_queued):
            self._is_queued = True
            viewer.note("the kernel is busy with another cell, so this code is queued.")

    def _wait_for_files(self, connection: Connection) -> None:
        """Wait for what the cells have written on a host, so that the next command of a script finds it."""
        deadline = min(self.deadline, time.monotonic() + _FILES_SECONDS)
        while self.record.host and connection.state(deadline - time.monotonic()).get("is_receiving"):
            time.sleep(0.05)
