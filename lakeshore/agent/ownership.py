"""Ensure that only one agent has the store open, even if several machines share the directory.

File locks cannot be trusted on a network file system, and two writers lose commits without any error.
Renaming a directory is atomic there, so each owner has a numbered directory, and the highest number owns the
store. An agent creates the next number only if the current owner has released the store, or if the owner's
own machine shows that its process has exited. Silence proves nothing, because a frozen process can resume.

The user can also declare that an owner is gone, and so can SLURM for an owner in one of its allocations. The
database then moves to new files, so that an owner that resumes after all cannot damage it.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

import psutil

from lakeshore.agent.layout import Layout, open_private, save_json
from lakeshore.agent.slurm.commands import own_allocation
from lakeshore.base import posix
from lakeshore.base.processes.identity import boot_id, pid_namespace, start_mark
from lakeshore.base.text import timestamp
from lakeshore.planes.place import is_this_machine, machine_id
from lakeshore.planes.ssh.protocol import SHARED_HOME, known_fields

DATABASE: Final = "dispatch.sqlite"
_ZONE_STEP_SECONDS: Final = 900
_RELEASED: Final = "released"
_KEPT: Final = 20
"""The number of earlier owners whose directories are kept."""
_SETTLE_SECONDS: Final = 1.0
"""The time that a deposed owner gets to finish a write that it has begun."""


@dataclass(frozen=True, slots=True)
class Owner:
    """The record of an agent that owns the store, or that did.

    Attributes
    ----------
    folder : Path
        The numbered directory.
    start : str
        The `start_mark` of its process.
    store : int
        The number of the directory in ``stores`` that holds the database.
    allocation : str or None
        The SLURM job in which it runs.
    """

    folder: Path
    host: str
    machine: str
    boot: str
    namespace: str
    pid: int
    start: str
    started_at: float
    store: int
    allocation: str | None = None

    @property
    def number(self) -> int:
        """The owner's position in the sequence of owners."""
        return int(self.folder.name)

    def has_file(self, name: str) -> bool:
        """Return whether the directory has a file. NFS may answer `exists` from its cache for a minute."""
        try:
            return any(path.name == name for path in self.folder.iterdir())
        except FileNotFoundError:
            return False

    @property
    def state(self) -> Literal["gone", "running", "unknown"]:
        """What this machine can prove about the owner."""
        if self.has_file(_RELEASED):
            return "gone"
        if not is_this_machine(self.machine):
            return "unknown"
        if self.boot != boot_id():  # cloned machines may share an id, but one did not boot after the other
            return "gone" if psutil.boot_time() > self.started_at else "unknown"
        if self.namespace != pid_namespace():
            return "unknown"
        return "running" if self.has_process else "gone"

    @property
    def has_process(self) -> bool:
        """Whether the owner's process is running, provided that it is of this machine."""
        mark = start_mark(self.pid)
        if mark is not None and self.start is not None and "." in mark:
            # On macOS, earlier releases have recorded a time that is off by the offset of a time zone.
            return (float(mark) - float(self.start)) % _ZONE_STEP_SECONDS == 0
        return mark == self.start

    @property
    def is_deposed(self) -> bool:
        """Whether another agent has taken the store."""
        return self.folder.with_name(str(self.number + 1)).exists() or not self.folder.exists()

    def release(self) -> None:
        """Record that the owner has closed the store, so that an agent on any machine may open it."""
        with contextlib.suppress(OSError):  # this machine can still confirm that the process has exited
            (self.folder / _RELEASED).touch()

    def start_witness(self, database: Path) -> subprocess.Popen[bytes]:
        """Start a process that releases the store if this one is killed, so that other machines learn of it.

        It waits for the end of a pipe that only this process holds, and flushes what this one has written.
        """
        files = [database, database.with_name(f"{DATABASE}-wal"), self.folder / _RELEASED]
        return subprocess.Popen(  # noqa: S603 - a fixed script
            [
                "/bin/sh",
                "-c",
                'read -r _; sync "$1" "$2" 2>/dev/null && : >"$3"',
                "lakeshore-witness",
                *files,
            ],
            stdin=subprocess.PIPE,
            start_new_session=True,
        )

    def refusal(self) -> str:
        """Explain why an agent on this machine cannot open the store."""
        return (
            f"the store belongs to an agent on {self.host} (process {self.pid}, started "
            f"{timestamp(self.started_at)}). {SHARED_HOME}. Running two agents on "
            f"one store would lose jobs, so no agent was started on {socket.gethostname()}. Connect to "
            f"{self.host} instead, or stop its agent with `lakeshore disconnect {self.host} --stop`. If you "
            "are sure that the agent no longer runs, connect with --take-over"
        )


def current(layout: Layout) -> Owner | None:
    """Return the latest owner, or None if there has been none."""
    owners = layout.folder("owners")
    while True:
        number = max((int(path.name) for path in owners.iterdir() if path.name.isdecimal()), default=0)
        while (owners / str(number + 1)).exists():  # the listing may come from a cache
            number += 1
        if not number:
            return None
        folder = owners / str(number)
        try:
            return known_fields(Owner, json.loads((folder / "owner.json").read_bytes()), folder=folder)
        except FileNotFoundError:
            if folder.exists():  # otherwise a later owner has just deleted it
                raise


def acquire(layout: Layout, *, depose: int | None = None) -> Owner | None:
    """Make this process the owner. Return None if another agent owns the store, or may own it.

    `depose` is the number of an owner that the user or SLURM has declared to be gone.
    """
    previous = current(layout)
    is_forced = previous is not None and previous.state != "gone"
    if previous is not None and is_forced and previous.number != depose:
        return None
    number = 1 if previous is None else previous.number + 1
    record = {
        "host": socket.gethostname(),
        "machine": machine_id(),
        "boot": boot_id(),
        "namespace": pid_namespace(),
        "pid": os.getpid(),
        "start": start_mark(os.getpid()),
        "started_at": time.time(),
        "store": number if previous is None or is_forced else previous.store,
        "allocation": own_allocation(),
    }
    owners = layout.folder("owners")
    draft = Path(tempfile.mkdtemp(prefix=".draft-", dir=owners))
    try:
        save_json(draft / "owner.json", record)
        # This fails if the directory exists. NFS may also report a failure after it has succeeded, so the
        # record decides: see BUGS in https://man7.org/linux/man-pages/man2/rename.2.html.
        with contextlib.suppress(OSError):
            draft.rename(owners / str(number))
    finally:
        shutil.rmtree(draft, ignore_errors=True)
    owner = current(layout)
    if owner != Owner(owners / str(number), **record):  # type: ignore[arg-type]
        return None
    for path in owners.iterdir():
        if path.name.isdecimal() and int(path.name) < number - _KEPT:
            shutil.rmtree(path, ignore_errors=True)
    return owner


def database_of(layout: Layout, owner: Owner) -> Path:
    """Return the path of the owner's database, moving it first if it was taken from a deposed owner.

    If this is interrupted, the next owner repeats it.
    """
    stores = layout.folder("stores")
    folder, moving = stores / str(owner.store), stores / f"{owner.store}.moving"
    if not folder.exists():
        if (old := next(stores.glob("[0-9]*"), None)) is None:
            folder.mkdir(mode=0o700)
        else:
            if old != moving:
                old.rename(moving)  # the deposed owner checks the path before each transaction
            time.sleep(_SETTLE_SECONDS)
            for path in (moving / DATABASE, moving / f"{DATABASE}-wal"):
                _renew(path)
            for suffix in ("-shm", "-writers"):
                (moving / f"{DATABASE}{suffix}").unlink(missing_ok=True)
            moving.rename(folder)
    return folder / DATABASE


def _renew(path: Path) -> None:
    """Replace a file by a copy, which a process that has the file open cannot change."""
    if path.exists():
        copy = path.with_name(f"{path.name}.copy")
        with path.open("rb") as source, posix.replacing(path, copy, open_private) as target:
            shutil.copyfileobj(source, target)
