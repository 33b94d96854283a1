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
_START: Final = re.compile(r"(?<![^\s'\"=:,;(<>|/])(?<![^:/]/)(?=(~?/(?!dev/|proc/)[^\s/].{0,300}))")
"""Finds the rest of a line from where a path may start. ``/dev/stdout`` may be a link to a project's log."""
_END: Final = re.compile(r"[/\s'\":,;)]|$", re.ASCII)
"""Finds where a name may end. It may also continue, as ``Dropbox (Personal)`` does."""


class AbsolutePaths:
    """The paths in and around the directory that a job is submitted from.

    Attributes
    ----------
    root : str
        The top of the project, relative to that directory, or ``"."`` if no path has led above it.
    links : dict
        The relative path for each start of a path that has led into the project through a symbolic link.
    """

    def __init__(self, folder: Path) -> None:
        self.root = "."
        self.links: dict[str, str] = {}
        self._folder = folder
        self._target_of = functools.cache(self._resolve)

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
        starts = (line[: end.start()] for line in _START.findall(text) for end in _END.finditer(line, 2))
        return pattern_of(str(self._top), *filter(self._target_of, starts)).sub(self._from_outside, text)

    def _resolve(self, start: str) -> Path | None:
        """Return the place at which a path enters the project or the directory through a link, if it does."""
        path = Path(os.path.expanduser(start))  # noqa: PTH111 - it raises no error
        may_enter = path.name in (self._folder.name, self._top.name) or os.path.islink(path)  # noqa: PTH114 - as above
        if not may_enter or start.endswith("/") or "\0" in start or path.is_relative_to(self._top):
            return None
        return real if (real := Path(os.path.realpath(path))).is_relative_to(self._top) else None

    def _from_outside(self, match: re.Match[str]) -> str:
        real = self._target_of(match["folder"]) or self._top
        path = f"{real}{match['rest']}"
        if not real.is_relative_to(self._folder):
            # Without a marker, a large neighbor is more likely a data set that the host has at the same path.
            if self._marked_top is None and path != str(self._top) and not _is_modest(path):
                return match[0]
            self.root = PurePath(os.path.relpath(self._top, self._folder)).as_posix()
        relative = PurePath(os.path.relpath(real, self._folder)).as_posix()
        if match["folder"] != str(self._top):
            self.links[match["folder"]] = relative
        return f"{relative}{match['rest']}"


def _is_modest(path: str) -> bool:
    inside = (Path(folder, name) for folder, _, names in os.walk(path) for name in names)
    files = [Path(path), *islice(inside, MODEST_FILES)]
    try:
        return len(files) <= MODEST_FILES and sum(file.lstat().st_size for file in files) <= JOB_BYTES
    except OSError:  # the job is going to create it
        return True
