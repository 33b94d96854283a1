"""The file in which a job's process tells its worker where the job writes, and since when."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from lakeshore import settings
from lakeshore.planes.contract import Claimed
from lakeshore.planes.place import short_id
from lakeshore.tracking.accesses import unobserved


class Offer(NamedTuple):
    """A job's directory, and the time at which its input was in place, by the clock of the file system."""

    folder: Path
    since_ns: int


def _file_of(claimed: Claimed) -> Path:
    return settings.home() / "running" / short_id(claimed.id, str(claimed.fence), claimed.owner or "")


@contextlib.contextmanager
def offering(claimed: Claimed) -> Iterator[None]:
    """Offer the files that the block writes in the working directory."""
    file = _file_of(claimed)
    pid = os.getpid()
    with unobserved(), contextlib.suppress(OSError):  # a full disk must not fail the job
        file.parent.mkdir(mode=0o700, exist_ok=True)
        file.write_bytes(bytes(Path.cwd()) + b"\0")
    try:
        yield
    finally:
        if os.getpid() == pid:  # a process that the job has forked may leave the block too
            with unobserved(), contextlib.suppress(OSError):
                file.unlink()


def offer_of(claimed: Claimed) -> Offer | None:
    """Return the offer of an attempt, or None unless its function is running."""
    with contextlib.suppress(FileNotFoundError), _file_of(claimed).open("rb") as file:
        folder, is_complete, _ = file.read().partition(b"\0")
        if is_complete:
            return Offer(Path(os.fsdecode(folder)), os.fstat(file.fileno()).st_mtime_ns)
    return None
