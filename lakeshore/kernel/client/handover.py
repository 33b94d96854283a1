"""Let notebooks and shells share a kernel, which only one relay can have at a time.

A command in a shell uses the relay that has the kernel. If there is none, the command starts a `ShellRelay`,
which gives way to any notebook. Whoever holds the lock of a record on behalf of a shell also holds the *shell
lock*, so a notebook can tell a kernel that it may ask for from one that another notebook has.
"""

from __future__ import annotations

import contextlib
import time
from pathlib import Path
from typing import BinaryIO, Final

from lakeshore.kernel.client.records import KernelRecord, all_records, kernels_folder
from lakeshore.planes.blobs import try_lock

_HANDOVER_SECONDS: Final = 30.0


def relay_link(record: KernelRecord) -> Path:
    """Return the symbolic link to the connection file of the relay that has a kernel."""
    return kernels_folder() / f"{record.id}.relay"


def wanted_mark(record: KernelRecord) -> Path:
    """Return the file that asks a `ShellRelay` to leave."""
    return kernels_folder() / f"{record.id}.wanted"


def publish(record: KernelRecord, connection_file: Path | None) -> None:
    """Set or remove the `relay_link`. On a full disk, the notebook works without it."""
    with contextlib.suppress(OSError):
        relay_link(record).unlink(missing_ok=True)
        if connection_file is not None:
            relay_link(record).symlink_to(connection_file.absolute())


def shell_lock(record: KernelRecord) -> BinaryIO | None:
    """Hold the shell lock until the returned file is closed. Return None if another process has it."""
    file = (kernels_folder() / f"{record.id}.shell").open("ab")
    if not try_lock(file.fileno(), if_unsupported=True):
        file.close()
        return None
    return file


def is_open(record: KernelRecord) -> bool:
    """Return whether the relay of a notebook has a kernel."""
    with shell_lock(record) or contextlib.nullcontext() as file:
        return file is not None and record.is_attached


def take(record: KernelRecord) -> BinaryIO | None:
    """Like `KernelRecord.lock`, but wait until a shell's relay has left, and read what that has recorded."""
    deadline = time.monotonic() + _HANDOVER_SECONDS
    while (file := shell_lock(record)) is None and time.monotonic() < deadline:
        wanted_mark(record).touch()
        time.sleep(0.02)
    with file or contextlib.nullcontext():
        lock = record.lock()
    stored = next((each for each in all_records() if each.id == record.id), record)
    vars(record).update(vars(stored), notebook=record.notebook)
    return lock
