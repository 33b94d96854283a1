"""The connection from the ipykernel's process to its keeper."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys
from socket import AF_UNIX, socket  # a cell may replace `socket.socket`, as for a proxy
from typing import Any, NoReturn

from lakeshore.kernel.packets import packed, unpacker
from lakeshore.kernel.saving.head import Save


class KeeperLink:
    """Calls the keeper, from any thread or forked child, and receives its two signals.

    Parameters
    ----------
    path : str
        The keeper's socket. Connections are reused, so that a cell which runs out of file descriptors can
        still end. An interrupted call closes its connection, and so disturbs no other.
    wakeup, stop : int
        Pipes from the keeper. It writes to `wakeup` for each request, and to `stop` when the kernel must end.
    """

    def __init__(self, path: str, wakeup: int, stop: int) -> None:
        self.path = path
        self._wakeup = wakeup
        self.stop_descriptor = stop
        self._unused: dict[int, list[socket]] = {}  # by process, since a forked child inherits them
        os.set_blocking(wakeup, False)

    def call(self, verb: str, *arguments: Any) -> Any:
        """Return the result of one of the keeper's verbs."""
        replies = unpacker()
        unused = self._unused.setdefault(os.getpid(), [])
        with contextlib.ExitStack() as on_failure:
            try:
                keeper = on_failure.enter_context(unused.pop())
            except IndexError:
                keeper = on_failure.enter_context(socket(AF_UNIX))
                keeper.settimeout(None)  # a cell may have set a default
                keeper.connect(self.path)
            keeper.sendall(packed([verb, *arguments]))
            while data := keeper.recv(1 << 20):
                replies.feed(data)
                for reply in replies:
                    on_failure.pop_all()
                    unused.append(keeper)
                    return reply
        raise ConnectionResetError("the kernel's job has ended")

    def is_wanted(self) -> bool:
        """Return whether a request has arrived since `clear_wanted`. This takes about a microsecond."""
        return _is_readable(self._wakeup)

    def clear_wanted(self) -> None:
        """Forget the requests that have arrived so far."""
        with contextlib.suppress(BlockingIOError):
            os.read(self._wakeup, 1 << 16)

    def is_stopping(self) -> bool:
        """Return whether the kernel should be saved as soon as possible, and then end."""
        return _is_readable(self.stop_descriptor)

    def report_save(self, save: Save) -> None:
        """Report that a save is on the disk."""
        self.call("saved", *save)

    def report_failed_save(self, reason: str) -> None:
        """Report that nothing could be saved. The user is warned once, until a save succeeds."""
        self.call("not_saved", reason)

    def note(self, text: str) -> None:
        """Show a sentence in the running cell, or else in the next one."""
        self.call("note", text)

    def leave(self, *, cannot_resume: str | None = None) -> NoReturn:
        """End this process at once, so that its cell continues in the next one without having cleaned up.

        With `cannot_resume`, the cell fails for that reason.
        """
        try:
            sys.stdout.flush()
            sys.stderr.flush()
        finally:
            with contextlib.suppress(OSError):
                self.call("leaving", cannot_resume)
            os.killpg(0, signal.SIGKILL)
            os._exit(1)


def _is_readable(descriptor: int) -> bool:
    # A pickler calls this at any depth. `select.select` needs more stack than Python keeps in reserve.
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(0))
