"""The directory in which a job keeps the files that it has replaced since its snapshot."""

from __future__ import annotations

import contextlib
import shutil
import time
from pathlib import Path
from typing import Final

from lakeshore import settings
from lakeshore.context import run
from lakeshore.shipping.cluster_sharing import STATE

_ABANDONED_SECONDS: Final = 7 * 24 * 3600
"""The age at which the backups of a job that was cancelled or killed for good are deleted."""


def root() -> Path:
    """Return the place for copies of the user's files. It is not in the project, where a cell may list it."""
    if settings.allocation() is None:
        return settings.read().home
    return run.root / STATE  # the next attempt may run on another node


def folder_of(job: str) -> Path:
    """Return the directory of the running job."""
    return root() / "backups" / job


def discard(job: str) -> None:
    """Delete the backups of the running job."""
    if job:
        shutil.rmtree(folder_of(job), ignore_errors=True)


def discard_abandoned(own: Path) -> None:
    """Delete the old backups of other jobs, which are beside the directory of this one."""
    with contextlib.suppress(OSError):  # there are none, or another job is deleting them
        for folder in own.parent.iterdir():
            if time.time() - folder.stat().st_mtime > _ABANDONED_SECONDS:
                shutil.rmtree(folder, ignore_errors=True)
