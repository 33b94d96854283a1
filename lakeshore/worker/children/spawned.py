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
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from lakeshore import settings
from lakeshore.base import own_copy
from lakeshore.base.own_programs import with_own_programs
from lakeshore.worker.children import polling
from lakeshore.worker.cores import thread_limits
from lakeshore.worker.reporting.stack_probes import StackPipes

if sys.platform == "win32":
    from lakeshore.worker.children.windows import Process, socketpair
else:
    from socket import socketpair

_SOCKET_BYTES: Final = 4 * 1024 * 1024
_START: Final = (
    "import gc; gc.disable(); import sys, json; sys.path[:] = json.loads(sys.argv[2]); "
    "from lakeshore.worker.child import main; gc.freeze(); gc.enable(); main(*map(int, sys.argv[1].split()))"
)
"""The child's program. Its imports create only lasting objects, so collections would find nothing."""
_SAME_HASHES: Final = {"PYTHONHASHSEED": "0"}
"""With this, a cell that resumes in another process finds its sets of strings in the same order."""


def _spawn(
    descriptors: Sequence[int], environment: dict[str, str], alive: io.FileIO
) -> subprocess.Popen[bytes]:
    import_path = [*own_copy.import_path(), *sys.path]  # after an upgrade, the child still has our code
    if sys.platform == "win32":
        arguments = ["-c", _START, str(os.getpid()), json.dumps(import_path)]
        return Process(arguments, environment, descriptors, alive)
    numbers = " ".join(map(str, (os.getpid(), *descriptors)))
    return subprocess.Popen(  # noqa: S603 - our own interpreter and module
        [sys.executable, "-c", _START, numbers, json.dumps(import_path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        pass_fds=descriptors,
        process_group=0,
        env=within_allocation(environment) | {"PATH": with_own_programs(environment.get("PATH"))},
    )


def within_allocation(variables: dict[str, str]) -> dict[str, str]:
    """Return an environment in which Lightning does not take a job for a whole SLURM allocation.

    It would name the logs after the allocation, and wait for tasks. See `SLURMEnvironment.detect`.
    """
    n_tasks = variables.get("SLURM_NTASKS") or variables.get("SLURM_NPROCS", "1")  # srun reads both
    if n_tasks != "1" and "SLURM_NTASKS_PER_NODE" in variables and "SLURM_STEP_ID" not in variables:
        # These tasks are for the job's own srun, which would pass the name on to them.
        return {name: value for name, value in variables.items() if name != "SLURM_NTASKS"}
    return variables | {"SLURM_JOB_NAME": "interactive"} if "SLURM_JOB_ID" in variables else variables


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
    environment : mapping, optional
        The worker's environment, if that is not the present one of this process.
    fork : callable, optional
        Starts the process instead of `Popen`, given its descriptors. See `lakeshore.worker.spares`.

    Raises
    ------
    OSError
        If the process cannot be started.
    """

    def __init__(
        self,
        concurrency: int = 1,
        hash_seed: str | None = None,
        variables: Mapping[str, str] | None = None,
        *,
        environment: Mapping[str, str] | None = None,
        fork: Callable[[Sequence[int]], Any] | None = None,
    ) -> None:
        ours = settings.without_token() if environment is None and fork is None else environment or {}
        ours = {**_SAME_HASHES, **ours, **thread_limits(concurrency), **(variables or {})}
        self.hash_seed = ours["PYTHONHASHSEED"] = ours["PYTHONHASHSEED"] if hash_seed is None else hash_seed
        self.socket, theirs = socketpair()
        for end in (self.socket, theirs):
            end.settimeout(None)  # a notebook may have called `socket.setdefaulttimeout`
        # Only this end has a large buffer: jobs may be large, but the child's frames must not pile up.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BYTES)
        self.grants: tuple[int, ...] = os.pipe()
        polling.unblock(self.grants[0])  # for both processes
        hang_up, alive = os.pipe()  # the child exits when it is closed. Only Windows writes to it
        self._alive = io.FileIO(alive, "w")
        self.stacks = StackPipes()
        descriptors = (theirs.fileno(), self.grants[0], hang_up, *self.stacks.theirs)
        with theirs, io.FileIO(hang_up):
            try:
                self.process: subprocess.Popen[bytes] = (
                    fork(descriptors) if fork else _spawn(descriptors, ours, self._alive)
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
