"""``lakeshore kernel interrupt``: do what the stop button of a notebook does, and report the outcome."""

from __future__ import annotations

import contextlib
from typing import Final, NamedTuple

from lakeshore.base.text import first_line
from lakeshore.errors import DispatchError
from lakeshore.kernel.client.records import KernelRecord
from lakeshore.kernel.senders import SHELL_PREFIX
from lakeshore.kernel.shell.launch import connect

_ANSWER_SECONDS: Final = 30.0
_END_SECONDS: Final = 10.0


class Interruption(NamedTuple):
    """The code of the cell that was running, if any, and whether that cell has ended."""

    code: str | None
    has_ended: bool

    def text(self) -> str:
        """Return a sentence about it."""
        if self.code is None:
            return "the kernel is idle, so there was nothing to interrupt"
        return f"interrupted the cell `{first_line(self.code.strip(), 50)}`" + (
            "" if self.has_ended else ", but it has not ended yet"
        )


def interrupt(record: KernelRecord) -> Interruption:
    """Interrupt the running cell, or else the first one that waits, and give it a moment to end."""
    with contextlib.closing(connect(record, f"{SHELL_PREFIX}interrupt")) as connection:
        try:
            runs, _ = connection.recall({}, _ANSWER_SECONDS)
            if not runs:
                return Interruption(None, has_ended=True)
            connection.send("interrupt_request")
            ended = (each.parent_id for each in connection.messages(_END_SECONDS) if each.is_idle)
            return Interruption(runs[0].code, has_ended=runs[0].id in ended)
        except (TimeoutError, ConnectionResetError):
            raise DispatchError(f"kernel {record.id} has not answered. Try again.") from None
