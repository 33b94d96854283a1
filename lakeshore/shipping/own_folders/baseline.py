"""Record the project's files when a sweep begins, so that all its jobs start from the same ones."""

from __future__ import annotations

import contextlib
import heapq
import os
import shutil
import stat
import tempfile
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, Literal, NamedTuple

from lakeshore import settings
from lakeshore.base import copying
from lakeshore.base.file_version import FileVersion, PortableVersion
from lakeshore.base.text import some
from lakeshore.shipping.credentials import is_credential, may_be_credential
from lakeshore.shipping.own_folders.layout import Area, Placed, discard, read_data, write_data
from lakeshore.shipping.returned import LINK_PREFIX
from lakeshore.tracking.places import ENVIRONMENTS, is_shared

MOST_ENTRIES: Final = 150_000
_FOLDER_ENTRIES: Final = 50
"""A directory takes as much space in each job's tree as this many links."""
COPIED_BYTES: Final = 16 * 1024 * 1024
"""The total size of the files that are copied. The others are linked."""
_PER_FILE_BYTES: Final = 16 * 1024
"""Each copy also counts as this size, which limits their number."""
_CREDENTIAL_BYTES: Final = 64 * 1024
_OF_TOOLS: Final = frozenset(
    {".git", ".hg", ".svn", "node_modules", ".ipynb_checkpoints", ".lakeshore-outputs"}
)


class Entry(NamedTuple):
    """One path of the project.

    Attributes
    ----------
    kind : str
        All jobs use the original of a ``shared`` path, and of a directory that is too ``large``.
    source : str
        The place of a file's content, relative to the baseline, or the target of a symbolic link.
    """

    kind: Literal["folder", "copy", "clone", "link", "symlink", "shared", "large"]
    size_bytes: int = 0
    modified_ns: int = 0
    source: str = ""

    @classmethod
    def of(cls, path: str) -> Entry:
        """Describe a path, whose content stays where it is."""
        found = os.lstat(path)
        if stat.S_ISLNK(found.st_mode):
            return cls("symlink", source=str(Path(path).readlink()))
        if stat.S_ISDIR(found.st_mode):
            return cls("folder", modified_ns=found.st_mtime_ns)
        kind: Literal["link", "shared"] = "link" if stat.S_ISREG(found.st_mode) else "shared"
        return cls(kind, *FileVersion.of(found).portable, source=path)

    @property
    def is_file(self) -> bool:
        """Whether it is a regular file of which each job has its own version."""
        return self.kind in ("copy", "clone", "link")

    @property
    def state(self) -> str:
        """The `state_of` the path."""
        return str(PortableVersion(self.size_bytes, self.modified_ns)) if self.is_file else self.source


class Baseline(NamedTuple):
    """The entries of a project by their names, each after its directory."""

    path: Path
    entries: dict[str, Entry]

    @classmethod
    def read(cls, path: Path) -> Baseline:
        """Return the baseline in a directory."""
        return cls(path, {name: Entry(*fields) for name, fields in read_data(path / "index").items()})

    def source_of(self, entry: Entry) -> str:
        """Return the path of a file's content."""
        return os.path.join(self.path, entry.source)  # noqa: PTH118 - this runs for each file of a data set

    def notes(self) -> list[str]:
        """Return a note if the jobs share directories because of their size."""
        large = [name for name, entry in self.entries.items() if entry.kind == "large"]
        if not large:
            return []
        return [
            (
                f"the jobs of the sweep share {some(large)} through a symbolic link, because it has too many "
                "files. They see each other's changes there, so write results to another directory"
            )
        ]


def take(area: Area, sweep: str, project: Path, members: Sequence[str]) -> Baseline:
    """Return a sweep's baseline. Unless it exists, take it now, without the files of its `members`."""
    path = area.baseline(sweep)
    path.parent.mkdir(exist_ok=True)
    with area.placing() as placed:
        if path.exists():
            return Baseline.read(path)
        entries = _Scan(project, area).entries()
        leave_out(created_by(members, area, placed), entries, placed)
        draft = Path(tempfile.mkdtemp(suffix=".new", dir=path.parent))
        try:
            write_data(draft / "symbolic", _keep_files(entries, draft))
            write_data(draft / "index", entries)
            write_data(draft / "members", dict.fromkeys(members))
            if not path.exists():  # on a disk without locks, another job may have been faster
                draft.rename(path)
        finally:
            discard(draft)
    return Baseline.read(path)


def created_by(members: Sequence[str], area: Area, placed: dict[str, Placed]) -> set[str]:
    """Return the paths that these jobs did not find, and have created."""
    ids = set(members)
    names = {name for name, each in placed.items() if each.job in ids and each.way == "created"}
    for job in filter(None, map(area.job, members)):
        changes = job.record.changes.items()
        names.update(name for name, each in changes if each.kind in ("written", "folder") and not each.before)
    return names


def leave_out(names: set[str], entries: dict[str, Entry], placed: dict[str, Placed]) -> None:
    """Let new jobs start like those that the sweep reuses. The user's changes stay."""
    n_inside = Counter(name.rpartition("/")[0] for name in entries)
    for name in sorted(names & entries.keys(), reverse=True):  # files come before their directory
        is_of_job = name in placed and placed[name].state == entries[name].state
        if not n_inside[name] and (is_of_job or entries[name].kind == "folder"):
            del entries[name]
            n_inside[name.rpartition("/")[0]] -= 1


def _keep_files(entries: dict[str, Entry], folder: Path) -> dict[str, str]:
    """Put each file into a directory. Return the sources of those that are only symbolic links there."""
    symbolic = {}
    names = [name for name, entry in entries.items() if entry.is_file and not is_private(name, entry)]
    # Small files near the top are edited most often.
    names.sort(key=lambda name: (name.count("/"), entries[name].size_bytes))
    room_bytes = COPIED_BYTES
    can_clone = True
    for number, name in enumerate(names):
        source = entries[name].source
        entry = entries[name]._replace(source=f"{number:x}")
        target = f"{folder}/{entry.source}"
        fits = entry.size_bytes + _PER_FILE_BYTES <= room_bytes and os.access(source, os.R_OK)
        can_clone = can_clone and copying.clone(source, target)
        try:
            if can_clone:
                entries[name] = _as_copied(entry._replace(kind="clone"), target)
            elif fits:
                shutil.copy2(source, target)
                entries[name] = _as_copied(entry._replace(kind="copy"), target)
                room_bytes -= entry.size_bytes + _PER_FILE_BYTES
            else:
                if not copying.link(source, target):
                    symbolic[name] = entry.source
                entries[name] = entry
        except FileNotFoundError:  # it has just been removed
            del entries[name]
    return symbolic


def _as_copied(entry: Entry, copy: str) -> Entry:
    """Return an entry with the version of its copy, since the file may have changed after the scan."""
    return Entry.of(copy)._replace(kind=entry.kind, source=entry.source)


class _Scan:
    """Lists a project. If it is too large, the largest directories at its top are left out as a whole."""

    def __init__(self, project: Path, area: Area) -> None:
        self._project = project
        self._ours = {str(area.path.parent), str(settings.read().home)} - {str(project)}
        self._is_home = is_shared(str(project))

    def entries(self) -> dict[str, Entry]:
        entries = dict(self._listing(""))
        walks = {name: self._below(name) for name, entry in entries.items() if entry.kind == "folder"}
        found: dict[str, dict[str, Entry]] = {name: {} for name in walks}
        sizes = sorted((0, name) for name in walks)
        room = MOST_ENTRIES
        while sizes and room > 0:  # always continue with the smallest
            size, top = heapq.heappop(sizes)
            item = next(walks[top], None)
            if item is None:
                entries |= found[top]
                continue
            name, entry = item
            found[top][name] = entry
            cost = _FOLDER_ENTRIES if entry.kind == "folder" else 1
            room -= cost
            heapq.heappush(sizes, (size + cost, top))
        return entries | {top: Entry("large", source=str(self._project / top)) for _, top in sizes}

    def _below(self, top: str) -> Iterator[tuple[str, Entry]]:
        waiting = deque([top])
        while waiting:
            for name, entry in self._listing(f"{waiting.popleft()}/"):
                yield name, entry
                if entry.kind == "folder":
                    waiting.append(name)

    def _listing(self, prefix: str) -> Iterator[tuple[str, Entry]]:
        folder = f"{self._project}/{prefix}"
        with contextlib.suppress(FileNotFoundError):  # it has just been removed
            for last in filter(is_users_name, os.listdir(folder)):  # noqa: PTH208 - strings are faster
                with contextlib.suppress(FileNotFoundError):
                    path = folder + last
                    entry = Entry.of(path)
                    if entry.kind == "folder" and self._is_shared(path):
                        entry = Entry("shared", source=path)
                    yield prefix + last, entry

    def _is_shared(self, path: str) -> bool:
        """Return whether a directory belongs to a tool, or cannot be listed."""
        folder = Path(path)
        if folder.name in _OF_TOOLS or path in self._ours or not os.access(path, os.R_OK | os.X_OK):
            return True
        if self._is_home and folder.parent == self._project and folder.name.startswith((".", "Library")):
            return True
        return any(os.path.lexists(folder / name) for name in ENVIRONMENTS)


def is_private(name: str, entry: Entry) -> bool:
    """Return whether a file may hold credentials. The baseline lacks it, so jobs read the original."""
    if entry.kind != "link" or entry.size_bytes > _CREDENTIAL_BYTES:
        return False
    return "/." in f"/{name}" or is_credential(name) or may_be_credential(name.rpartition("/")[2])


def is_users_name(last: str) -> bool:
    """Return whether an entry of a directory is neither cached bytecode nor a temporary file of ours."""
    return last != "__pycache__" and not last.startswith((LINK_PREFIX, ".nfs"))
