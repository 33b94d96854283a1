"""Notice that a job on a host has missed a file outside the project, whose name the host was not told.

The job records what it looked for and how many paths it found. The submitter then counts its own.
"""

# ruff: noqa: PTH112, PTH207 - `pathlib` matches hidden files, and raises for strings that are no paths

from __future__ import annotations

import glob
import os
import posixpath
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from lakeshore.base.file_names import is_usable_path
from lakeshore.shipping.hidden import HiddenFiles, is_hidden
from lakeshore.tracking.accesses import GLOBS, Access, glob_of, is_importing, unobserved

_MOST_LOOKUPS: Final = 200


class OutsideLookups:
    """Watches the paths of a job in `folder` that lead out of it, but stay within `counterparts`.

    Attributes
    ----------
    sought : dict
        The number of matches on the host, for each relative glob pattern.
    """

    def __init__(self, folder: Path, counterparts: Path) -> None:
        self.sought: dict[str, int] = {}
        self._absent: set[str] = set()
        self._folder = folder
        self._inside = f"{folder}{os.sep}"
        self._near = f"{counterparts.resolve()}{os.sep}"
        self._next_glob: dict[str, str] = {}

    def note_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Remember the pattern that the next listing of a directory serves."""
        if event in GLOBS:
            self._next_glob = dict([glob_of(event, arguments)])

    def note(self, access: Access, path: str) -> None:
        """Examine one access. This is the listener for `accesses.watching`."""
        is_outside = path.startswith(self._near) and not f"{path}{os.sep}".startswith(self._inside)
        if not is_outside or access not in ("read", "look", "name") or len(self.sought) >= _MOST_LOOKUPS:
            return
        name = os.path.relpath(path, self._folder)
        if is_hidden(name) or not is_usable_path(name) or is_importing():
            return
        with unobserved():
            if not os.path.lexists(path):
                self.sought.setdefault(glob.escape(name), 0)
                self._absent.add(name)
            elif access == "read" and os.path.isdir(path):
                pattern = f"{glob.escape(name)}/{self._next_glob.get(path) or '*'}"
                if pattern not in self.sought:
                    self.sought[pattern] = len(glob.glob(pattern, root_dir=self._folder))

    def absent(self) -> list[str]:
        """Return the paths that the job has neither found nor created."""
        return sorted(name for name in self._absent if not os.path.lexists(self._folder / name))


def missed_paths(folder: Path, sought: Mapping[str, int]) -> list[str]:
    """Return what a job would have found from the submitter's `folder`, in the form of `Wanted.add`."""
    hidden = HiddenFiles(folder, excludes_any=True)
    missed = set()
    for pattern, n_found in sought.items():
        matches = glob.iglob(pattern, root_dir=folder)
        names = [name for name in matches if not name.endswith(".ipynb") and not hidden.withholds(name)]
        if len(names) <= n_found:
            continue
        if glob.escape(names[0]) != pattern:  # a listing needs only the names
            missed.add(f"{posixpath.dirname(names[0])}/")
        else:
            missed.add(f"{names[0]}/" if os.path.isdir(folder / names[0]) else names[0])
    return sorted(missed)
