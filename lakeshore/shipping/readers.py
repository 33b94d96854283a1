"""`Readers`: tell whether the workers of a queue can read a file of this machine where it is.

The answers err towards no. They use only the modes of files, so neither root's rights nor an access control
list count, and they need Linux.
"""

from __future__ import annotations

import functools
import os
import re
import stat
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple, Self

from lakeshore.planes.contract import WorkerRow
from lakeshore.planes.workers import local_pid

_READ: Final = stat.S_IROTH
_ENTER: Final = stat.S_IXOTH
_WITHOUT_LINKS: Final = re.compile(r"0\.[0-5]\b|$")
"""The versions whose workers ignore `Manifest.in_place`."""

_Mounts = frozenset[tuple[str, str, str]]
"""The mount point, device and root of each file system, as proc_pid_mountinfo(5) has them."""


class Account(NamedTuple):
    """The identity of a worker's process, and the file systems that it sees."""

    user: int
    groups: frozenset[int]
    mounts: _Mounts

    @classmethod
    def of(cls, pid: int) -> Self:
        """Describe a process, or raise `OSError`."""
        lines = Path(f"/proc/{pid}/status").read_text(errors="replace").splitlines()
        status = {name: value.split() for name, _, value in (line.partition(":") for line in lines)}
        groups = frozenset(map(int, [status["Gid"][-1], *status.get("Groups", ())]))
        return cls(int(status["Uid"][-1]), groups, _mounts_of(pid))

    def may(self, bits: int, found: os.stat_result) -> bool:
        """Return whether a file's mode grants some rights, which are given as the bits for others."""
        mode = found.st_mode
        if found.st_uid == self.user:
            mode >>= 6
        elif found.st_gid in self.groups:
            mode >>= 3
        return mode & bits == bits


def accounts_of(workers: Sequence[WorkerRow]) -> frozenset[Account]:
    """Return the accounts of some workers, or none if any of them cannot use this machine's files."""
    accounts = set()
    for worker in workers:
        pid = local_pid(worker["worker_id"])
        if pid is None or _WITHOUT_LINKS.match(worker.get("version") or ""):
            return frozenset()
        try:
            accounts.add(Account.of(pid))
        except OSError:
            return frozenset()
    return frozenset(accounts)


class Readers:
    """Answers for all of some accounts, or optimistically for reading if there are none.

    Paths must be absolute, and contain no links.
    """

    def __init__(self, accounts: frozenset[Account]) -> None:
        self._accounts = accounts
        self._can_enter = functools.cache(self._examine)
        own = _mounts_of(os.getpid()) if accounts else frozenset()
        # A container or a hardened service has other files below these mount points.
        self._unshared = {_unescaped(point) for each in accounts for point, *_ in each.mounts ^ own}
        self._points = self._unshared | {_unescaped(point) for point, *_ in own}

    def can_read(self, path: str, found: os.stat_result) -> bool:
        """Return whether they can read a file, or list a directory."""
        folder = path if stat.S_ISDIR(found.st_mode) else path.rpartition("/")[0] or "/"
        return self._can_enter(folder) and self._is_shared(path) and self._may(_READ, found)

    def can_write(self, found: os.stat_result) -> bool:
        """Return whether they can write to a file or directory that they can reach."""
        return bool(self._accounts) and self._may(stat.S_IWOTH, found)

    def _may(self, bits: int, found: os.stat_result) -> bool:
        return all(account.may(bits, found) for account in self._accounts)

    def _examine(self, folder: str) -> bool:
        path = Path(folder)
        return all(self._may(_ENTER, each.stat()) for each in (path, *path.parents))

    def _is_shared(self, path: str) -> bool:
        """Return whether all accounts have this process's file system at a path."""
        while self._unshared and path and path not in self._points:
            path = path.rpartition("/")[0]
        return (path or "/") not in self._unshared


def _mounts_of(pid: int) -> _Mounts:
    lines = os.fsdecode(Path(f"/proc/{pid}/mountinfo").read_bytes()).split("\n")
    return frozenset((fields[4], fields[2], fields[3]) for line in lines if (fields := line.split(" "))[4:])


def _unescaped(point: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), point)
