"""Name the files outside the project that a job gets or has missed, and those that git ignores.

Notice that a job on a host has missed a file outside the project, whose name the host was not told.

The job records what it looked for and how many paths it found. The submitter then counts its own.
"""

# ruff: noqa: PTH112, PTH207 - `pathlib` matches hidden files, and raises for strings that are no paths
from __future__ import annotations

import functools
import glob
import os
import posixpath
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from lakeshore.base.file_names import is_usable_path
from lakeshore.base.text import size, some, visible
from lakeshore.shipping.git_trees.git import ignored_among
from lakeshore.shipping.hidden import HiddenFiles, is_hidden
from lakeshore.tracking.accesses import GLOBS, Access, glob_of, is_importing, unobserved
from lakeshore.wire.content import size_of

_MOST_LISTED: Final = 3
"""More files than this in one directory are named by that directory."""
_MOST_MESSAGES: Final = 10
"""The limit for the messages about function calls and one directory, since calls come by the thousand."""
_named: set[tuple[str, str, str]] = set()
"""The host, path and content of each file that was sent. The same content is not uploaded again."""
_messages: Counter[tuple[str, str]] = Counter()
_MOST_LOOKUPS: Final = 200


class Boundary:
    """The boundary of the directory that a job is submitted from."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._inside = os.path.join(os.path.realpath(folder), "")  # noqa: PTH118 - adds a separator
        self._folder_is_outside = functools.cache(self._leads_outside)

    def is_outside(self, name: str) -> bool:
        """Return whether a relative path leads out of the directory, upward or through a link."""
        if os.path.islink(f"{self._folder}/{name}"):  # noqa: PTH114 - strings are faster
            return self._leads_outside(name)
        return self._folder_is_outside(posixpath.dirname(name))

    def _leads_outside(self, name: str) -> bool:
        return not f"{os.path.realpath(self._folder / name)}{os.sep}".startswith(self._inside)


def announce(folder: Path, contents: Mapping[str, str], host: str, *, is_call: bool) -> None:
    """Print the names and sizes of such files among `contents`, which has their content names."""
    keys = {name: (host, f"{folder}/{name}", content) for name, content in contents.items()}
    new = {name for name, key in keys.items() if key not in _named}
    _named.update(keys.values())
    sizes = {name: size_of(contents[name]) for name in new}
    for top, text in announcements(folder, sizes, host, asks_git=not is_call):  # git is too slow for calls
        if is_call:
            place = (host, f"{folder}/{top}")
            _messages[place] += 1
            if _messages[place] > _MOST_MESSAGES:
                continue
            if _messages[place] == _MOST_MESSAGES:
                text += f". The files in {top} that further calls name are sent without a message"
        if sys.stderr is not None:
            sys.stderr.write(f"lakeshore: {visible(text)}\n")
            sys.stderr.flush()


def announcements(
    folder: Path, sizes: Mapping[str, int], host: str, *, asks_git: bool = True
) -> Iterator[tuple[str, str]]:
    """Yield each directory that has such files among those in `sizes`, with a message about them."""
    outside = set(filter(Boundary(folder).is_outside, sizes))
    ignored = ignored_among(folder, list(sizes.keys() - outside)) if asks_git else set()
    groups = defaultdict[tuple[str, str], dict[str, int]](dict)
    for name in sorted(outside | ignored):
        origin = f"from outside {folder}" if name in outside else "from the files that git ignores"
        groups[_top_of(name), origin][name] = sizes[name]
    for (top, origin), group in groups.items():
        yield top, f"sending {_described(group)} to {host}, {origin}"


def _top_of(name: str) -> str:
    """Return a file's directory up to its first name, such as ``../data`` for ``../data/train/1.png``."""
    parts = (posixpath.dirname(name) or ".").split("/")
    return "/".join(parts[: parts.count("..") + 1])


def _described(sizes: Mapping[str, int]) -> str:
    if len(sizes) <= _MOST_LISTED:
        return ", ".join(f"{name} ({size(n_bytes)})" for name, n_bytes in sizes.items())
    common = posixpath.commonpath(list(sizes))
    names = f"{len(sizes):,} files in {common}" if common.strip("./") else some(list(sizes))
    return f"{names} ({size(sum(sizes.values()))})"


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
