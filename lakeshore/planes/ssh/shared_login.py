"""`SharedLogin`: how the processes of this machine take turns with one login to a host.

ssh silently logs in again if the first login has not finished yet, or already has sshd's ``MaxSessions``,
which is 10 by default (https://man.openbsd.org/sshd_config#MaxSessions). Lock files prevent both. Scripts use
at most seven sessions, and the `lakeshore.planes.ssh.hub` uses one for all further scripts that keep running.
"""

from __future__ import annotations

import contextlib
import math
import socket
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from lakeshore.base.own_copy import module_command
from lakeshore.base.retry import poll_until

LASTING: Final = ("lasting-1", "lasting-2", "lasting-3")
BRIEF: Final = ("brief-1", "brief-2", "brief-3", "brief-4")
"""The locks for sessions. One notebook needs no hub, and open notebooks cannot hold up a command."""
_PROMPT_SECONDS: Final = 120.0
"""sshd's default ``LoginGraceTime``, after which the answer to another process's prompt would be useless."""


@dataclass(frozen=True)
class SharedLogin:
    """The login to `host` behind ssh's socket `control_path`. Our own files are `base` with a suffix."""

    host: str
    control_path: Path
    base: Path

    def is_open(self) -> bool:
        """Return whether a script can start without a new login."""
        return _accepts(self.control_path)

    def lock(self, held: contextlib.ExitStack, *names: str) -> bool:
        """Add the first free one of some locks to `held`. Return False if all are taken."""
        import fcntl

        for name in names:
            with contextlib.suppress(BlockingIOError), contextlib.ExitStack() as stack:
                file = stack.enter_context(self.base.with_suffix(f".{name}").open("wb"))
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                stack.callback(fcntl.flock, file, fcntl.LOCK_UN)  # a forked child may keep the file open
                held.push(stack.pop_all())
                return True
        return False

    def wait_for_turn(self, held: contextlib.ExitStack, report: Callable[[str], None], *, asks: bool) -> None:
        """Wait until the login is open, or it is the caller's turn to open it."""

        def has_turn(name: str, seconds: float) -> bool:
            return wait_until(lambda: self.is_open() or self.lock(held, name), seconds)

        if asks and not has_turn("prompt", 3.0):
            report("another notebook or command is logging in. If it shows a prompt, answer it there")
            has_turn("prompt", _PROMPT_SECONDS)
        has_turn("login", 10.0)  # attempts on an unreachable host must not add up

    def hub(self) -> Path | None:
        """Return the hub's socket. It is None without a login, and if the hub fails to start."""
        path = self.base.with_suffix(".hub")
        with contextlib.ExitStack() as held:
            wait_until(lambda: self.lock(held, "hub-start"))
            if self.is_open() and not _accepts(path):
                subprocess.run(  # noqa: S603 - our own module, which detaches itself once it listens
                    [*module_command("lakeshore.planes.ssh.hub"), self.host, path],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    start_new_session=True,
                    check=False,
                )
        forwarded = path.with_suffix(".ssh")
        return next(filter(Path.exists, [forwarded, path])) if _accepts(path) else None


def wait_until(condition: Callable[[], bool], seconds: float = math.inf) -> bool:
    """Return whether a condition becomes true in time."""
    return poll_until(condition, time.monotonic() + seconds, 0.05)


def call_hub(path: Path, request: str) -> socket.socket:
    """Return a new connection to a hub. `lakeshore.kernel.host.hub` lists the requests."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(None)  # a cell may have set a default
        connection.connect(str(path))
        connection.sendall(f"{request}\n".encode())
        return connection.dup()


def _accepts(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        return path.exists() and probe.connect_ex(str(path)) == 0
