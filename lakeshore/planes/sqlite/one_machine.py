"""Keep a second machine from using a database on a network file system at the same time.

"All processes using a database must be on the same host computer" (https://www.sqlite.org/wal.html), because
they share the log's index through memory. Machines may take turns, since the next one rebuilds that index.

File locks cannot be trusted there, but a rename is atomic. A directory next to the database therefore holds
one file, the claim, whose name says which machine has its turn. That machine touches the claim before its
transactions. Once it has been silent for long enough, another machine may rename the claim. Silence does not
prove that the earlier processes have ended, so each of them stops when it misses its claim.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from lakeshore.base import same_files
from lakeshore.base.processes.identity import boot_id
from lakeshore.errors import PlaneUnavailable, UnpackError
from lakeshore.planes.place import machine_id, short_id
from lakeshore.planes.sqlite.files import FileIdentity
from lakeshore.planes.store.engine import RESERVED, Transaction
from lakeshore.wire.envelope import Envelope
from lakeshore.wire.origin import Origin

SILENT_SECONDS = 45.0
"""By then, Linux has sent a machine's cached writes: see ``dirty_expire_centisecs`` in its sysctl/vm.rst."""
_TOUCH_SECONDS: Final = 1.0
owned: set[Path] = set()
"""The databases that need no claim, because this process has made sure that no other one opens them."""
_SEARCHED: Final = short_id("the jobs of earlier releases")
"""This is in the list once the store has been searched."""
_MOST_JOBS: Final = 5000


class ClaimedIdentity(FileIdentity):
    """Takes this machine's turn, and also checks that it lasts.

    Raises
    ------
    PlaneUnavailable
        If another machine is using the database.
    """

    def __init__(self, path: Path) -> None:
        self._claim = _take_turn(path)
        self._touched_at = 0.0
        super().__init__(path)

    def check(self) -> None:
        """Check the files, and renew the claim."""
        now = time.time()  # unlike the monotonic clock, it includes the time for which a machine has slept
        if abs(now - self._touched_at) > _TOUCH_SECONDS:
            try:
                os.utime(self._claim)
                # NFS touches a file even under a former name, but it revalidates a listing.
                list(self._claim.parent.iterdir()).index(self._claim)
            except (OSError, ValueError) as error:
                raise PlaneUnavailable(
                    f"the database {self._path!r} is unreachable, or another machine has taken it over. "
                    "Nothing was written. To use the database here again, restart this kernel or program."
                ) from error
            self._touched_at = now
        super().check()


def _take_turn(path: Path) -> Path:
    """Return this machine's claim. Wait for as long as it is unclear whether another machine is active."""
    folder = Path(f"{path.resolve()}-machine")
    # Containers share their machine's cache of a file only if they share the mount.
    machine = f"{boot_id()}-{folder.parent.stat().st_dev}-"
    own = folder / f"{machine}{os.urandom(4).hex()}"
    with contextlib.suppress(FileExistsError):
        folder.mkdir(mode=0o700)
        own.touch()
    seen: dict[Path, float] = {}
    for _ in range(round(2 * SILENT_SECONDS / _TOUCH_SECONDS)):  # the file server's clock may be ahead
        # Another process may be creating or renaming the claim. Opening it makes NFS refresh its time.
        with contextlib.suppress(StopIteration, FileNotFoundError), next(folder.glob("*-*")).open() as file:
            claim = Path(file.name)
            if claim.name.startswith(machine):
                return claim
            touched_at = os.fstat(file.fileno()).st_mtime
            if seen.setdefault(claim, touched_at) != touched_at:
                break
            if time.time() > touched_at + SILENT_SECONDS:
                return claim.rename(own)
        time.sleep(_TOUCH_SECONDS)
    raise PlaneUnavailable(
        f"the database {str(path)!r} is in use on another machine, and two machines at once would corrupt "
        "it. Stop your other Jupyter server or its workers, or set LAKESHORE_HOME to another directory here. "
        f"If you are sure that no machine uses the database, remove {str(folder)!r}."
    )


def record_machines(read: Callable[[Callable[[Transaction], set[str]]], set[str]]) -> None:
    """Record this machine and, once, the machines of the jobs that earlier releases have submitted."""
    same_files.add(machine_id())
    if not same_files.is_listed(_SEARCHED):
        with contextlib.suppress(PlaneUnavailable):  # `doctor` and `backup` must open a damaged store
            for machine in (*read(_submitters), _SEARCHED):
                same_files.add(machine)


def _submitters(tx: Transaction) -> set[str]:
    """Return the machines of the newest jobs, or none if jobs may have come through a server."""
    machines = set()
    for job in tx.rows("direct_jobs", {"notes": RESERVED, "limit": _MOST_JOBS}):
        for row in tx.rows("find_id", {"ns": job.ns, "id": job.id}):
            with contextlib.suppress(UnpackError):
                machines.add(Origin.of(Envelope.from_bytes(row.envelope or b"", copy=False)).machine)
    return machines
