"""Leave data where it is, if a symbolic link in the project leads there, and the workers can read it.

The job gets a link for each such file in an ordinary directory, so that what it writes beside the data is its
own, and comes back. Only a directory with very many files is linked as a whole.

`lakeshore.shipping.owner_trees.tree` is the worker's side.

If the workers are not known, the files are sent too, and a worker that can follow the links ignores them.
Otherwise the manifest lists them as not sent. A worker that cannot follow the links then stops a job that
uses one, as it does for any other missing file.

`Readers`: tell whether the workers of a queue can read a file of this machine where it is.

The answers err towards no. They use only the modes of files, so neither root's rights nor an access control
list count, and they need Linux.
"""

# ruff: noqa: PTH114, PTH116, PTH120 - strings are faster than `pathlib`, and a data set has many files

from __future__ import annotations

import copy
import functools
import os
import posixpath
import re
import stat
from collections import defaultdict
from collections.abc import Callable, Container, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple, Self

from lakeshore.base.file_names import is_usable_path
from lakeshore.planes.contract import WorkerRow
from lakeshore.planes.workers import local_pid
from lakeshore.shipping.file_choice import Choice
from lakeshore.shipping.hidden import HiddenFiles
from lakeshore.shipping.manifest import MODEST_FILES, ListedFile, Manifest
from lakeshore.shipping.outside_files import Boundary
from lakeshore.wire.content import name_of
from lakeshore.wire.large import Source

_LEAST_BYTES: Final = 1024 * 1024
"""Less data behind one link is sent anyway. Such a job can run anywhere, with the submitted version."""
_READ: Final = stat.S_IROTH
_ENTER: Final = stat.S_IXOTH
_WITHOUT_LINKS: Final = re.compile(r"0\.[0-5]\b|$")
"""The versions whose workers ignore `Manifest.in_place`."""
_Mounts = frozenset[tuple[str, str, str]]
"""The mount point, device and root of each file system, as proc_pid_mountinfo(5) has them."""


class Link(NamedTuple):
    """An entry of `Manifest.in_place`. Queued jobs contain it, so the order of its fields cannot change.

    Attributes
    ----------
    target : str
        The absolute path, without links.
    inode : int
        That of the target's directory. It tells the target from an equal path in a container.
    """

    target: str
    inode: int
    is_folder: bool
    size_bytes: int
    modified_at: float


class LinkChooser:
    """Finds the links for a job that is submitted from `folder`. The `results` of jobs are always sent.

    Attributes
    ----------
    versions : dict
        For each link of the last choice, a content name that changes when its files do.
    """

    def __init__(
        self, folder: Path, hidden: HiddenFiles, accounts: frozenset[Account], results: Container[str]
    ) -> None:
        self.versions: dict[str, str] = {}
        self._folder = folder
        self._hidden = hidden
        self._results = results
        self._is_certain = bool(accounts)
        self._readers = Readers(accounts)
        self._boundary = Boundary(folder)
        self._links: dict[str, Link] = {}
        self._real_folder = functools.cache(lambda name: os.path.realpath(folder / name))
        self._inode_of = functools.cache(lambda path: os.stat(path).st_ino)
        self._top_of_folder = functools.cache(self._top_of)

    def continued(self) -> Self:
        """Return an independent chooser that knows the links of this one."""
        chooser = copy.copy(self)
        chooser._links = dict(self._links)
        return chooser

    def covers(self, name: str) -> bool:
        """Return whether a path need not be sent, because it is one of the links, or is below one."""
        return self._is_certain and is_below(name, self._links)

    def choose(self, named: Choice, most_files: int, is_on_the_way: Callable[[str], bool]) -> dict[str, Link]:
        """Return the links that replace some of the named files.

        A group with more than `most_files` was cut off. The job may not need one that `is_on_the_way`.
        """
        files = self._links_for_files(named)
        folders: dict[str, Link] = {}
        needed = set(named.files)
        self.versions = {}
        for name, inside in sorted(named.groups.items()):
            is_cut_off = len(inside) > most_files
            if len(inside) > MODEST_FILES and name in named.folders and not is_below(name, folders):
                is_only_way = is_cut_off and not is_on_the_way(name)
                link = self._link_for(name) if self._top_of(name) and files.keys() >= set(inside) else None
                if link is not None and (is_only_way or self._has_same_rights(link)):
                    folders[name] = link
                    self.versions[name] = _version_of([files[each] for each in inside])
            if not is_cut_off and (len(inside) <= MODEST_FILES or not is_on_the_way(name)):
                needed.update(inside)
        links = {name: files[name] for name in sorted(needed & files.keys()) if not is_below(name, folders)}
        self.versions |= {name: _version_of([link]) for name, link in links.items()}
        self._links |= folders | links
        return folders | links

    def _links_for_files(self, named: Choice) -> dict[str, Link]:
        by_top = defaultdict[str, list[str]](list)
        for name in named.files.union(*named.groups.values()):
            if not self.covers(name) and (top := self._top_of(name)) is not None:
                by_top[top].append(name)
        files: dict[str, Link] = {}
        for top, names in by_top.items():
            found = {name: link for name in names if (link := self._link_for(name)) is not None}
            is_large = sum(link.size_bytes for link in found.values()) >= _LEAST_BYTES
            if (is_large or len(found) > MODEST_FILES) and not self._hidden.asks_for(top):
                files |= found
        return files

    def _top_of(self, name: str) -> str | None:
        """Return the first link along a path that leads out of the project, if there is one."""
        parent = posixpath.dirname(name)
        top = self._top_of_folder(parent) if parent else None
        if top is None and os.path.islink(f"{self._folder}/{name}") and self._boundary.is_outside(name):
            return name
        return top

    def _link_for(self, name: str) -> Link | None:
        """Describe a file or directory, unless it must be sent."""
        parent, _, last = name.rpartition("/")
        target = posixpath.join(self._real_folder(parent), last)
        if os.path.islink(target):
            target = os.path.realpath(target)
        # A job that has written a file may write it again, which a program cannot do through a link.
        if name in self._results or name.endswith(".py") or not is_usable_path(f"{name}{target}"):
            return None
        try:
            found = os.stat(target)
            if not self._readers.can_read(target, found):
                return None
            inode = self._inode_of(os.path.dirname(target))
        except OSError:
            return None
        return Link(target, inode, os.path.isdir(target), found.st_size, found.st_mtime)  # noqa: PTH112 - as above

    def _has_same_rights(self, link: Link) -> bool:
        """Return whether a job can create files in a directory if its owner can."""
        return not os.access(link.target, os.W_OK) or self._readers.can_write(os.stat(link.target))


def _version_of(links: Sequence[Link]) -> str:
    return name_of(Source.of(ascii(links).encode()))


def is_below(name: str, tops: Container[str]) -> bool:
    """Return whether a relative path is one of `tops`, or is within one."""
    while name and name not in tops:
        name = name.rpartition("/")[0]
    return bool(name)


def add_links(manifest: Manifest, links: Mapping[str, Link]) -> None:
    """Add links to a manifest that is otherwise complete."""
    folders = set(manifest.folders)
    for name, link in links.items():
        manifest.in_place[name] = list(link)
        folders.add(name if link.is_folder else posixpath.dirname(name) or ".")
        if link.is_folder and name not in manifest.unlisted:
            manifest.unlisted.append(name)
        elif not link.is_folder and name not in manifest.files:
            manifest.listed[name] = ListedFile(link.size_bytes, link.modified_at)
    manifest.folders = sorted(folders)


class Account(NamedTuple):
    """The identity of a worker's process, and the file systems that it sees."""

    user: int
    groups: frozenset[int]
    mounts: _Mounts

    @classmethod
    def of(cls, pid: int) -> Self:
        """Describe a process, or raise `OSError`."""
        lines = Path(f"/proc/{pid}/status").read_text(errors="replace").splitlines()
        status = {name: value.split() for name, _, value in (line.partition(":") for line in lines)}
        groups = frozenset(map(int, [status["Gid"][-1], *status.get("Groups", ())]))
        return cls(int(status["Uid"][-1]), groups, _mounts_of(pid))

    def may(self, bits: int, found: os.stat_result) -> bool:
        """Return whether a file's mode grants some rights, which are given as the bits for others."""
        mode = found.st_mode
        if found.st_uid == self.user:
            mode >>= 6
        elif found.st_gid in self.groups:
            mode >>= 3
        return mode & bits == bits


def accounts_of(workers: Sequence[WorkerRow]) -> frozenset[Account]:
    """Return the accounts of some workers, or none if any of them cannot use this machine's files."""
    accounts = set()
    for worker in workers:
        pid = local_pid(worker["worker_id"])
        if pid is None or _WITHOUT_LINKS.match(worker.get("version") or ""):
            return frozenset()
        try:
            accounts.add(Account.of(pid))
        except OSError:
            return frozenset()
    return frozenset(accounts)


class Readers:
    """Answers for all of some accounts, or optimistically for reading if there are none.

    Paths must be absolute, and contain no links.
    """

    def __init__(self, accounts: frozenset[Account]) -> None:
        self._accounts = accounts
        self._can_enter = functools.cache(self._examine)
        own = _mounts_of(os.getpid()) if accounts else frozenset()
        # A container or a hardened service has other files below these mount points.
        self._unshared = {_unescaped(point) for each in accounts for point, *_ in each.mounts ^ own}
        self._points = self._unshared | {_unescaped(point) for point, *_ in own}

    def can_read(self, path: str, found: os.stat_result) -> bool:
        """Return whether they can read a file, or list a directory."""
        folder = path if stat.S_ISDIR(found.st_mode) else path.rpartition("/")[0] or "/"
        return self._can_enter(folder) and self._is_shared(path) and self._may(_READ, found)

    def can_write(self, found: os.stat_result) -> bool:
        """Return whether they can write to a file or directory that they can reach."""
        return bool(self._accounts) and self._may(stat.S_IWOTH, found)

    def _may(self, bits: int, found: os.stat_result) -> bool:
        return all(account.may(bits, found) for account in self._accounts)

    def _examine(self, folder: str) -> bool:
        path = Path(folder)
        return all(self._may(_ENTER, each.stat()) for each in (path, *path.parents))

    def _is_shared(self, path: str) -> bool:
        """Return whether all accounts have this process's file system at a path."""
        while self._unshared and path and path not in self._points:
            path = path.rpartition("/")[0]
        return (path or "/") not in self._unshared


def _mounts_of(pid: int) -> _Mounts:
    lines = os.fsdecode(Path(f"/proc/{pid}/mountinfo").read_bytes()).split("\n")
    return frozenset((fields[4], fields[2], fields[3]) for line in lines if (fields := line.split(" "))[4:])


def _unescaped(point: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), point)
