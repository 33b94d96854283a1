"""Run shell scripts on a host with the system's ssh, so that the user's configuration applies.

All scripts share one login through ssh's connection sharing
(https://man.openbsd.org/ssh_config#ControlMaster). No option that affects authentication or host key checks
is changed.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import re
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final

from lakeshore import settings
from lakeshore.base import posix
from lakeshore.base.own_copy import module_command
from lakeshore.base.retry import poll_until
from lakeshore.base.text import visible
from lakeshore.errors import PlaneUnavailable
from lakeshore.planes.place import short_id
from lakeshore.planes.ssh import prompts
from lakeshore.planes.ssh.address import SshAddress

_OPTIONS: Final = {
    "ClearAllForwardings": "yes",  # do not occupy the ports of the user's own sessions
    "RemoteCommand": "none",
    "ConnectTimeout": "20",
    "ServerAliveInterval": "10",  # notice within 30 s that the network has gone
    "ServerAliveCountMax": "3",
}
_PERSIST: Final = "10m"
"""How long an unused login stays open, so that a restarted kernel does not ask for a second factor."""
# The login shell may be csh or fish, which quote differently. So the script is sent as the first line of the
# input, and `read` leaves the rest of the input to the script.
SHELL: Final = """sh -c 'IFS= read -r line && eval "$(printf %b "$line")"'"""
_MARK: Final = "lakeshore: the script starts here"
"""Separates a script's output from anything that the user's shell prints at login."""
_PROLOGUE: Final = f"""\
echo; echo {_MARK}
set -eu
home=${{LAKESHORE_HOME:-$HOME/.lakeshore}}/agent
[ ! -d "$home-$(uname -n)" ] || home=$home-$(uname -n)
unset PYTHONHOME PYTHONPATH
"""
_SSH_FAILED: Final = 255
_AWAIT_HUB: Final = f'read -r status || exit {_SSH_FAILED}; cat >&2; exit "$status"'
"""Stands in for ssh while the hub runs a script, and ends with that script's errors and status."""
_REFUSED: Final = re.compile(
    "Permission denied|Host key verification failed|Too many authentication failures"
)
_SHOWN_LINES: Final = 20
LASTING: Final = ("lasting-1", "lasting-2", "lasting-3")
BRIEF: Final = ("brief-1", "brief-2", "brief-3", "brief-4")
"""The locks for sessions. One notebook needs no hub, and open notebooks cannot hold up a command."""
_PROMPT_SECONDS: Final = 120.0
"""sshd's default ``LoginGraceTime``, after which the answer to another process's prompt would be useless."""


class SshFailed(PlaneUnavailable):
    """Raised if ssh or a script fails.

    Attributes
    ----------
    status : int
        The exit status.
    output : str
        The error output.
    """

    status: int = _SSH_FAILED
    output: str = ""

    @property
    def is_refused(self) -> bool:
        """Whether the login was refused, so that trying again without the user would not help."""
        return self.status == _SSH_FAILED and _REFUSED.search(self.output) is not None

    @property
    def is_of_script(self) -> bool:
        """Whether ssh worked, and the script failed."""
        return 0 < self.status < _SSH_FAILED


class Ssh:
    """The ssh command for one host."""

    def __init__(self, address: SshAddress) -> None:
        posix.require("a connection over ssh")
        self.address = address
        program = settings.ssh_command()
        self._program = ["/bin/sh", "-c", f'{program} "$@"', program]  # as git runs GIT_SSH_COMMAND

    @functools.cached_property
    def login(self) -> SharedLogin:
        """The login that all processes share, which may not be open."""
        configuration = self._control("-G")
        name = short_id(*self._program, self.address.name, configuration)
        base = posix.private_folder("ssh") / f"login-{name}"
        configured = re.search(r"^controlpath (?!none$)(.+)", configuration, re.MULTILINE)
        return SharedLogin(self.address.name, Path(configured[1]) if configured else base, base)

    @property
    def _sharing(self) -> dict[str, str]:
        """The options for connection sharing, or none if the user's configuration already sets it up."""
        if self.address.is_local or self.login.control_path != self.login.base:
            return {}
        return {"ControlMaster": "auto", "ControlPath": str(self.login.base), "ControlPersist": _PERSIST}

    def _control(self, *arguments: str) -> str:
        """Run ssh with arguments that do not log in, and return its output."""
        command = [*self._program, *arguments, *self.address.arguments]
        try:
            done = subprocess.run(  # noqa: S603 - the user's own ssh command, and a validated host
                command, stdin=subprocess.DEVNULL, capture_output=True, timeout=20, check=False
            )
        except subprocess.TimeoutExpired:
            return ""
        return done.stdout.decode("utf-8", "replace")

    def report(self, text: str) -> None:
        """Show a line of progress for this host."""
        # A notebook shows the error output in red, as if something had failed.
        stream = sys.stdout if type(sys.stdout).__module__.startswith("ipykernel") else sys.stderr
        with contextlib.suppress(AttributeError, OSError):  # the program has no such stream
            stream.write(f"lakeshore: {self.address.name}: {text}\n")
            stream.flush()

    def log_out(self) -> None:
        """Close the shared login as soon as no other process uses it."""
        if self._sharing:
            self._control("-o", f"ControlPath={self._sharing['ControlPath']}", "-O", "stop")

    def forward(self, sockets: str) -> None:
        """Ask the login to forward ``LOCAL:REMOTE``, without the forwardings of the user's configuration."""
        self._control("-F", os.devnull, "-S", str(self.login.control_path), "-O", "forward", "-L", sockets)

    def start(self, script: str, *, unattended: bool = False, is_lasting: bool = False) -> Session:
        """Start a POSIX shell script, in which ``$home`` is the agent's directory.

        With `unattended`, ssh fails instead of asking for a password or a second factor. It also does so if
        this thread cannot prompt, unless the user has a program for prompts in ``SSH_ASKPASS``.

        A script `is_lasting` if it runs as long as a notebook is open. It may then run through the hub. Any
        other waits for a session of its own, and so has ssh's full speed and the variables of a new login.
        """
        if self.address.is_local:
            return Session(["/bin/sh", "-c", f"exec {SHELL}"], self.address.name, script, asks=False)
        asks = not unattended and (prompts.can_ask() or bool(os.environ.get("SSH_ASKPASS")))
        with contextlib.ExitStack() as turn, contextlib.ExitStack() as slot:
            if not unattended:  # such a caller has a time limit
                self.login.wait_for_turn(turn, self.report, asks=asks)
            if not is_lasting:
                wait_until(lambda: self.login.lock(slot, *BRIEF) or not self.login.is_open())
            elif not self.login.lock(slot, *LASTING) and (hub := self.login.hub()):
                with contextlib.suppress(OSError):  # the hub has just ended
                    return Session(
                        ["/bin/sh", "-c", _AWAIT_HUB], self.login.host, script, asks=False, hub=hub
                    )
            session = self.start_at_once(script, asks=asks)
            session.hold(turn.pop_all(), slot.pop_all())
            return session

    def start_at_once(self, script: str, *, asks: bool) -> Session:
        """Start a script in a session of its own, without regard to other processes."""
        options = {**_OPTIONS, **self._sharing, **({} if asks else {"BatchMode": "yes"})}
        flags = [word for name, value in options.items() for word in ("-o", f"{name}={value}")]
        command = [*self._program, "-T", *flags, *self.address.arguments, SHELL]
        return Session(command, self.address.name, script, asks=asks and prompts.can_ask())

    def run(
        self,
        script: str,
        *,
        send: Callable[[IO[bytes]], object] | None = None,
        on_line: Callable[[str], object] | None = None,
    ) -> list[str]:
        """Run a script and return the lines of its output. Raise `SshFailed` if it fails.

        Parameters
        ----------
        send : callable, optional
            Writes the script's input to the file that it receives.
        on_line : callable, optional
            Receives each line of output as it arrives.
        """
        with contextlib.closing(self.start(script)) as session:
            session.begin(None)
            with contextlib.suppress(BrokenPipeError), session.input:  # the exit status gives the reason
                if send is not None:
                    send(session.input)
            lines = []
            while (line := session.read_line(None)) is not None:
                lines.append(line)
                if on_line is not None:
                    on_line(line)
            if session.wait() != 0:
                raise session.failure(lines if on_line else [])
            return lines


class Session:
    """One script, which runs through an ssh process, or through the `hub` with that socket.

    Attributes
    ----------
    input, output : file
        The standard input and output of the script. `output` is unbuffered.
    prompted : bool
        Whether the user has answered a prompt.
    """

    def __init__(
        self, command: list[str], host: str, script: str, *, asks: bool, hub: Path | None = None
    ) -> None:
        self._host, self._line, self._pid = host, bytearray(), os.getpid()
        self._has_begun = self.prompted = False
        self._turn = contextlib.ExitStack()
        with contextlib.ExitStack() as stack, contextlib.ExitStack() as passed_on:
            # A shared login outlives this process and inherits its error output, so that is not a pipe.
            self._errors = stack.enter_context(tempfile.TemporaryFile())
            self._prompts = stack.enter_context(contextlib.closing(prompts.Prompts())) if asks else None
            if hub is None:
                (ssh_reads, we_write), (we_read, ssh_writes) = os.pipe(), os.pipe()
                passed_on.callback(os.close, ssh_reads)
                passed_on.callback(os.close, ssh_writes)
            else:
                id = os.urandom(8).hex()
                ending, source, sink = (
                    passed_on.enter_context(call_hub(hub, f"{request} {id}"))
                    for request in ("script", "input", "output")
                )
                ssh_reads = ssh_writes = ending.fileno()
                we_write, we_read = source.detach(), sink.detach()
            self.input = stack.enter_context(os.fdopen(we_write, "wb"))
            self.output = stack.enter_context(os.fdopen(we_read, "rb", buffering=0))
            self._process = subprocess.Popen(  # noqa: S603 - the user's own ssh command
                command,
                stdin=ssh_reads,
                stdout=ssh_writes,
                stderr=self._errors,
                env=os.environ | (self._prompts.variables if self._prompts else {}),
                start_new_session=True,  # Ctrl-C in a cell must not cut the link
            )
            self._files = stack.pop_all()
        line = (_PROLOGUE + script).replace("\\", "\\\\").replace("\n", "\\n")
        with contextlib.suppress(ConnectionError):  # `begin` reports why ssh has exited
            self.input.write(os.fsencode(f"{line}\n"))
            self.input.flush()

    def hold(self, turn: contextlib.ExitStack, slot: contextlib.ExitStack) -> None:
        """Keep the locks of `turn` during the login, and those of `slot` until ssh exits."""

        def release() -> None:
            with turn, slot:
                self.wait()

        self._turn = turn
        # After an outage, an idle notebook may not look at its session for hours.
        threading.Thread(target=release, name="lakeshore-ssh", daemon=True).start()

    def begin(self, timeout: float | None) -> None:
        """Wait for the login. Raise `SshFailed` if it fails, and `TimeoutError` if it takes too long."""
        while not self._has_begun:
            line = self.read_line(timeout)
            if line is None:
                raise self.failure()
            self._has_begun = line == _MARK
        self._turn.close()
        if self._prompts is not None:
            self._prompts.close()
            self._prompts = None

    def read_line(self, timeout: float | None) -> str | None:
        """Return the next line, or None at the end. Raise `TimeoutError` if none arrives in time."""
        while True:
            waiting: list[Any] = [self.output]
            if self._prompts is not None and prompts.can_ask():
                waiting.append(self._prompts)
            poll = select.poll()  # `select.select` fails in a process with over 1,024 open files
            for each in waiting:
                poll.register(each, select.POLLIN)
            ready = [descriptor for descriptor, _ in poll.poll(None if timeout is None else timeout * 1000)]
            if not ready:
                raise TimeoutError
            if self._prompts is not None and self._prompts.fileno() in ready:
                self._prompts.answer()
                self.prompted = True
                continue
            try:
                byte = self.output.read(1)  # what follows the line may not be text
            except ConnectionResetError:  # the hub has ended
                return None
            if not byte:
                return None
            if byte == b"\n":
                line, self._line = self._line.decode("utf-8", "replace"), bytearray()
                return line
            self._line += byte

    def wait(self) -> int:
        """Wait for ssh to exit, and return its exit status."""
        return self._process.wait()

    def failure(self, output: list[str] | None = None) -> SshFailed:
        """Return the error for a session whose output has ended. `output` is what the script has printed."""
        status = self.wait()
        self._errors.seek(max(0, self._errors.seek(0, os.SEEK_END) - 64 * 1024))
        lines = [*(output or ()), *self._errors.read().decode("utf-8", "replace").splitlines()]
        lines = [visible(line.rstrip()) for line in lines if line.strip()]
        reason = "\n".join(lines[-_SHOWN_LINES:]).removesuffix(".") or f"ssh exited with status {status}"
        if self._has_begun and 0 < status < _SSH_FAILED:
            error = SshFailed(f"on {self._host}: {reason}.")
            error.status = status
        elif self._has_begun:
            error = SshFailed(f"the connection to {self._host} was lost: {reason}. Try again.")
        else:
            error = SshFailed(
                f"cannot log in to {self._host}: {reason}. Check that `ssh {self._host}` works in a terminal."
            )
        error.output = "\n".join(lines)
        return error

    def close(self) -> None:
        """Stop ssh if it is still running, and close its files. A forked child does neither."""
        if self._pid != os.getpid():
            return
        if self._process.poll() is None:
            # After the login, the group includes the connection to a jump host, which the shared login needs.
            kill = os.kill if self._has_begun else os.killpg
            with contextlib.suppress(ProcessLookupError, PermissionError):  # it has just exited
                kill(self._process.pid, signal.SIGKILL)
            self._process.wait()
        with contextlib.suppress(ConnectionError):
            self._files.close()


# `SharedLogin`: how the processes of this machine take turns with one login to a host. ssh silently logs in
# again if the first login has not finished yet, or already has sshd's ``MaxSessions``, which is 10 by default
# (https://man.openbsd.org/sshd_config#MaxSessions). Lock files prevent both. Scripts use at most seven
# sessions, and the `lakeshore.planes.ssh.hub` uses one for all further scripts that keep running.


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
