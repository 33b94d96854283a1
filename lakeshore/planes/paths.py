"""Whether the paths in a job refer to the files of this process."""

from __future__ import annotations

from pathlib import Path

from lakeshore.base import same_files
from lakeshore.planes.place import is_this_machine, machine_id


def has_files_of(machine: object, folder: str | None = None) -> bool:
    """Return whether this machine has that id, or has taken over the files of that machine.

    Two containers may share LAKESHORE_HOME and nothing else, so a job's `folder` must exist too.
    """
    if is_this_machine(machine):
        return True
    return same_files.are_same(machine_id(), machine) and (folder is None or Path(folder).is_dir())
