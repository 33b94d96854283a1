"""`Link`: a local socket that leads to the agent through one ssh process, and reopens after an outage."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import math
import os
import socket
import threading
import time
from pathlib import Path
from typing import Final

from lakeshore.base import posix
from lakeshore.base.locks import Lock
from lakeshore.base.processes.identity import exists
from lakeshore.planes.http.connection import ConnectionFailure
from lakeshore.planes.ssh import prompts
from lakeshore.planes.ssh.command import Session, Ssh, SshFailed
from lakeshore.planes.ssh.multiplex import Multiplexer
from lakeshore.planes.ssh.protocol import NOT_INSTALLED, READY, STOPPED

_RETRY_SECONDS: Final = 1.0
_REFUSED_SECONDS: Final = 300.0
"""The pause after a refused login without the user. Many hosts block a client that keeps failing."""
_SILENT_SECONDS: Final = 10.0
"""A user is told about an outage at once if the call will keep trying for longer than this."""
_STEP_SECONDS: Final = 0.005


def agent_script(arguments: str, before: str = "") -> str:
    """Return the script that runs ``python -m lakeshore.agent`` on the host, after the commands `before`."""
    return f"""\
[ -x "$home/current/bin/python" ] || exit {NOT_INSTALLED}
cd "$home"
{before}
exec "$(cd current && pwd -P)/bin/python" -P -m lakeshore.agent {arguments} "$home"
"""


class Link:
    """The route to the agent of one host. It implements `lakeshore.planes.http.connection.Tunnel`.

    Attributes
    ----------
    take_over : bool
        Whether the next start of the agent takes the store from an owner that may still be running.
    resumes : bool
        Whether the next attempt may start an agent that the user has stopped. Otherwise a panel or a command
        in another process would undo the stop.
    """

    def __init__(self, ssh: Ssh) -> None:
        self._ssh, self.take_over, self.resumes = ssh, False, False
        self._reset()

    def _reset(self) -> None:
        self._pid, self._lock, self._name = os.getpid(), Lock(), os.urandom(4).hex()
        self._opening: Session | None = None
        self._thread: threading.Thread | None = None
        self._task: asyncio.Task[None] | None = None
        self._failure: SshFailed | None = None
        self._retry_at, self._was_open = -math.inf, False
        self._has_told = False

    @property
    def path(self) -> Path:
        """The local socket. A forked child has its own."""
        if self._pid != os.getpid():
            self._reset()
        return posix.private_folder("ssh") / f"link-{self._pid}-{self._name}"

    @property
    def is_open(self) -> bool:
        """Whether the link is open, as far as this process knows."""
        return self._pid == os.getpid() and self._thread is not None and self._thread.is_alive()

    def ensure(self, timeout: float) -> ConnectionFailure | None:
        """Open the link if necessary. Return the failure, or None if the link is open."""
        try:
            self.open(timeout)
        except TimeoutError:
            return ConnectionFailure("the ssh connection is offline and is reconnecting", maybe_applied=False)
        except SshFailed as error:
            host = self._ssh.address.name
            if error.status in (NOT_INSTALLED, STOPPED):
                problem = "the agent was stopped" if error.status == STOPPED else "lakeshore is not installed"
                reason = (
                    f"{problem} on {host}. Run `%lakeshore connect {host}` in a notebook, "
                    f"or `lakeshore connect {host}` in a terminal"
                )
            elif self._was_open and error.is_refused and not prompts.can_ask():
                reason = (
                    "the ssh connection is offline, and you need to log in again. To get a login prompt, "
                    "run a cell that uses the connection"
                )
            elif self._was_open and not error.is_of_script:
                reason = f"the ssh connection is offline: {error.output.rpartition(chr(10))[2] or error}"
            else:
                reason = str(error)
            is_final = not self._was_open or error.is_refused or error.status in (NOT_INSTALLED, STOPPED)
            if not (is_final or self._has_told) and timeout > _SILENT_SECONDS and prompts.can_ask():
                self._has_told = True
                self._ssh.report("the ssh connection is offline; trying to reconnect")
            return ConnectionFailure(reason.removesuffix("."), maybe_applied=False, permanent=is_final)
        return None

    def open(self, timeout: float = math.inf) -> None:
        """Open the link, starting the agent if it is not running.

        Raises
        ------
        SshFailed
            If ssh or the agent fails.
        TimeoutError
            If a link that was open before is not open again after `timeout` seconds. The next call continues
            the same attempt. A user's first attempt after an outage has no such limit.
        """
        path, deadline = self.path, time.monotonic() + timeout
        if prompts.can_ask() and (self._failure is None or self._failure.is_refused):
            deadline = math.inf  # the login will probably succeed, but may take longer than a quick call
        while not self.is_open:
            if self._lock.acquire(timeout=_STEP_SECONDS):  # another thread may be waiting at a prompt
                try:
                    if self.is_open or self._advance(path):
                        return
                    if self._opening is not None and self._opening.prompted:
                        deadline = math.inf
                finally:
                    self._lock.release()
            if self._was_open and time.monotonic() > deadline:
                raise TimeoutError
            time.sleep(_STEP_SECONDS)

    def _advance(self, path: Path) -> bool:
        """Continue to open the link without waiting for the host. Return whether it is open."""
        if self._opening is None:
            can_ask = prompts.can_ask()
            if self._failure and self._failure.is_refused and self._ssh.login.is_open():
                self._failure = None  # another process has logged in
            if self._failure and self._was_open and not can_ask and time.monotonic() < self._retry_at:
                raise self._failure.with_traceback(None)
            before = "rm -f stopped" if self.resumes else f"[ ! -e stopped ] || exit {STOPPED}"
            script = agent_script("relay --take-over" if self.take_over else "relay", before)
            self._opening = self._ssh.start(
                script, unattended=self._was_open and not can_ask, is_lasting=True
            )
        session = self._opening
        try:
            session.begin(0)
            while (line := session.read_line(0)) != READY:
                if line is None:
                    raise session.failure()
            self._carry(session, path)
        except TimeoutError:
            return False
        except BaseException as error:
            self._opening = None
            session.close()
            if isinstance(error, SshFailed):
                self._failure = error
                self._retry_at = time.monotonic() + (_REFUSED_SECONDS if error.is_refused else _RETRY_SECONDS)
            raise
        self._opening = self._failure = None
        self._was_open, self._has_told, self.take_over, self.resumes = True, False, False, False
        return True

    def _carry(self, session: Session, path: Path) -> None:
        """Listen on the local socket, and start the thread that carries its connections."""

        def run() -> None:
            with files, contextlib.suppress(asyncio.CancelledError):
                try:
                    loop.run_until_complete(task)
                finally:
                    loop.run_until_complete(asyncio.sleep(0))  # the pipes close in the next iteration

        _remove_abandoned(path.parent)
        with contextlib.ExitStack() as stack:
            stack.callback(session.close)
            listener = socket.create_server(str(path), family=socket.AF_UNIX, backlog=socket.SOMAXCONN)
            stack.enter_context(listener)
            stack.callback(path.unlink, missing_ok=True)
            loop = stack.enter_context(contextlib.closing(asyncio.new_event_loop()))
            files = stack.pop_all()
        context = contextvars.Context()  # without the context of the cell that opened the link
        task = loop.create_task(Multiplexer(session.output, session.input).accept(listener), context=context)
        thread = threading.Thread(target=run, name="lakeshore-ssh", daemon=True)
        thread.start()
        self._task, self._thread = task, thread

    def close(self) -> None:
        """Close the link. The next request opens it again."""
        if self._pid != os.getpid():
            return
        with self._lock:
            if self._opening is not None:
                self._opening.close()
            if self._task is not None and self._thread is not None:
                with contextlib.suppress(RuntimeError):  # the link is already closed
                    self._task.get_loop().call_soon_threadsafe(self._task.cancel)
                    self._thread.join()
            self._opening = self._task = self._thread = None


def _remove_abandoned(folder: Path) -> None:
    """Delete the sockets that processes left behind when they were killed."""
    for path in (*folder.glob("link-*-*"), *folder.glob("prompts-*-*")):
        if not exists(int(path.name.split("-")[1])):
            path.unlink(missing_ok=True)
