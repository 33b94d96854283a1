"""A child process before it has its rules: it imports what its worker asks for, and forks if it can."""

from __future__ import annotations

import contextlib
import gc
import os
import select
import signal
import socket
import sys
from collections import deque
from pathlib import Path
from typing import Any

from lakeshore.base.processes.identity import pid_namespace
from lakeshore.planes.place import machine_id
from lakeshore.worker import os_process
from lakeshore.worker.children import pipe
from lakeshore.worker.options import Rules
from lakeshore.worker.spares import plan


def _do_common_work() -> None:
    """Fill the caches that each fork would otherwise fill, which takes longer than a short job."""
    from lakeshore.tracking import accesses

    with contextlib.suppress(Exception):  # each job then meets the error itself
        machine_id()
        pid_namespace()
        accesses._not_the_users.__wrapped__()  # only for the cache of `re`: a job has other variables


class Spare:
    """Serves the messages of `lakeshore.worker.spares.supply`."""

    own_libraries: bytes | None = None
    """The `size_of_libraries` before any library of the user's."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._inbox = pipe.Inbox(sock)
        self._steps: deque[tuple[str, list[str], plan.Conditions, Rules]] = deque()
        self._forks: Any = None

    def serve(self) -> tuple[list[list[Any]], list[int]]:
        """Return once this process, or a fork of it, is to run jobs.

        Returns
        -------
        messages, descriptors
            The messages that this process has read for its next part. A fork instead has its own descriptors.
        """
        # SLURM and systemd signal all processes, and a fork would lose its grace period with its parent.
        signal.signal(signal.SIGTERM, lambda number, frame: None)
        while True:
            # An import may end this process, and its forks would die with it.
            may_import = self._steps and not (self._forks is not None and self._forks.running)
            if may_import and not select.select([self._socket], [], [], 0)[0]:
                self._import(*self._steps.popleft())
                continue
            if self._forks is not None and not self._forks.wait_for_message(self._socket):
                continue
            if not self._inbox.receive():
                os._exit(0)
            messages = self._inbox.take()
            for n, (kind, *fields) in enumerate(messages):
                if kind == "import":
                    self._take_plan(*fields)
                elif kind != "start":
                    if self._forks is not None:
                        self._forks.close()
                    return messages[n:], []
                elif self._start(*fields) and (descriptors := self._forks.fork(self._socket)):
                    self._socket.close()
                    return [], descriptors

    def _take_plan(self, packed: bytes, is_automatic: bool, worker: str, may_fork: bool) -> None:
        if may_fork and self._forks is None:
            from lakeshore.worker.spares.forks import Forks  # only Linux has what it needs

            self._forks = Forks()
            _do_common_work()
        conditions, libraries, modules = plan.unpacked(packed)
        rules = Rules(root=Path(), is_automatic=is_automatic, worker=worker)
        steps = plan.by_library(modules, [plan.OURS, *libraries])
        self._import(plan.OURS, steps.pop(plan.OURS, []), conditions, rules)
        Spare.own_libraries = Spare.own_libraries or os_process.size_of_libraries()
        self._steps.extend((library, names, conditions, rules) for library, names in steps.items())

    def _import(self, library: str, modules: list[str], conditions: plan.Conditions, rules: Rules) -> None:
        with contextlib.nullcontext() if self._forks is None else self._forks.watching():
            refused = plan.import_ahead(library, modules, conditions, rules)
        if refused is not None:
            pipe.send(self._socket, ["refused", refused])
            os._exit(1)
        sys.stdout.flush()  # the notebook has shown that output, and no job must repeat it
        sys.stderr.flush()
        from lakeshore.functions.project import module_origins  # other children do not need it

        module_origins.record_new()  # so that a job notices an edit of what a library has imported
        gc.freeze()  # otherwise each job's collections would examine these objects, and copy their pages
        if library != plan.OURS:
            pipe.send(self._socket, ["imported", library])

    def _start(self, used: list[str]) -> bool:
        """Finish the imports that a job would wait for anyway. Report and return whether it gets a fork."""
        while any(library in used for library, *_ in self._steps):
            self._import(*self._steps.popleft())
        may_fork = self._forks is not None and bool(self._forks.is_safe)
        if not may_fork:
            self._steps.clear()
        pipe.send(self._socket, ["may fork", may_fork])
        return may_fork
