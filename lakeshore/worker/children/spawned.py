"""Start a worker's child process.

A new worker starts its first child before it loads the wire format and the store, so that both processes
import their modules at the same time. This module therefore has few imports.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import socket
import subprocess
import sys
from collections.abc import Mapping
from typing import Final

from lakeshore import settings
from lakeshore.base import own_copy
from lakeshore.base.own_programs import with_own_programs
from lakeshore.worker.cores import thread_limits
from lakeshore.worker.reporting.stack_probes import StackPipes

_SOCKET_BYTES: Final = 4 * 1024 * 1024
_START: Final = (
    "import gc; gc.disable(); import sys, json; sys.path[:] = json.loads(sys.argv[2]); "
    "from lakeshore.worker.child import main; gc.freeze(); gc.enable(); main(*map(int, sys.argv[1].split()))"
)
"""The child's program. Its imports create only lasting objects, so collections would find nothing."""
_SAME_HASHES: Final = {"PYTHONHASHSEED": "0"}
"""With this, a cell that resumes in another process finds its sets of strings in the same order."""


class Spawned:
    """A child process, the worker's end of its socket, and both ends of its grants pipe.

    Each job that is sent has one grant in the pipe. The child reads the grant to start the job, or the worker
    reads it to take the job back.

    Parameters
    ----------
    concurrency : int
        The number of child processes that share this machine's cores.
    hash_seed : str, optional
        The child's PYTHONHASHSEED, which overrides the worker's.
    variables : mapping, optional
        More environment variables, which override the worker's too.

    Raises
    ------
    OSError
        If the process cannot be started.
    """

    def __init__(
        self, concurrency: int = 1, hash_seed: str | None = None, variables: Mapping[str, str] | None = None
    ) -> None:
        environment = _SAME_HASHES | settings.without_token() | thread_limits(concurrency)
        environment.update(variables or {})
        environment["PATH"] = with_own_programs(environment.get("PATH"))
        if hash_seed is not None:
            environment["PYTHONHASHSEED"] = hash_seed
        self.hash_seed = environment["PYTHONHASHSEED"]
        import_path = [*own_copy.import_path(), *sys.path]  # after an upgrade, the child still has our code
        self.socket, theirs = socket.socketpair()
        # Only this end has a large buffer: jobs may be large, but the child's frames must not pile up.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BYTES)
        self.grants: tuple[int, ...] = os.pipe()
        os.set_blocking(self.grants[0], False)  # for both processes
        hang_up, alive = os.pipe()  # it carries no data, and the child exits when it is closed
        self._alive = io.FileIO(alive, "w")
        self.stacks = StackPipes()
        questions, answers = self.stacks.theirs
        with theirs, io.FileIO(hang_up):
            try:
                self.process = subprocess.Popen(  # noqa: S603 - our own interpreter and module
                    [
                        sys.executable,
                        "-c",
                        _START,
                        f"{theirs.fileno()} {self.grants[0]} {os.getpid()} {hang_up} {questions} {answers}",
                        json.dumps(import_path),
                    ],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.PIPE,
                    pass_fds=(theirs.fileno(), self.grants[0], hang_up, questions, answers),
                    process_group=0,
                    env=environment,
                )
            except BaseException:
                self.close_lines()
                self._alive.close()
                raise
        self.stacks.close_theirs()

    def close_lines(self) -> None:
        """Close the socket and the pipes."""
        self.stacks.close()
        self.socket.close()
        grants, self.grants = self.grants, ()
        for descriptor in grants:
            os.close(descriptor)

    def close(self) -> None:
        """Kill the child unless it has exited, and close everything that connects to it."""
        self.close_lines()
        with contextlib.closing(self._alive), self.process:  # which closes its three streams
            self.process.kill()
            self.process.wait()
