"""A file can change both on a host and on this machine. These rules ensure that local work is never lost.

Jobs and kernels keep different records, from which each tells what is at the local path. The rest is shared:

===============  ================================  ==================================
The local path   The host has written the file     The host has removed it
===============  ================================  ==================================
``replaceable``  It is replaced.                   It moves to ``removed``.
``unsent``       It becomes ``.changed-NAME``.     It moves to ``removed``.
``own``          It stays, with a note.            It stays, with a note.
``outside``      It stays, with a note.            It stays.
===============  ================================  ==================================
"""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from collections import defaultdict
from pathlib import Path
from typing import Final, Literal

from lakeshore import settings
from lakeshore.base import homes
from lakeshore.shipping.removed import prune_outputs
from lakeshore.shipping.returned import Local, free_name

_RECENT_SECONDS: Final = 3 * 86400.0
"""A cluster's purge of old files looks like a deletion by a cell, but spares files that are this recent."""

Outcome = Literal[
    "written",
    "large",
    "outgrown",
    "renamed",
    "kept",
    "respelled",
    "outside",
    "unlinked",
    "moved",
    "output moved",
    "not removed",
]
"""What has become of a file that the host has written or, from ``unlinked`` on, removed."""


class LocalUpdate:
    """Applies some changes of the job or the kernel with this `id` to the directory `project`.

    Attributes
    ----------
    names : dict
        The files that the user should be told about, by their outcome.
    removed, outputs : Path
        The directories for the copies of removed files. The second has the host's recent outputs, and is the
        only one that is pruned.
    """

    def __init__(self, project: Path, id: str) -> None:
        self.names = defaultdict[Outcome, list[str]](list)
        self.removed = settings.read().home / "removed" / id
        self.outputs = self.removed.parent / "outputs" / id
        self._project = project

    def accepts(self, name: str, local: Local) -> bool:
        """Return whether a file that the host has written should take the place of the local one."""
        if local == "outside":
            self.names["outside"].append(name)
        elif local == "own":
            self.names["kept"].append(name)
        return local in ("replaceable", "unsent")

    def remove(self, name: str, local: Local, *, is_output: bool) -> bool:
        """Follow a removal, and return False if the rules forbid that. An output has come from the host."""
        path = self._project / name
        if local == "outside":
            return False
        if path.is_dir():
            with contextlib.suppress(OSError):  # it has files that the host never saw
                path.rmdir()
        elif local == "own":
            self.names["not removed"].append(name)
            return False
        elif path.exists():
            is_recent = path.stat().st_mtime > time.time() - _RECENT_SECONDS
            self.move_away(name, "output moved" if is_output and is_recent else "moved")
        return True

    def move_away(self, name: str, outcome: Literal["moved", "output moved", "outgrown"]) -> None:
        """Move a file to `removed` if the outcome is ``moved``, and otherwise to `outputs`."""
        folder = self.removed if outcome == "moved" else self.outputs
        # What one update has moved stays at least until the next one.
        if folder == self.outputs and not (self.names["output moved"] or self.names["outgrown"]):
            prune_outputs(folder.parent)
        homes.private("removed")
        kept = folder / name.replace("../", "^/")
        kept.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(self._project / name, free_name(kept) if kept.exists() else kept)
        self.names[outcome].append(name)


def back_up(path: Path, local: Local) -> bool:
    """Rename a file that is about to be replaced if the host has never had it. Return whether that is so."""
    is_only_copy = local in ("unsent", "own") and os.path.lexists(path)
    if is_only_copy:
        path.rename(free_name(path))
    return is_only_copy
