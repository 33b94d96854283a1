"""Show ssh's prompts in the notebook or the terminal. Answers go straight to ssh and are never stored.

ssh runs the program in ``SSH_ASKPASS`` for each prompt (https://man.openbsd.org/ssh.1#SSH_ASKPASS). That
program passes the prompt to this process through a private socket.
"""

from __future__ import annotations

import contextlib
import getpass
import os
import shlex
import socket
import sys
import tempfile
import threading
from collections.abc import Callable
from contextvars import ContextVar
from pathlib import Path
from typing import Final

from lakeshore import settings
from lakeshore.base import posix

_HELPER: Final = """\
import os, socket, sys
with socket.socket(socket.AF_UNIX) as parent:
    parent.connect(sys.argv[1])
    parent.sendall(os.fsencode(os.environ.get("SSH_ASKPASS_PROMPT", "") + "\\n" + " ".join(sys.argv[2:])))
    parent.shutdown(socket.SHUT_WR)
    answer = parent.makefile("rb").read()
sys.stdout.buffer.write(answer)
sys.exit(not answer)
"""

asker: ContextVar[Callable[[str, bool], str] | None] = ContextVar("lakeshore_asker", default=None)
"""Asks the user for a process without a shell. Its second argument says whether to hide the answer."""


def can_ask() -> bool:
    """Return whether this thread can prompt the user: in a running cell, or in a program on a terminal."""
    if asker.get() is not None:
        return True
    if threading.current_thread() is not threading.main_thread():
        return False
    kind = getattr(sys.modules.get("IPython.core.interactiveshell"), "InteractiveShell", None)
    shell = kind.instance() if kind is not None and kind.initialized() else None
    if (kernel := getattr(shell, "kernel", None)) is not None:
        assert shell is not None
        return shell.displayhook.exec_result is not None and bool(getattr(kernel, "_allow_stdin", True))
    return sys.stdin is not None and not sys.stdin.closed and sys.stdin.isatty()


class Prompts:
    """Receives the prompts of one ssh process. Its file descriptor is readable while a prompt is waiting."""

    def __init__(self) -> None:
        with contextlib.ExitStack() as stack:
            path = posix.private_folder("ssh") / f"prompts-{os.getpid()}-{os.urandom(4).hex()}"
            self._listener = stack.enter_context(socket.create_server(str(path), family=socket.AF_UNIX))
            stack.callback(path.unlink, missing_ok=True)
            home = settings.read().home  # /tmp may forbid running programs
            home.mkdir(mode=0o700, parents=True, exist_ok=True)
            descriptor, name = tempfile.mkstemp(prefix=".askpass-", dir=home)
            self._program = Path(name)
            stack.callback(self._program.unlink, missing_ok=True)
            with os.fdopen(descriptor, "w") as file:
                command = shlex.join([sys.executable, "-I", "-S", "-c", _HELPER, str(path)])
                file.write(f'#!/bin/sh\nexec {command} "$@"\n')
            self._program.chmod(0o700)
            self.close = stack.pop_all().close

    @property
    def variables(self) -> dict[str, str]:
        """The environment variables for ssh. Before OpenSSH 8.4, it only asks if DISPLAY is set."""
        display = os.environ.get("DISPLAY") or "none"
        return {"SSH_ASKPASS": str(self._program), "SSH_ASKPASS_REQUIRE": "force", "DISPLAY": display}

    def fileno(self) -> int:
        """Return the file descriptor to wait for."""
        return self._listener.fileno()

    def answer(self) -> None:
        """Show the waiting prompt, and send the user's answer to ssh."""
        helper, _ = self._listener.accept()
        with helper, helper.makefile("rb") as request:
            kind, _, prompt = request.read().decode("utf-8", "replace").partition("\n")
            if kind == "none":  # a notification, such as a request to touch a security key
                sys.stderr.write(f"{prompt}\n")
                return
            is_secret = kind != "confirm" and "(yes/no" not in prompt
            with contextlib.suppress(EOFError, BrokenPipeError):  # ssh reports the failed login
                helper.sendall(os.fsencode(f"{ask(prompt, is_secret)}\n"))


def ask(prompt: str, is_secret: bool) -> str:
    """Return the user's answer, if `can_ask`."""
    if (elsewhere := asker.get()) is not None:
        return elsewhere(prompt, is_secret)
    return getpass.getpass(prompt) if is_secret else input(prompt)
