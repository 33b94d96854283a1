"""`Tenants`: the processes of one slot that may have memory on GPUs, and the ``memory`` locks for them."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading
from collections.abc import Collection, Mapping
from typing import Final

import psutil

from lakeshore import settings
from lakeshore.base import own_copy
from lakeshore.worker.children.spawned import Spawned
from lakeshore.worker.exclusive import leftovers
from lakeshore.worker.exclusive.leftovers import Family
from lakeshore.worker.exclusive.locks import Locks

_GUARD: Final = """\
trap '' HUP INT TERM
while read -r family; do set -- "$@" "$family"; done
{command}
"""
"""A script that inherits the locks, reads the names of families, and ends them when its input is closed."""


class Tenants:
    """Starts a slot's children. If the worker is killed, a guard keeps the locks until it has ended them.

    Attributes
    ----------
    variables : dict
        The environment variables that new children get, in place of any others with those names.
    """

    def __init__(self) -> None:
        self.variables: dict[str, str] = {}
        self.memory = Locks("memory")
        self._children: dict[Family, subprocess.Popen[bytes]] = {}
        self._guard: subprocess.Popen[bytes] | None = None

    def spawn(
        self, concurrency: int = 1, hash_seed: str | None = None, variables: Mapping[str, str] | None = None
    ) -> Spawned:
        """Start a child, like `Spawned`."""
        token = os.urandom(8).hex()
        variables = {**(variables or {}), **self.variables, leftovers.VARIABLE: token}
        spawned = Spawned(concurrency, hash_seed, variables)
        pid = spawned.process.pid
        family = Family(pid, psutil.Process(pid).create_time(), token)
        self._children[family] = spawned.process
        self._tell_guard([family])
        return spawned

    def move_in(self, ids: Collection[str]) -> bool:
        """Lock the memory of these GPUs. Return False if the processes of another slot still have it."""
        if self._guard is not None:
            return True
        if not self.memory.take_all(ids):
            return False
        self._start_guard(self._children)
        return True

    def move_out(self) -> None:
        """End what the exited children have left, and unlock the memory once all of that has exited."""
        survivors = self.sweep()
        self._dismiss_guard()
        if survivors:  # for example, a process that hangs in the driver
            guard = self._start_guard(survivors)
            self._guard = None
            threading.Thread(target=guard.communicate, name="lakeshore-guard", daemon=True).start()
        self.memory.release()

    def sweep(self) -> list[Family]:
        """End what the exited children have left, and return their families if any process survives."""
        ended = [family for family, child in self._children.items() if child.poll() is not None]
        if not ended:
            return []
        is_clear = leftovers.end(ended)
        for family in ended:
            del self._children[family]
        return [] if is_clear else ended

    def _start_guard(self, families: Collection[Family]) -> subprocess.Popen[bytes]:
        import_path = os.pathsep.join(filter(os.path.isabs, sys.path))
        with own_copy.last_command(leftovers) as command:
            self._guard = subprocess.Popen(  # noqa: S603 - a fixed script
                ["/bin/sh", "-c", _GUARD.format(command=command.text), sys.executable],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                pass_fds=(*self.memory.descriptors, *command.descriptors),
                cwd="/",
                env=settings.without_token() | {"PYTHONPATH": import_path},
                start_new_session=True,
            )
        self._tell_guard(families)
        return self._guard

    def _tell_guard(self, families: Collection[Family]) -> None:
        if self._guard is not None and self._guard.stdin is not None:
            with contextlib.suppress(BrokenPipeError):  # somebody has killed the guard
                self._guard.stdin.write("".join(f"{family.name}\n" for family in families).encode())

    def _dismiss_guard(self) -> None:
        guard, self._guard = self._guard, None
        if guard is not None:
            with guard:
                guard.kill()
