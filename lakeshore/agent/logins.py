"""The environment variables that workers start with: those of the latest login, changed by ``--setup``.

They may contain credentials, so they are only kept in memory. A new agent has those of the login that started
it, and runs the setup commands again.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.base.text import duration, one_line
from lakeshore.cells.settings.environment import slow_digest
from lakeshore.errors import DispatchError
from lakeshore.planes.kernel_queues import kernel_of
from lakeshore.planes.ssh.login import PRINT_VARIABLES, KernelVariables, Login, undo_launcher
from lakeshore.planes.ssh.protocol import SETUP_SECONDS

_RETRY_SECONDS: Final = 60.0
_SHOWN_LINES: Final = 3
# A login shell, so that `module` is defined. Some profiles reset PATH, so the earlier one is appended. The
# commands arrive on the standard input, because other users can see a process's arguments.
_SCRIPT: Final = """\
PATH=$PATH:$1
lakeshore_python=$2 lakeshore_code=$3
set --
unset PYTHONHOME PYTHONPATH
set -e
eval "$(cat)" >&2
echo
exec "$lakeshore_python" -I -S -c "$lakeshore_code"
"""


class SetupFailed(DispatchError):
    """The commands of ``--setup`` have failed."""


class _Failure(NamedTuple):
    text: str
    retry_at: float


class Logins:
    """The latest login environment, and the results of the setup commands in it."""

    def __init__(self, variables: Mapping[str, str] = os.environ) -> None:
        self._variables: Mapping[str, str] = dict(variables)
        self._results: dict[str, Mapping[str, str] | _Failure] = {}

    def take(self, login: Login | None, setup: str) -> str:
        """Use a new login if there is one, and run `setup` in it. Return a digest of the resulting variables.

        Raises
        ------
        SetupFailed
            If the commands fail.
        """
        if login is not None:
            self._variables = {
                name: value for name, value in login.variables.items() if not name.startswith("SSH_")
            }
        self._results = {}
        variables = self.variables(setup)
        if login is None:  # the client runs on this machine, and its own variables are no login
            return ""
        return slow_digest("login", json.dumps(login.lasting(variables), sort_keys=True)).hex()

    def variables(self, setup: str = "") -> Mapping[str, str]:
        """Return the environment after the commands `setup`. Raise `SetupFailed` if they fail."""
        if not setup:
            return self._variables
        results = self._results  # `take` may replace it while the commands run
        result = results.get(setup)
        if result is None or (isinstance(result, _Failure) and time.monotonic() > result.retry_at):
            result = results[setup] = _run(setup, self._variables)
        if isinstance(result, _Failure):
            raise SetupFailed(f"the commands of --setup {result.text}. Correct them, and connect again")
        return result


class KernelLogins:
    """Holds the `KernelVariables` of each kernel, so that its next allocation needs no laptop."""

    def __init__(self) -> None:
        self._texts: dict[str, str] = {}
        self._logins: dict[str, Logins | None] = {}

    def exchange(self, kernel: str, text: str | None) -> str:
        """Replace a kernel's variables unless `text` is None, and return them. Empty text means none."""
        if text is not None and text != self._texts.get(kernel):
            login = KernelVariables.read(text or "{}").login
            self._logins[kernel] = Logins(login) if login else None
            self._texts[kernel] = text
        return self._texts.get(kernel, "")

    def of(self, queue: str) -> Logins | None:
        """Return the login of a queue, if it belongs to a kernel whose Jupyter runs here."""
        kernel = kernel_of(queue)
        return None if kernel is None else self._logins.get(kernel.id)


def _run(setup: str, variables: Mapping[str, str]) -> Mapping[str, str] | _Failure:
    """Run shell commands, and return the environment that they leave behind."""
    path = variables.get("PATH", os.defpath)
    # Files instead of pipes, which a program that the commands start in the background would keep open.
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        try:
            status = subprocess.run(  # noqa: S603 - the user's own commands
                ["/bin/bash", "-lc", _SCRIPT, "bash", path, f"{sys.prefix}/bin/python", PRINT_VARIABLES],
                input=os.fsencode(setup),
                stdout=output,
                stderr=errors,
                cwd=Path.home(),
                env=variables,
                timeout=SETUP_SECONDS,
                check=False,
            ).returncode
        except subprocess.TimeoutExpired:
            return _failure(f"did not finish within {duration(SETUP_SECONDS)}")
        output.seek(0)
        errors.seek(0)
        if status:
            lines = errors.read().decode("utf-8", "replace").strip().splitlines()[-_SHOWN_LINES:]
            shown = one_line(" / ".join(lines), 600).removesuffix(".")
            return _failure(f"failed with status {status}: {shown or 'no output'}")
        try:
            result: dict[str, str] = json.loads(output.read().splitlines()[-1])
        except (ValueError, IndexError):
            return _failure("ended the shell, with `exit` or `exec`")
        undo_launcher(result)
        return result


def _failure(text: str) -> _Failure:
    return _Failure(text, time.monotonic() + _RETRY_SECONDS)
