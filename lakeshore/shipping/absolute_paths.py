"""Find the absolute paths in a job's strings that lead into the project, so that their files are sent."""

from __future__ import annotations

import functools
import os
import re
from itertools import islice
from pathlib import Path, PurePath
from typing import Final

from lakeshore.shipping.manifest import JOB_BYTES, MODEST_FILES
from lakeshore.shipping.moved_paths import pattern_of
from lakeshore.shipping.project import is_project

_MARKERS: Final = (".git", "pyproject.toml", "setup.py")
_MOST_LEVELS: Final = 3


class AbsolutePaths:
    """The paths in and around the directory that a job is submitted from.

    Attributes
    ----------
    root : str
        The top of the project, relative to that directory, or ``"."`` if no path has led above it.
    """

    def __init__(self, folder: Path) -> None:
        self.root = "."
        self._folder = folder

    @functools.cached_property
    def _parents(self) -> list[Path]:
        """The directories above that may belong to a project, which a home directory or /data does not."""
        parents = self._folder.parents[:_MOST_LEVELS]
        return [path for path in parents if len(path.parts) > 2 and is_project(path)]

    @functools.cached_property
    def _marked_top(self) -> Path | None:
        for path in (self._folder, *self._parents):
            if any(os.path.lexists(path / name) for name in _MARKERS):
                return path
        return None

    @functools.cached_property
    def _top(self) -> Path:
        return self._marked_top or next(iter(self._parents), self._folder)

    def made_relative(self, text: str) -> str:
        """Return a string in which the paths within the project are relative."""
        if os.sep not in text or len(self._folder.parts) < 2:
            return text
        text = pattern_of(str(self._folder)).sub(lambda match: f".{match['rest']}", text)
        return pattern_of(str(self._top)).sub(self._from_above, text)

    def _from_above(self, match: re.Match[str]) -> str:
        # Without a marker, a large neighbor is more likely a data set that the host has at the same path.
        if self._marked_top is None and match["rest"] and not _is_modest(match[0]):
            return match[0]
        self.root = PurePath(os.path.relpath(self._top, self._folder)).as_posix()
        return f"{self.root}{match['rest']}"


def _is_modest(path: str) -> bool:
    inside = (Path(folder, name) for folder, _, names in os.walk(path) for name in names)
    files = [Path(path), *islice(inside, MODEST_FILES)]
    try:
        return len(files) <= MODEST_FILES and sum(file.lstat().st_size for file in files) <= JOB_BYTES
    except OSError:  # the job is going to create it
        return True
