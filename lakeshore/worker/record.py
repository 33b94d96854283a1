"""The files of a detached worker: its log, and a record that it keeps locked for as long as it takes jobs.

The process that starts the worker locks the record first and passes the file descriptor on, so only one
worker can start. The operating system releases the lock however the worker exits. The first line of the
record is the worker's pid, and the second line is JSON. So is the third, which has the fields that earlier
releases would reject.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

from lakeshore import settings
from lakeshore.base.processes.identity import has_ended
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.kernel_queues import kernel_of
from lakeshore.planes.place import short_id

if sys.platform != "win32":
    import fcntl

PID_BYTES: Final = 11
"""The length of the first line, which is written by the process that forks the worker."""
_MOST_BYTES: Final = 64 * 1024
_LATER: Final = ("held_since", "holds_gpu")
_FAILURE_SECONDS: Final = 86400.0
_TAIL_BYTES: Final = 4096
_TAIL_LINES: Final = 10


@dataclass(slots=True, kw_only=True)
class Record:
    """The configuration and current status of a detached worker.

    Attributes
    ----------
    environment : str or None
        For an automatic worker, the environment whose jobs it takes.
    idle : float or None
        The seconds without a job after which the worker exits, or None if it never does.
    starts : int
        The number of consecutive starts that did not produce a working worker. A successful start resets it.
    pid : int
        The process id, or 0 until the process exists.
    held_since : float or None
        If the worker keeps a notebook's process, the time at which that process last ran a cell.
    holds_gpu : bool
        Whether that process uses a GPU.
    """

    queue: str
    started_at: float
    environment: str | None = None
    idle: float | None = None
    root: str | None = None
    allow_pickled: bool = False
    starts: int = 0
    executed: int = 0
    current: str | None = None
    pid: int = 0
    held_since: float | None = None
    holds_gpu: bool = False

    @property
    def is_alive(self) -> bool:
        """Whether the worker's process is running."""
        return self.pid > 0 and not has_ended(self.pid, self.started_at)


def path_of(plane: Plane, queue: str, environment: str | None) -> Path:
    """Return the path of a worker's record. Its log has the same path with the suffix ``.log``."""
    folder, prefix = _place(plane)
    return folder / f"{prefix}-{short_id(queue, environment or '')}.lock"


def living(plane: Plane, queue: str | None) -> dict[Path, Record]:
    """Return the records of the running detached workers of a queue, or of all queues if it is None."""
    if capabilities(plane).in_memory:
        return {}
    folder, prefix = _place(plane)
    records = {path: read_at(path) for path in sorted(folder.glob(f"{prefix}-*.lock"))}
    return {path: r for path, r in records.items() if r and queue in (None, r.queue) and r.is_alive}


def remove_ended_kernels(folder: Path, log_of: Callable[[Path], Path]) -> None:
    """Delete the records and logs of kernels' workers that have exited. After a failure, they stay a day."""
    for path in folder.glob("*.lock"):
        found = read_at(path)
        if found is None or kernel_of(found.queue) is None or found.is_alive:
            continue
        with contextlib.suppress(OSError):  # another process was faster
            has_failed = found.starts > 0 or found.current is not None
            if not has_failed or path.stat().st_mtime < time.time() - _FAILURE_SECONDS:
                log_of(path).unlink(missing_ok=True)
                path.unlink()


def _place(plane: Plane) -> tuple[Path, str]:
    """Return the directory of a plane's records, and the prefix of their file names."""
    own = capabilities(plane)
    if own.path is None:
        return settings.read().home / "workers", short_id(repr(plane))
    return Path(f"{own.path.resolve()}-workers"), short_id(own.variables()["LAKESHORE_NAMESPACE"])


def unlock(descriptor: int) -> None:
    """Unlock a record, so that another worker can be started."""
    fcntl.flock(descriptor, fcntl.LOCK_UN)


def read(descriptor: int) -> Record | None:
    """Read an open record. Return None if it is empty or corrupt."""
    data = os.pread(descriptor, _MOST_BYTES, 0)
    line, _, rest = data[PID_BYTES:].partition(b"\n")
    try:
        record = Record(**json.loads(line), pid=int(data[:PID_BYTES].strip(b"\0") or 0))
    except (ValueError, TypeError):
        return None
    with contextlib.suppress(ValueError, TypeError, KeyError):  # an earlier release has written the record
        later = json.loads(rest.partition(b"\n")[0])
        record = replace(record, **{name: later[name] for name in _LATER})
    return record


def read_at(path: Path) -> Record | None:
    """Read the record at `path`. Return None if it is missing, corrupt or owned by another user."""
    try:
        with path.open("rb") as file:
            return read(file.fileno()) if os.fstat(file.fileno()).st_uid == os.geteuid() else None
    except OSError:
        return None


def write(descriptor: int, record: Record) -> None:
    """Write all fields of a record except the pid."""
    fields = asdict(record)
    del fields["pid"]
    later = {name: fields.pop(name) for name in _LATER}
    os.pwrite(descriptor, f"{json.dumps(fields)}\n{json.dumps(later)}\n".encode(), PID_BYTES)


def write_pid(descriptor: int, pid: int) -> None:
    """Write the pid of a record."""
    os.pwrite(descriptor, b"%*d\n" % (PID_BYTES - 1, pid), 0)


def last_output(log: Path) -> list[str]:
    """Return the last lines of a log file."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - _TAIL_BYTES))
            lines = file.read().decode("utf-8", "replace").strip().splitlines()
    except OSError:
        lines = []
    return lines[-_TAIL_LINES:] or ["no output"]
