"""`BusySign`: keep Jupyter from taking a kernel that is running a cell for idle, and culling it."""

from __future__ import annotations

from lakeshore.base.quiet import Quiet
from lakeshore.kernel.client.line import Line
from lakeshore.kernel.messages import Message
from lakeshore.kernel.packets import Status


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
