"""The machines that have had the same files, one after the other, such as the containers of a JupyterHub.

A host name identifies processes, but not files: each new container has another name and the same home
directory. So a machine leaves its id in LAKESHORE_HOME if no other machine can be using that directory. This
is so on a local disk, in a hub's server, and wherever the SQLite store in that directory is opened. The nodes
of a cluster, which share a network home but not ``/tmp`` or their scratch disks, leave no id.
"""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path
from typing import Final

from lakeshore import settings
from lakeshore.base.file_systems import file_system, is_network
from lakeshore.base.hub import hub_path

UNUSABLE_HOME: Final = (OSError, ValueError, RuntimeError)
"""The errors of a LAKESHORE_HOME that is invalid, unknown or not writable."""
_ID: Final = re.compile(r"[0-9a-f]{16}")


def _entry(id: object) -> Path:
    if not isinstance(id, str) or not _ID.fullmatch(id):  # ids come from jobs, which anyone may have written
        raise ValueError(id)
    return settings.read().home / "machines" / "same-files" / id


def is_listed(id: object) -> bool:
    """Return whether an id is in the list of this LAKESHORE_HOME."""
    with contextlib.suppress(*UNUSABLE_HOME):
        return _entry(id).exists()
    return False


def add(id: object, *, unless_shared: bool = False) -> None:
    """Add an id to the list, if that is possible."""
    with contextlib.suppress(*UNUSABLE_HOME):
        entry = _entry(id)
        if entry.exists() or (unless_shared and _may_be_shared(entry.parents[2])):
            return
        for folder in reversed(entry.parents[:3]):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        entry.touch(0o600)


def _may_be_shared(home: Path) -> bool:
    is_hub = hub_path() is not None and "SLURM_JOB_ID" not in os.environ  # a batch job inherits the variables
    return not is_hub and is_network(file_system(home))


def are_same(one: object, other: object) -> bool:
    """Return whether a path refers to the same file on the machines with these ids."""
    return one == other or (is_listed(one) and is_listed(other))
