"""End a worker's child, and everything that its jobs have left running.

As a program, this module takes the names of families, and exits only when all of their processes have.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Collection
from typing import Final, NamedTuple

from psutil import Process

from lakeshore.base.processes import exemptions, tree
from lakeshore.base.processes.identity import CLOCK_SLACK, pid_namespace
from lakeshore.worker.programs import ending

VARIABLE: Final = "LAKESHORE_FAMILY"
"""The variable with a family's token. Forks show it too, because the child has it from its start."""
_MOST_ROUNDS: Final = 3


class Family(NamedTuple):
    """A child process, and the processes that descend from it."""

    pid: int
    started_at: float
    token: str

    @classmethod
    def named(cls, name: str) -> Family:
        """Return the family with this `name`."""
        pid, started_at, token = name.split(":")
        return cls(int(pid), float(started_at), token)

    @property
    def name(self) -> str:
        """The family as one word."""
        return ":".join(map(str, self))

    def includes(self, process: Process) -> bool:
        """Return whether a process has the child's group, its token, or the mark of one of its attempts."""
        if os.getpgid(process.pid) == self.pid:  # a process loses its environment before it frees its GPU
            return not self._is_pid_reused()
        variables = process.environ()
        if VARIABLE in variables:
            return bool(variables[VARIABLE] == self.token)
        # A program with an environment of its own still gets the mark of its attempt.
        mark = variables.get(ending.VARIABLE, "")
        is_related = mark.endswith(f".{pid_namespace()}-{self.pid}")
        # Another process may have had the child's pid before, or may have it now.
        return bool(is_related and process.create_time() >= self.started_at and not self._is_pid_reused())

    def _is_pid_reused(self) -> bool:
        with tree.UNLESS_UNREADABLE:
            return bool(Process(self.pid).create_time() > self.started_at + CLOCK_SLACK)
        return False


def end(families: Collection[Family]) -> bool:
    """End the processes of these families, and return whether all have exited."""
    for _ in range(_MOST_ROUNDS):  # a program may fork while it is being ended
        found = tree.programs_among(
            tree.all_processes(),
            is_marked=lambda process: any(family.includes(process) for family in families),
            is_exempt=_is_exempt,
        )
        if not found:
            return True
        tree.stop(found, ending.GRACE_SECONDS)
    return False


def _is_exempt(process: Process) -> bool:
    """Spare services, and the guard of an attempt, whose record may name programs that show no mark."""
    command = tree.command_of(process)
    return exemptions.is_service(command) or ending.__name__ in command


if __name__ == "__main__":
    while not end([Family.named(name) for name in sys.argv[1:]]):
        time.sleep(ending.GRACE_SECONDS)
