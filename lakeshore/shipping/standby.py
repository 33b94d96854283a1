"""The files that go with the job of a personal token, in case its worker cannot use the job's directory.

Only the worker knows whether it can. If so, it ignores these *standby* files.
Otherwise the job gets them in its own tree. See `lakeshore.worker.running.owner_workspace`.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
import sys
import time
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, TypedDict, cast
from weakref import WeakKeyDictionary

from lakeshore.operations.takers import Takers
from lakeshore.planes import protocol
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane, WorkerRow
from lakeshore.planes.default import agent_url
from lakeshore.planes.owners import user_of
from lakeshore.planes.place import machine_id, working_folder
from lakeshore.planes.workers import is_gone, local_pid
from lakeshore.shipping.linked_data import Account, accounts_of
from lakeshore.shipping.manifest import MODEST_FILES, MOST_BYTES, MOST_FILES
from lakeshore.shipping.moved_paths import Move, moved

Kind = Literal["cell", "function", "notebook"]
PRUNED: Final = (
    "its job has been pruned. If the worker still has the file, `!touch -c FILE` in a %%lakeshore run cell "
    "brings it back"
)
"""Why a pending file cannot be downloaded. Without ``-c``, a missing file would come back empty."""
has_only_waited: ContextVar[bool] = ContextVar("lakeshore_has_only_waited", default=False)
"""Whether the running job starts for the first time, although it has been claimed before."""


class Standby(TypedDict):
    """A job's ``standby`` option: the directory that its files are from, and what the job runs."""

    folder: str
    machine: str
    kind: Kind


class StandbyMove(Move):
    """The move of a job that runs with its standby files. Paths that the worker can write to stay."""

    __slots__ = ()

    def _match_to_host(self, match: re.Match[str]) -> str:
        top = match["folder"]
        entry = top + "/".join(match["rest"].split("/")[:2])
        if os.access(entry if os.path.lexists(entry) else top, os.W_OK):
            return match[0]
        return super()._match_to_host(match)

    def replaces(self, original: str, counterpart: str) -> bool:
        """Return True, except for data that was not sent, and that the worker can read where it is."""
        return os.path.lexists(counterpart) or not os.access(original, os.R_OK)


class FarMove(StandbyMove):
    """The same on another machine, where an equal path is another file."""

    __slots__ = ()
    _match_to_host = Move._match_to_host


def is_in_use() -> bool:
    """Return whether the running job uses its standby files."""
    return isinstance(moved.get(), StandbyMove)


def is_control_plane(plane: Plane) -> bool:
    """Return whether a plane is a server's. Unlike an agent, that cannot read the directories of jobs."""
    return hasattr(plane, "token_user") and agent_url(plane) is None


def is_needed(plane: Plane) -> bool:
    """Return whether jobs get standby files. A job's children have its owner, whatever their token."""
    return is_control_plane(plane) and (is_in_use() or user_of(plane) is not None)


def option_for(folder: str, kind: Kind) -> Standby:
    """Return the option of a job that is submitted from a directory. A child gets its parent's project."""
    move = moved.get()
    if move is not None:
        folder = move.to_submitter(folder)
    return Standby(folder=folder, machine=machine_id(), kind=kind)


def source_of(plane: Plane | None) -> str | None:
    """Return the address from which the files that jobs have written come back, or None if they do not."""
    remote = None if plane is None else capabilities(plane).remote
    if remote is None:
        return None
    return remote.url if agent_url(remote) is not None or user_of(remote) is not None else None


class StandbyLimits(NamedTuple):
    """The number and the total size of a job's files, and a clause that says when these limits apply."""

    n_files: int
    total_bytes: int
    condition: str = ""
    has_own_workers: bool = False
    """Whether the job is for the personal workers of its owner."""
    accounts: frozenset[Account] | None = None
    """Those of the workers, if they are known. It is None if they cannot follow links to data."""

    @property
    def is_in_place(self) -> bool:
        """Whether those personal workers have the files, so that none is sent."""
        return not self.n_files


_IN_PLACE: Final = StandbyLimits(0, 0, "while your own workers are running on this machine")
"""Shared workers leave a job that lacks a file for this reason. See `lakeshore.planes.own_jobs`."""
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


def has_own_workers_here(plane: Plane) -> bool:
    """Return whether a member's jobs go to their personal workers on this machine."""
    return user_of(plane) is not None and limits_of_calls(plane, Path(working_folder() or "/")).is_in_place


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
