"""List the files of a project that a job does not name.

A job may compute a path, or leave it to a program. The small files therefore go with it, and the names of the
others. If it uses one of those, `lakeshore.shipping.unsent_files` stops it, and its next job gets the file.
"""

from __future__ import annotations

import contextlib
import glob
import os
import posixpath
import re
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Final

from lakeshore.base.file_names import is_usable_path
from lakeshore.shipping.credentials import may_be_credential
from lakeshore.shipping.file_versions import Listings
from lakeshore.shipping.git_trees.git import ignored_among
from lakeshore.shipping.hidden import CLUTTER, HiddenFiles, is_hidden
from lakeshore.shipping.manifest import MOST_FILES, ListedFile
from lakeshore.shipping.named_paths import as_pattern, leads_upward
from lakeshore.tracking.places import ENVIRONMENTS

_MOST_ENTRIES: Final = 2000
"""The limit for the listing. Each entry costs every job some time on the host."""
_FILE_BYTES: Final = 8 * 1024 * 1024
_TOTAL_BYTES: Final = 32 * 1024 * 1024
"""The limits for the files that are sent although the job does not name them."""
_MOST_SINGLE: Final = 2
"""A job that has lacked more files of one kind is going through all of them."""
_OF_TOOLS: Final = frozenset({"node_modules", *CLUTTER})
_PERSONAL: Final = ("Desktop", "Documents", "Downloads")
"""In the home directory or at the top of a cloud drive, these hold unrelated files, and are no projects."""
_DRIVES: Final = re.compile(
    r"(.+ )?Dropbox( \(.+\))?|OneDrive( - .+)?|(.+ - )?Google Drive|My Drive \(.+\)|Box( Sync)?|iCloud ?Drive"
)
"""The names of cloud drives in the home directory. On macOS, they are links."""
_SHARED: Final = re.compile(
    r"(/private)?/tmp|/Volumes/GoogleDrive|.*/My ?Drive"
    # The directories in a Google Drive, such as "My Drive", are named in the user's language.
    r"|.*/Library/(Mobile Documents|CloudStorage(/GoogleDrive-[^/]+)?)(/[^/]+)?"
)


def is_project(folder: Path) -> bool:
    """Return whether the files in a directory belong together, unlike those of a home or a cloud drive."""
    real = Path(os.path.realpath(folder))
    home = Path(os.path.realpath(os.path.expanduser("~")))  # noqa: PTH111 - it raises no error
    names = [*_PERSONAL, *filter(_DRIVES.fullmatch, Listings(home).entries("."))]
    return not (
        home.is_relative_to(real)
        or _SHARED.fullmatch(real.as_posix())
        or (real.name in _PERSONAL and not is_project(real.parent))
        or any(Path(os.path.realpath(home / name)) == real for name in names)
    )


def without_private(folder: Path, names: list[str]) -> list[str]:
    """Return the files that neither look like credentials nor are ignored by git."""
    names = [name for name in names if not may_be_credential(name)]
    inside = [name for name in names if not name.startswith("../")]
    ignored = ignored_among(folder, inside)
    return [name for name in names if name not in ignored]


@dataclass(slots=True)
class Wanted:
    """What the jobs of some code have lacked.

    Attributes
    ----------
    paths : set of str
        The files and directories to send as if the code named them.
    folders : set of str
        The directories to list in full.
    uploads : set of str
        The files to upload even if the host seems to have them.
    can_ask : bool
        Whether a job that lacks a file is expected to run again without the user.
    """

    paths: set[str] = field(default_factory=set)
    folders: set[str] = field(default_factory=set)
    uploads: set[str] = field(default_factory=set)
    can_ask: bool = True

    def add(self, missing: Iterable[str]) -> bool:
        """Add the paths that a job has lacked. Return whether the next job gets more than that one."""
        n_before = len(self.paths) + len(self.folders) + len(self.uploads)
        for name in missing:
            if name.endswith("/"):  # the job has listed it, or looked for a path in it
                self.folders.add(name.rstrip("/"))
            elif not may_be_credential(name):
                self.paths |= {name, *self._with_others(name)}
                self.uploads.add(name)
        return len(self.paths) + len(self.folders) + len(self.uploads) > n_before

    def needs_all_of(self, folder: str) -> bool:
        """Return whether the jobs seem to go through a directory, rather than pick one of its files."""
        inside = f"{folder}/"
        is_listed = any(f"{name}/".startswith(inside) for name in self.folders)
        return is_listed or folder in self.paths or sum(name.startswith(inside) for name in self.paths) > 1

    def _with_others(self, name: str) -> list[str]:
        """Return a pattern or directory for the files like this one, if jobs have lacked several."""
        extension = posixpath.splitext(name)[1]
        folder = posixpath.dirname(name)
        others = (other for other in self.uploads - {name} if posixpath.splitext(other)[1] == extension)
        alike = list(map(posixpath.dirname, others))
        if len(alike) < _MOST_SINGLE:
            return []
        common = sorted((posixpath.commonpath([folder, other]) for other in alike), key=len)[-_MOST_SINGLE]
        if common.strip("./"):
            listed = (each for each in self.folders if f"{common}/".startswith(f"{each}/"))
            top = min(listed, key=len, default=common)
            pattern = f"{top}/**/*{extension}"
            # The search takes a string with spaces for a sentence, and each file would then cost a job.
            is_usable = as_pattern(pattern) == pattern and glob.escape(top) == top
            return [pattern if is_usable else top]
        if extension and not folder and alike.count(folder) >= _MOST_SINGLE:
            return [f"*{extension}"]
        return []


class Rest:
    """The entries of some directories that are not sent yet, nearest first, up to a limit.

    Parameters
    ----------
    is_sent : callable
        Returns whether the job already gets a file.
    in_full : iterable of str
        The directories to which the limit does not apply.

    Attributes
    ----------
    folders : set of str
        All directories that were found.
    unlisted : list of str
        Those of them whose entries were not listed.
    hidden : list of str
        The files and directories that must stay on this machine.
    """

    def __init__(
        self, folder: Path, hidden: HiddenFiles, is_sent: Callable[[str], bool], in_full: Iterable[str] = ()
    ) -> None:
        self.files: dict[str, ListedFile] = {}
        self.folders: set[str] = set()
        self.unlisted: list[str] = []
        self.hidden: list[str] = []
        self._folder = folder
        self._hidden = hidden
        self._is_sent = is_sent
        self._in_full = tuple(f"{name}/" for name in in_full)
        self._room = _MOST_ENTRIES

    def add(self, tops: Iterable[str]) -> None:
        """List these directories and those below them."""
        waiting = deque(name for name in tops if not self._hidden.withholds(name))
        while waiting:
            name = waiting.popleft()
            if name in self.folders:
                continue
            inner = self._list(name)
            if posixpath.basename(name) != "..":
                waiting += inner
                continue
            # A directory above the project may hold everything that the user has.
            for each in set(inner).difference(waiting):
                if not self._folder.is_relative_to(os.path.normpath(self._folder / each)):
                    self.add_name(each)

    def add_name(self, name: str) -> None:
        """Add one file, or one directory without its entries."""
        path = self._folder / name
        with contextlib.suppress(OSError):  # it has just been removed
            found = path.stat()
            if path.is_file() and not self._is_sent(name):
                self.files[name] = ListedFile(found.st_size, found.st_mtime)
            elif path.is_dir() and name not in self.folders:
                self.folders.add(name)
                self.unlisted.append(name)

    def _list(self, name: str) -> list[str]:
        """Add the entries of one directory, and return the directories among them."""
        if name != "." and any(os.path.lexists(self._folder / name / each) for each in ENVIRONMENTS):
            return []
        self.folders.add(name)
        is_full = f"{name}/".startswith(self._in_full)
        most = MOST_FILES - len(self.files) if is_full else self._room
        entries = _entries(self._folder, name, self._is_sent, most + 1)
        if len(entries) > most:
            self.unlisted.append(name)
            return []
        if not is_full:
            self._room -= len(entries)
        folders = []
        for inner, entry in sorted(entries.items()):
            with contextlib.suppress(OSError):  # it has just been removed, or is a dangling link
                found = entry.stat()
                may_be_hidden = is_hidden(entry.name) or entry.is_symlink() or self._hidden.excludes(inner)
                if may_be_hidden and self._hidden.withholds(inner):
                    self.hidden.append(inner)
                elif entry.is_file():
                    self.files[inner] = ListedFile(found.st_size, found.st_mtime)
                elif entry.is_dir() and not (entry.is_symlink() and leads_upward(Path(entry))):
                    folders.append(inner)
        return folders


def small_files(sizes: Mapping[str, int]) -> list[str]:
    """Return those of some files that are worth sending in case the job needs them."""
    chosen: list[str] = []
    room_bytes = _TOTAL_BYTES
    for name in sorted(sizes, key=lambda name: (sizes[name], name)):
        n_bytes = sizes[name]
        if n_bytes > min(room_bytes, _FILE_BYTES) or len(chosen) >= _MOST_ENTRIES:
            break
        if not name.endswith(".ipynb"):  # each save changes it
            chosen.append(name)
            room_bytes -= n_bytes
    return sorted(chosen)


def is_of_tool(folder: Path) -> bool:
    """Return whether a directory has installed packages, rather than the user's work."""
    return folder.name in _OF_TOOLS or any(os.path.lexists(folder / each) for each in ENVIRONMENTS)


def _entries(
    folder: Path, name: str, is_sent: Callable[[str], bool], most: int
) -> dict[str, os.DirEntry[str]]:
    """Return at most so many entries of a directory that are not sent, by their relative paths."""
    prefix = "" if name == "." else f"{name}/"
    try:
        with os.scandir(folder / name) as listing:
            usable = (each for each in listing if each.name not in _OF_TOOLS and is_usable_path(each.name))
            pairs = ((prefix + entry.name, entry) for entry in usable if not is_sent(prefix + entry.name))
            return dict(islice(pairs, most))
    except OSError:
        return {}
