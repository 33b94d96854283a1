"""This machine's records of the files that have come back from hosts. They outlive a kernel.

A file that has not been downloaded yet is *pending*. In its place is a symbolic link that leads nowhere. So
no program can read an outdated version, a listing shows the file, and ``ls -l`` shows how to get it.
``%load_ext lakeshore`` imports this module, so it must stay light.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import stat
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, Self

from lakeshore import settings
from lakeshore.base import posix
from lakeshore.base.file_version import FileVersion
from lakeshore.planes.place import short_id
from lakeshore.shipping.file_versions import local_content
from lakeshore.wire.content import size_of

if TYPE_CHECKING:
    from lakeshore.operations.stored import StoredFacts, Written
    from lakeshore.planes.contract import JobRow
    from lakeshore.shipping.manifest import Discarded

LINK_PREFIX: Final = ".lakeshore-"
ABSENT: Final = ""
SMALL_BYTES: Final = 16 * 1024 * 1024
SMALL_TOTAL_BYTES: Final = 128 * 1024 * 1024
"""The limits for each file that is downloaded as soon as its job has finished, and for all of them."""
_MOST_FORMER: Final = 10
"""How many of a file's former versions are remembered. Each machine may have another of them."""

Local = Literal["current", "replaceable", "unsent", "own", "outside"]
"""What is at a local path: the host's new version, nothing or a version that the host has had, an older
version that it never got, the user's own work, or a place beyond the project that the user has not shared."""


def state_of(path: str | Path) -> str:
    """Return a text that changes when a file is edited, replaced or removed. That of a link is its target."""
    try:
        found = os.lstat(path)
        if stat.S_ISLNK(found.st_mode):
            return str(Path(path).readlink())
    except OSError:
        return ABSENT
    return str(FileVersion.of(found).portable)


def real_place(path: str | Path) -> str:
    """Return an absolute path in which all links are followed, except one in the last component."""
    folder, last = os.path.split(path)
    return str(Path(os.path.realpath(folder), last))


class Origin(NamedTuple):
    """The job that a file comes from: its plane, its id, when it finished, and its directory on the host."""

    url: str
    job: str
    finished_at: float
    folder: str

    @classmethod
    def of(cls, row: JobRow, stored: StoredFacts) -> Self:
        """Return the origin of a job's files."""
        from lakeshore.shipping.standby import source_of

        return cls(source_of(stored.plane) or "", stored.id, row["finished_at"] or 0.0, stored.folder or "")


class HostFile(NamedTuple):
    """A file that a job wrote, which belongs in the local directory `project`."""

    origin: Origin
    project: str
    name: str
    size_bytes: int
    modified_ns: int
    is_stored: bool

    @property
    def path(self) -> str:
        """The file's place on this machine."""
        return real_place(Path(self.project, self.name))

    @property
    def link(self) -> str:
        """The target of the link that stands for the file while it is pending."""
        return f"{LINK_PREFIX}{short_id(self.name)} (to download, run %lakeshore fetch {self.origin.job})"


class _Result(NamedTuple):
    """The job that last wrote or removed a file, and the local file's `state_of` as a result."""

    origin: Origin
    state: str


class Returned:
    """What jobs on hosts have done to the files of a local directory. Names are relative to it."""

    def __init__(self, project: Path) -> None:
        self.project = project
        self._file = _folder() / f"{short_id(str(project))}.json"
        self.results = {name: _Result(Origin(*origin), state) for name, (origin, state) in _read(self._file)}
        self._unsaved: dict[str, _Result] = {}
        self._former_file = self._file.with_suffix(".former")
        self._replaced: list[tuple[str, Origin]] = []

    def is_unchanged(self, name: str, *, on: str | None = None) -> bool:
        """Return whether a local path is as a job `on` some plane has left it: a file, pending or removed."""
        latest = self.results.get(name)
        if latest is None or on not in (None, latest.origin.url):
            return False
        return latest.state == state_of(self.project / name)

    def compare(self, name: str, file: Written | None, sent: str | None) -> Local:
        """Compare a local path with the `file` that a job has left, and with the content that was `sent`."""
        path = self.project / name
        state = state_of(path)
        if not os.path.exists(path):  # noqa: PTH110 - it raises no error
            return "replaceable" if state == ABSENT or state.startswith(LINK_PREFIX) else "own"
        if file is not None and state == f"{file.size_bytes} {file.modified_ns}":
            return "current"
        if file is not None and _has_content(path, file.content):
            return "current"
        if self.is_unchanged(name) or _has_content(path, sent):
            return "replaceable"
        return "own"

    def has_seen(self, name: str, origin: Origin) -> bool:
        """Return whether the version of this job, or that of a later one, has already arrived."""
        latest = self.results.get(name)
        if latest is None or latest.origin.url != origin.url:  # the clocks of two hosts do not compare
            return False
        return latest.origin.finished_at >= origin.finished_at

    def note(self, name: str, origin: Origin) -> None:
        """Record that the present state of a local path comes from a job."""
        latest = _Result(origin, state_of(self.project / name))
        before = self.results.get(name)
        if before is not None and before.origin.job != origin.job and before.origin.url.startswith("http"):
            self._replaced.append((name, before.origin))
        self.results[name] = latest
        self._unsaved[name] = latest

    def save(self) -> None:
        """Store what was noted, and keep what other kernels have stored meanwhile."""
        if self._unsaved:
            _write(self._file, dict(_read(self._file)) | self._unsaved)
            self._unsaved = {}
        if self._replaced:
            former = dict(_read(self._former_file))
            for name, origin in self._replaced:
                versions = [*former.get(name, ()), [origin.finished_at, origin.job]]
                former[name] = sorted(versions)[-_MOST_FORMER:]
            _write(self._former_file, former)
            self._replaced = []

    def discarded(self) -> dict[str, Discarded]:
        """Return the paths that the user has deleted, or has replaced with the version of an earlier job."""
        from lakeshore.shipping.manifest import Discarded

        former = dict(_read(self._former_file))
        found = {}
        for name, (origin, _) in self.results.items():
            # The copy of a running job's file says nothing about the versions that the job writes later.
            versions = [each for each in former.get(name, ()) if origin.job != f"{each[1]} (running)"]
            if _is_deleted(f"{self.project}/{name}"):
                found[name] = Discarded([origin.job, *(job for _, job in versions)], is_deleted=True)
            elif later := [job for finished_at, job in versions if finished_at > origin.finished_at]:
                found[name] = Discarded(later, is_deleted=False)
        folders = {folder.as_posix() for name in found for folder in Path(name).parents}
        for name in sorted(folders - found.keys()):
            if _is_deleted(f"{self.project}/{name}"):
                found[name] = Discarded([], is_deleted=True)
        return found


def _is_deleted(path: str) -> bool:
    try:
        os.lstat(path)
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def _has_content(path: Path, content: str | None) -> bool:
    if not content:
        return False
    return path.stat().st_size == size_of(content) and local_content(path) == content


def pending_list() -> Path:
    """Return the file that lists the pending files. It only exists while there are some, or any holds."""
    return _folder() / "pending.json"


def has_pending() -> bool:
    """Return whether any file may be pending."""
    try:
        return os.access(pending_list(), os.F_OK)
    except ValueError:  # an invalid setting, which must not stop a plain cell
        return False


def read_pending() -> dict[str, HostFile]:
    """Return the files whose links are still in place, by their local paths."""
    files = {path: HostFile(Origin(*origin), *rest) for path, (origin, *rest) in _read(pending_list())}
    return {path: file for path, file in files.items() if state_of(path) == file.link}


def update_pending(new: Sequence[HostFile] = ()) -> None:
    """Add files whose links are in place, and forget those whose links are gone."""
    files = read_pending() | {file.path: file for file in new if state_of(file.path) == file.link}
    if files or (_folder() / "holds").exists():  # see `lakeshore.shipping.holds`
        _write(pending_list(), files)
    else:
        pending_list().unlink(missing_ok=True)


def _folder() -> Path:
    return settings.home() / "returned"


def _read(file: Path) -> list[tuple[str, Any]]:
    # Without its record, a file counts as the user's own, which is the safe side.
    with contextlib.suppress(OSError, ValueError):
        return list(json.loads(file.read_bytes()).items())
    return []


def _write(file: Path, records: Mapping[str, Any]) -> None:
    file.parent.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    file.parent.mkdir(exist_ok=True)
    posix.write_atomically(file, json.dumps(records).encode(), suffix=f".{os.getpid()}")


def names_by_reason(problems: Mapping[str, str]) -> dict[str, list[str]]:
    """Group the names of files by what went wrong with them."""
    names = defaultdict[str, list[str]](list)
    for name, why in problems.items():
        names[why].append(name)
    return names


@contextlib.contextmanager
def noting_problem(problems: dict[str, str], name: str) -> Iterator[None]:
    """Record an `OSError` in the block as the problem of a file, and continue after the block."""
    try:
        yield
    except OSError as error:
        problems[name] = error.strerror or str(error)


def free_name(path: Path) -> Path:
    """Return a hidden name for the user's version of a file, which no earlier version has."""
    numbers = itertools.chain([""], (f"{n}-" for n in itertools.count(2)))
    places = (path.with_name(f".changed-{number}{path.name[:200]}") for number in numbers)
    return next(place for place in places if not os.path.lexists(place))
