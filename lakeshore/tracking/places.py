"""Find the places where C code and other programs may use files: the project, and what a cell names."""

# ruff: noqa: PTH100, PTH111, PTH112, PTH113, PTH116, PTH120 - unlike `pathlib`, `os.path` accepts any string

from __future__ import annotations

import contextlib
import os
import re
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from lakeshore.base.file_names import is_usable_path
from lakeshore.base.file_version import FileVersion
from lakeshore.tracking import accesses
from lakeshore.tracking.stamps import is_clutter

_MOST_WORDS: Final = 2000
_MOST_ENTRIES: Final = 2_000_000
"""The number of directory entries that one walk may list."""
_SEPARATORS: Final = re.compile(r"""[\s='"<>|;,()]+""", re.ASCII)
_COMPUTED: Final = re.compile(r"[*?{%$\[]")
_FILE_NAME: Final = re.compile(r"[\w./~-]*\w\.[A-Za-z]\w{0,11}")
ENVIRONMENTS: Final = frozenset({"pyvenv.cfg", "conda-meta"})
"""The entries by which a directory is a Python environment."""


@dataclass(slots=True)
class Places:
    """The absolute paths that a job may use.

    Attributes
    ----------
    project : str
        The job's working directory.
    ignored : tuple of str
        The prefixes of lakeshore's own files among them.
    folders, files : set of str
        The directories and files that exist and are named.
    missing : set of str
        The named files that do not exist.
    """

    project: str
    ignored: tuple[str, ...] = ()
    folders: set[str] = field(default_factory=set)
    files: set[str] = field(default_factory=set)
    missing: set[str] = field(default_factory=set)

    def add(self, texts: Iterable[str]) -> None:
        """Add what these strings name, as a whole or in one of their words."""
        for word in islice(possible_paths(texts), _MOST_WORDS):
            self._add(word)

    def add_folders(self, texts: Iterable[str]) -> None:
        """Add only the directories that these strings name, or in which they name a file."""
        folders: dict[str, None] = {}
        for word in _words_in(texts):
            start = _COMPUTED.split(word)[0]
            if start and is_usable_path(start) and "://" not in start:
                folders |= dict.fromkeys((start, os.path.dirname(start)))
        # A relative path that is not a file in the project needs no system call, and most strings are words.
        entries = {"..", "~", "", *os.listdir(self.project)}  # noqa: PTH208 - a list of strings
        candidates = (
            name for name in folders if name and name.removeprefix("./").partition(os.sep)[0] in entries
        )
        for name in islice(candidates, _MOST_WORDS):
            self._add_folder(os.path.abspath(os.path.expanduser(name)))

    def _add(self, word: str) -> None:
        path = os.path.abspath(os.path.expanduser(word))
        if not self.includes(path):
            return
        if os.path.isfile(path):
            self.files.add(path)
        elif os.path.isdir(path):
            self._add_folder(path)
        elif "://" not in word:
            if _FILE_NAME.fullmatch(word):
                self.missing.add(path)
            # The rest of the path may be computed, or the job may create it.
            start = _COMPUTED.split(word)[0]
            if os.sep in start:
                self._add_folder(os.path.abspath(os.path.expanduser(os.path.dirname(start))))

    def _add_folder(self, path: str) -> None:
        if os.path.isdir(path) and self.includes(path) and not is_shared(path):
            self.folders.add(path)

    def includes(self, path: str) -> bool:
        """Return whether a path may be the user's data or code."""
        return not path.startswith(self.ignored) and accesses.is_users_file(path)


def _words_in(texts: Iterable[str]) -> Iterable[str]:
    return dict.fromkeys(word for text in texts for word in (text, *_SEPARATORS.split(text)))


def possible_paths(texts: Iterable[str]) -> Iterable[str]:
    """Return the strings and their words that could be paths. A string may be a command or a query."""
    return (
        word for word in _words_in(texts) if 0 < len(word) < accesses.LONGEST_PATH and is_usable_path(word)
    )


def is_shared(folder: str) -> bool:
    """Return whether a directory is one that all of the user's programs use, such as the home directory."""
    # `tempfile.gettempdir` opens a file while it holds its lock, so a listener that called it would deadlock.
    chosen = [tempfile.tempdir, *map(os.getenv, ("TMPDIR", "TEMP", "TMP"))]
    temporary = [os.path.abspath(os.fsdecode(each)) for each in chosen if each]
    shared = (os.path.expanduser("~"), *temporary, "/tmp", "/dev/shm")  # noqa: S108 - only compared
    return any(f"{each}{os.sep}".startswith(folder.rstrip(os.sep) + os.sep) for each in shared)


class Listing(NamedTuple):
    """The names in a directory, without those that `is_clutter` accepts."""

    files: list[str]
    folders: list[str]


def walk(
    roots: Iterable[str], places: Places, visit: Callable[[str, Listing], None], *, seconds: float
) -> list[str]:
    """Call `visit` for each directory, nearest first. Return those that exceed a limit.

    The walk follows symbolic links, since a project's ``data`` often is one. It skips Python environments.
    """
    waiting = deque(roots)
    seen = set()
    skipped = []
    room = _MOST_ENTRIES
    deadline = time.monotonic() + seconds
    while waiting and time.monotonic() < deadline:
        folder = waiting.popleft()
        with contextlib.suppress(OSError):  # it is gone, or the job cannot read it either
            version = FileVersion.of(os.stat(folder))
            if (version.device, version.inode) in seen or not places.includes(folder):
                continue
            seen.add((version.device, version.inode))
            with os.scandir(folder) as entries:
                found = list(islice(entries, max(room, 0)))
            room -= len(found)
            if room <= 0:
                skipped.append(folder)
                continue
            listing = _listing_of(found, is_project=folder == places.project)
            visit(folder, listing)
            waiting += (f"{folder}{os.sep}{name}" for name in listing.folders)
    return [*skipped, *waiting]


def _listing_of(entries: list[os.DirEntry[str]], *, is_project: bool) -> Listing:
    listing = Listing([], [])
    if not is_project and any(entry.name in ENVIRONMENTS for entry in entries):
        return listing
    for entry in entries:
        if is_clutter(entry.name) or entry.name == "node_modules":
            continue
        if entry.is_dir():
            listing.folders.append(entry.name)
        elif entry.is_file():
            listing.files.append(entry.name)
    return listing
