"""`Variables`: the environment of a kernel's processes.

A relay gives its `KernelVariables` to the agent with each job, and to the keeper with each connection. Both
keep them in memory only, and the keeper hands them back, in case the agent has been replaced meanwhile.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import psutil

from lakeshore import settings
from lakeshore.errors import DispatchError
from lakeshore.kernel.options import NAMED_VARIABLES, KernelOptions, origin_of
from lakeshore.planes.ssh.address import LOCAL
from lakeshore.planes.ssh.login import KernelVariables
from lakeshore.planes.ssh.protocol import VARIABLES

_N_REQUESTS: Final = 8
"""A relay that is awake supplies a new agent within this many seconds."""
_AGENT_SECONDS: Final = 3.0
_OF_THE_WORKER: Final = re.compile(r"LAKESHORE_(?!NO_INTERNALS$)|JPY_|SLURM|TMPDIR$|\w+_VISIBLE_DEVICES$")


class Variables:
    """The worker's variables, with those of the latest relay. `fetch` and `hand_back` block."""

    def __init__(self, options: KernelOptions) -> None:
        self._options = options
        self._text = ""
        self._latest = KernelVariables()
        self._first_login: dict[str, str] = {}
        self._has_other_login = False
        self.is_new = False

    def take(self, text: str) -> None:
        """Use a relay's variables from the next process on. They are `is_new` until they are handed back."""
        if text and text != self._text:
            self._text = text
            self._latest = KernelVariables.read(text)
            self._first_login = self._first_login or self._latest.login
            self.is_new = True

    def fetch(self) -> bool:
        """Get the variables from the agent, and return whether the kernel can start."""
        for _ in range(_N_REQUESTS):
            self.take(self._exchange(None))
            if self._text or not self._options.variables:
                self._has_other_login = self._options.host == LOCAL and not self._text
                return True
            time.sleep(1.0)
        return False

    def hand_back(self, *, is_needed: bool = True) -> None:
        """Leave the variables with the agent for the job's next attempt, or have it forget them."""
        self.is_new = False
        self._exchange(self._text if is_needed else "")

    def _exchange(self, text: str | None) -> str:
        if self._options.host is not None:
            from lakeshore.planes.http import HttpDispatch

            plane = HttpDispatch(settings.read().url or "", token="", timeout=_AGENT_SECONDS)
            with contextlib.closing(plane), contextlib.suppress(DispatchError):
                reply = plane._request("start", VARIABLES, {"kernel": self._options.id, "text": text})
                return str(reply.body["text"])
        return ""

    def warnings(self) -> Iterator[str]:
        """Yield a sentence for whatever the next process lacks."""
        if unset := [name for name, value in self._latest.named.items() if value is None]:
            yield (
                f"--env names {', '.join(unset)}, which Jupyter's environment lacks, so nothing was sent. "
                "Export it, start Jupyter again, and restart the kernel."
            )
        if self._has_other_login:
            yield (
                "the agent was restarted, so this kernel has its environment variables instead of Jupyter's. "
                "To get those, run `%lakeshore kernel stop` and then any cell."
            )

    def of_process(self, saves: Path) -> dict[str, str]:
        """Return the environment of a new process. It lacks what the worker sets for ordinary jobs."""
        variables: dict[str, str | None] = dict(psutil.Process(os.getppid()).environ())
        # Jupyter may have been restarted since the worker was. What --setup or SLURM has set still applies.
        for name in self._first_login.keys() | self._latest.login.keys():
            if variables.get(name) == self._first_login.get(name) and not _OF_THE_WORKER.match(name):
                variables[name] = self._latest.login.get(name)
        variables |= {name: value for name, value in self._latest.named.items() if value is not None}
        variables[NAMED_VARIABLES] = ",".join(self._latest.named) or None
        variables["JPY_PARENT_PID"] = str(os.getpid())
        if self._options.notebook is not None:
            variables["JPY_SESSION_NAME"] = self._options.notebook
        # Sets of strings then have the same order in all processes that load these saves.
        seed = {"PYTHONHASHSEED": str(zlib.crc32(origin_of(saves).encode()))}
        return seed | {name: value for name, value in variables.items() if value is not None}
