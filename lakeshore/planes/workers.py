"""Worker ids, and checks of whether a worker's process on this machine is still alive."""

from __future__ import annotations

import functools
import os
import re
import socket
import time
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from lakeshore.base.processes.identity import exists, has_ended, pid_namespace
from lakeshore.inventory import Inventory
from lakeshore.planes.place import host_names
from lakeshore.states import State

PRESENT_SECONDS: Final = 30.0
"""A worker that polled for jobs within this many seconds counts as running."""
SILENT_SECONDS: Final = 600.0
"""An idle worker that has not asked for a job for this many seconds is considered gone."""
_ID_END: Final = r"[0-9a-f]{6}(?:-(?P<share>kernel|auto(?P<environment>[0-9a-f]{16})))?(-gpu\d+)?(\.\d+)?"


class Share(NamedTuple):
    """The subset of a queue's jobs that a worker on a SQLite file accepts.

    The share is encoded in the worker's id, so it is known to the plane and to anyone who lists workers.

    Attributes
    ----------
    environment : str or None
        An automatic worker accepts only jobs that magics submitted from this environment. None describes a
        worker that exits with its kernel. Such a worker accepts all jobs except those of ``%%lakeshore run``,
        which must outlive the kernel.
    """

    environment: str | None = None


class DescribedWorker(NamedTuple):
    """A worker that has reported its inventory. It `is_busy` while it runs a job."""

    worker_id: str
    host: str
    is_busy: bool
    inventory: Inventory
    version: str = ""


def new_worker_id(share: Share | None = None) -> str:
    """Return a new worker id, ``host-pid-random``. A worker that sees only GPU 0 gets a ``-gpu0`` suffix."""
    gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "")
    device = f"-gpu{gpu}" if gpu.isdecimal() else ""
    suffix = "" if share is None else "-kernel" if share.environment is None else f"-auto{share.environment}"
    return f"{id_prefix(os.getpid())}{os.urandom(3).hex()}{suffix}{device}"


@functools.lru_cache(maxsize=1024)
def share_of(worker_id: str) -> Share | None:
    """Return the share encoded in a `traceable_id`, or None if the worker accepts all jobs of its queue."""
    match = re.search(rf"-\d+-[0-9a-f]{{4}}{_ID_END}$", worker_id)
    return Share(match["environment"]) if match and match["share"] else None


def is_automatic(worker_id: str) -> bool:
    """Return whether a worker was started for the jobs of one environment."""
    share = share_of(worker_id)
    return share is not None and share.environment is not None


def id_prefix(pid: int) -> str:
    """Return the prefix of the worker ids of a process on this machine."""
    return f"{_in_ids(socket.gethostname())}-{pid}-"


def _in_ids(host: str) -> str:
    return "".join(c for c in host if c.isprintable())[:100] or "host"


def traceable_id(share: Share | None = None) -> str:
    """Return a new worker id from which `has_died` can identify the process."""
    prefix = id_prefix(os.getpid())
    return f"{prefix}{pid_namespace()}{new_worker_id(share).removeprefix(prefix)}"


def has_died(worker_id: str) -> bool:
    """Return True if the process of a `traceable_id` has certainly exited, and False if that is unknown."""
    pid = local_pid(worker_id)
    return pid is not None and not exists(pid)


def is_traceable(worker_id: str) -> bool:
    """Return whether `has_died` can see the process of a `traceable_id`, because it is on this machine."""
    return local_pid(worker_id) is not None


def local_pid(worker_id: str) -> int | None:
    """Return the pid in a `traceable_id` from this machine, whose name may have changed since, or None."""
    match = re.fullmatch(rf"(.+)-(\d{{1,9}})-{pid_namespace()}{_ID_END}", worker_id)
    if match is None:
        return None
    is_local = match[1] == _in_ids(socket.gethostname()) or match[1] in map(_in_ids, host_names())
    return int(match[2]) if is_local else None


def absence(row: Mapping[str, Any], now: float) -> str:
    """Return ``"silent"`` if a running job's lease has expired, ``"gone"`` if its worker died, or ``""``."""
    if row["state"] != State.RUNNING or not (expires_at := row.get("lease_expires_at")):
        return ""
    if expires_at < now:
        return "silent"
    return "gone" if has_died(str(row["worker_id"])) else ""


def problem_of(row: Mapping[str, Any]) -> str | None:
    """Return a job's error, or the reason why a running job is not making progress."""
    fault = absence(row, time.time())
    if fault:
        return "its worker is gone" if fault == "gone" else "its worker is not responding"
    return row.get("error")


def is_gone(worker: Mapping[str, Any]) -> bool:
    """Return whether a worker has exited. For another machine, this is inferred from its inactivity."""
    is_local = worker["host"] == socket.gethostname() or is_traceable(worker["worker_id"])
    if is_local and has_ended(worker["pid"], worker["seen_at"]):
        return True
    return not worker["running"] and time.time() - worker["seen_at"] > SILENT_SECONDS


def none_for(queue: str | None, workers: Iterable[Mapping[str, Any]]) -> str | None:
    """Return a hint that `queue` has no worker but other queues do, or None if the hint does not apply."""
    queues = ", ".join(repr(name) for name in sorted({worker["queue"] for worker in workers}))
    return f"no worker for {queue!r}; workers are running for {queues}" if queue and queues else None
