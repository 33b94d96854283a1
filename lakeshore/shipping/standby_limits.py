"""Decide how many standby files are worth sending, from the workers that a queue has now."""

from __future__ import annotations

import contextlib
import os
import stat
import sys
import time
from pathlib import Path
from typing import Any, Final, NamedTuple, cast
from weakref import WeakKeyDictionary

from lakeshore.operations.takers import Takers
from lakeshore.planes import protocol
from lakeshore.planes.contract import Plane, WorkerRow
from lakeshore.planes.own_jobs import OwnWorkers
from lakeshore.planes.owners import user_of
from lakeshore.planes.workers import is_gone, local_pid
from lakeshore.shipping.manifest import MODEST_FILES, MOST_BYTES, MOST_FILES
from lakeshore.shipping.readers import Account, accounts_of


class StandbyLimits(NamedTuple):
    """The number and the total size of a job's files, and a clause that says when these limits apply."""

    n_files: int
    total_bytes: int
    condition: str = ""
    has_own_workers: bool = False
    """Whether the job is for the personal workers of its owner."""
    accounts: frozenset[Account] | None = None
    """Those of the workers, if they are known. It is None if they cannot follow links to data."""

    def own_workers(self, *, has_left_files: bool) -> OwnWorkers | None:
        """Return a job's option ``own_workers``, given whether these limits have made it leave out files."""
        if not self.has_own_workers:
            return None
        return "needed" if has_left_files and self.condition == _IN_PLACE.condition else "present"


_IN_PLACE: Final = StandbyLimits(200, 1024**2, "while your own workers are running on this machine")
"""These files are only used if the member's workers stop, and shared workers take over."""
_UNLIKELY: Final = StandbyLimits(
    MODEST_FILES, 32 * 1024**2, "while all running workers can use your directory"
)
_POSSIBLE: Final = StandbyLimits(20_000, 1024**3, "while no worker is running")
_LIKELY: Final = StandbyLimits(MOST_FILES, MOST_BYTES)
_KNOWN_SECONDS: Final = 5.0


class _Known(NamedTuple):
    folder: Path
    until: float
    limits: StandbyLimits


_of_calls: WeakKeyDictionary[Plane, _Known] = WeakKeyDictionary()


def limits_of_calls(plane: Plane, folder: Path) -> StandbyLimits:
    """Return recent limits for any queue, since calls come by the thousand."""
    known = _of_calls.get(plane)
    if known is None or known.folder != folder or time.monotonic() > known.until:
        known = _Known(folder, time.monotonic() + _KNOWN_SECONDS, limits_for(plane, None, folder))
        _of_calls[plane] = known
    return known.limits


def limits_for(plane: Plane, queue: str | None, folder: Path) -> StandbyLimits:
    """Return the limits for a job of a control plane that is submitted from a directory."""
    limits = _POSSIBLE
    workers = [worker for worker in plane.workers(queue) if not is_gone(worker)]
    workers, has_own_workers = _takers_among(workers, user_of(plane))
    if workers:
        in_place = _IN_PLACE if has_own_workers else _UNLIKELY
        limits = in_place if all(_can_use(worker, folder) for worker in workers) else _LIKELY
    # The server refuses a job with too much content, and the job's values need room too.
    room_bytes = cast(Any, plane)._client.request("content", protocol.CONTENT).body["limit"] // 2
    if room_bytes < limits.total_bytes:
        limits = StandbyLimits(limits.n_files, room_bytes, "which is half of the server's --max-content")
    accounts: frozenset[Account] | None = frozenset()
    if workers and not has_own_workers:  # unknown workers may take over from a member's own
        accounts = accounts_of(workers) or None
    return limits._replace(has_own_workers=has_own_workers, accounts=accounts)


def _takers_among(workers: list[WorkerRow], owner: str | None) -> tuple[list[WorkerRow], bool]:
    """Return the workers that take an owner's jobs, and whether they are all that owner's personal ones."""
    queues = {worker["queue"] for worker in workers}
    takers = {queue: Takers.among((w for w in workers if w["queue"] == queue), owner) for queue in queues}
    chosen = [worker for worker in workers if takers[worker["queue"]].include(worker["worker_id"])]
    return chosen, bool(chosen) and all(takers[worker["queue"]].has_own for worker in chosen)


def _can_use(worker: WorkerRow, folder: Path) -> bool:
    """Estimate from the modes of files whether a worker can write to a directory."""
    from lakeshore.base.processes import tree  # it loads psutil, which few processes need

    pid = local_pid(worker["worker_id"])
    if pid is None or sys.platform == "win32":
        return pid is not None
    import pwd

    with contextlib.suppress(OSError, KeyError):
        user, group = tree.account_of(pid)
        if user in (0, os.geteuid()):
            return os.access(folder, os.W_OK)
        groups = os.getgrouplist(pwd.getpwuid(user).pw_name, group)
        can_enter = all(_allows(path, groups, stat.S_IXOTH) for path in folder.parents)
        return can_enter and _allows(folder, groups, stat.S_IRWXO)
    return False


def _allows(path: Path, groups: list[int], bits: int) -> bool:
    found = path.stat()
    mode = found.st_mode >> 3 if found.st_gid in groups else found.st_mode
    return mode & bits == bits
