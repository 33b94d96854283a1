"""The tree of an owner's job, which has its version of all the owner's projects."""

# ruff: noqa: PTH116, PTH120 - strings are faster than `pathlib`, and a data set has many files
from __future__ import annotations

import contextlib
import os
import posixpath
import shutil
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Final

from lakeshore.base import copying
from lakeshore.base.file_version import FileVersion
from lakeshore.base.text import some
from lakeshore.outputs.tree_area import TreeArea
from lakeshore.planes.place import machine_id
from lakeshore.shipping.hidden import INCLUDE_FILE
from lakeshore.shipping.linked_data import Link, is_below
from lakeshore.shipping.manifest import Manifest
from lakeshore.shipping.own_folders.appends import Use
from lakeshore.shipping.own_folders.baseline import COPIED_BYTES, Baseline, Entry, is_users_name
from lakeshore.shipping.own_folders.layout import (
    Area,
    Change,
    JobFolder,
    Record,
    discard,
    read_data,
    write_data,
)
from lakeshore.shipping.own_folders.tree import Tree
from lakeshore.shipping.placed_files import adopt_written
from lakeshore.shipping.returned import free_name, state_of
from lakeshore.tracking.accesses import OWN_TREE

_MOST_INSIDE: Final = 20_000
_MOST_OUTSIDE: Final = 1000
"""The most entries below one directory of the job's project, and below all other directories together."""
_PER_FILE_BYTES: Final = 64 * 1024
"""Each copy also counts as this size, which limits their number."""


class PlacedJob(JobFolder):
    """The directory of a job whose tree is in a `place`.

    Attributes
    ----------
    parent : str or None
        The job that has submitted it.
    machine : str
        The machine of its last attempt.
    left : dict
        The `state_of` each path that its attempts have changed in the projects.
    inputs : set of str
        The logs and tables whose first version was sent with it, and was not that of the projects.
    """

    def __init__(self, area: TreeArea, name: str, record: Record, place: Path, parent: str | None) -> None:
        super().__init__(Area(area.path), name, record)
        self.place = place
        self.parent = parent
        self.machine = machine_id()
        self.tree = place / OWN_TREE
        self.own = Path(f"{self.tree}{record.project}")
        self.left: dict[str, str] = {}
        self.inputs: set[str] = set()

    @classmethod
    def read(cls, area: TreeArea, name: str) -> PlacedJob | None:
        """Return the directory of a job, or None if the job has not started here."""
        found = Area(area.path).job(name)
        place = area.place_of(name)
        if found is None or place is None:
            return None
        facts = read_data(found.path / "facts")
        job = cls(area, name, found.record, place, facts.get("parent"))
        job.machine = facts.get("machine", job.machine)
        job.left = facts.get("left", {})
        job.inputs = set(facts.get("inputs", ()))
        return job

    @property
    def is_swept(self) -> bool:
        """Whether it is a cell of a sweep, whose jobs share a baseline."""
        return bool(self.record.sweep)

    @property
    def baseline(self) -> Path:
        """The directory of its baseline."""
        return self.area.baseline(self.record.sweep) if self.is_swept else self.path / "baseline"

    @property
    def company(self) -> Path:
        """A file that exists if other jobs of the owner have run at the same time."""
        return self.path / "company"

    def reload_left(self) -> None:
        """Take account of the rows that another job has merged for this one. See `merge_fetched_rows`."""
        self.left = read_data(self.path / "facts").get("left", self.left)

    def save_facts(self) -> None:
        """Store what the record lacks."""
        facts = {"parent": self.parent, "machine": self.machine, "left": self.left}
        write_data(self.path / "facts", {**facts, "inputs": sorted(self.inputs)})
        draft = self.path / "place.new"
        draft.unlink(missing_ok=True)
        draft.symlink_to(self.place)
        draft.replace(self.path / "place")


class OwnerTree(Tree):
    """The files of one job.

    Attributes
    ----------
    opened : set of str or None
        The linked files that were written through this tree, or None if that is not known.
    unkept : set of str
        The linked files that this job may have changed in place.
    disturbed : set of str
        Those that another job has changed in place.
    """

    job: PlacedJob

    def __init__(self, job: PlacedJob, baseline: Baseline) -> None:
        super().__init__(job, baseline)
        self.entries = without_covered(self.entries)
        self.opened: set[str] | None = None
        self.disturbed: set[str] = set()

    def changes(self) -> dict[str, Change]:
        """Return what the job has done so far."""
        for name in self.entries:
            adopt_written(f"{self.job.own}/{name}")
        found = ((name, self.change_of(name)) for name in sorted({*self.entries, *self._names()}))
        return {name: change for name, change in found if change is not None}

    def link_to_project(self, name: str, use: Use) -> None:
        """Replace a path with a link to the shared version. A newer one of the job's parent replaces that."""
        entry = self.entries.get(name)
        shared = self.job.project / name
        if self.job.parent is not None and entry is not None and entry.is_file and shared.is_file():
            is_newer = entry.modified_ns > shared.stat().st_mtime_ns
            if is_newer and use not in self.appends.uses_of(name):
                shared.rename(free_name(shared))
                copying.put(Path(self.baseline.source_of(entry)), shared)
        super().link_to_project(name, use)

    def is_linked(self, name: str) -> bool:
        """Return whether a file is still a link, to the project's or to data that the job reads in place."""
        entry = self.entries.get(name)
        if entry is not None and entry.kind == "symlink" and name in self.job.record.sent:
            path = self.job.own / name
            return state_of(path) == entry.source and path.is_file()
        return super().is_linked(name)

    def _parents(self) -> Iterator[tuple[Path, Path]]:
        return iter(())  # no relative path of a submitter leads out of the projects

    def _is_original(self, name: str, entry: Entry) -> bool:
        try:
            own = FileVersion.of((self.job.own / name).stat()).portable
            kept = FileVersion.of(Path(self.baseline.source_of(entry)).stat()).portable
        except OSError:
            return self.is_linked(name)
        if str(own) == entry.state or own != kept:
            return str(own) == entry.state
        is_of_other_job = self.opened is not None and name not in self.opened and self.job.company.exists()
        (self.disturbed if is_of_other_job else self.unkept).add(name)
        return is_of_other_job

    def _notes(self) -> Iterator[str]:
        return super()._notes() if self.job.is_swept else iter(())


def take_links(manifest: Manifest, note: Callable[[str], None], *, is_near: bool) -> dict[str, Link]:
    """Return the links that this worker can follow, and remove what they provide from the manifest."""
    given = {name: Link(*fields[: len(Link._fields)]) for name, fields in manifest.in_place.items()}
    if not given:
        return {}
    links = {name: link for name, link in given.items() if is_near and _leads_to_data(link)}
    changed = set(_changed(links))
    links = {name: link for name, link in links.items() if name not in changed or name not in manifest.files}
    unusable = given.keys() - links.keys() - manifest.files.keys()
    if lacking := sorted(name for name in unusable if not is_below(name, manifest.left)):
        note(
            f"{some(lacking)} was not sent, because the workers at that time could read it through your "
            "link, but this worker cannot. Submit the job again. If that does not help, add the link's path "
            f"to the file {INCLUDE_FILE}, so that the data is sent"
        )
    if newer := sorted(changed & links.keys()):
        note(f"the job reads {some(newer)} through your link, and it has changed since the submission")
    folders = {name for name, link in links.items() if link.is_folder}
    for entries in (manifest.files, manifest.listed, manifest.left):
        for name in [name for name in entries if is_below(name, links)]:
            del entries[name]
    for names in (manifest.folders, manifest.partial, manifest.unlisted, manifest.hidden, manifest.absent):
        names[:] = [name for name in names if not is_below(name, links)]
    for name in folders_of(links) - folders_of(unusable):  # they were too large to send
        manifest.left.pop(name, None)
    manifest.folders += [posixpath.dirname(name) or "." for name in folders]
    return {name: link for name, link in links.items() if not is_below(posixpath.dirname(name), folders)}


def _leads_to_data(link: Link) -> bool:
    try:
        is_same_place = os.stat(os.path.dirname(link.target)).st_ino == link.inode
    except OSError:
        return False
    return is_same_place and os.access(link.target, os.R_OK | (os.X_OK if link.is_folder else 0))


def _changed(links: Mapping[str, Link]) -> Iterator[str]:
    for name, link in links.items():
        found = os.stat(link.target)
        if (found.st_size, found.st_mtime) != (link.size_bytes, link.modified_at):
            yield name


def entries_for(
    links: Mapping[str, Link], present: Mapping[str, Entry], note: Callable[[str], None]
) -> dict[str, Entry]:
    """Return the entries for some links. As with a sent file, a later version from an earlier job stays."""
    entries = {}
    for name, link in links.items():
        found = present.get(name)
        if found is None or not found.is_file or found.modified_ns / 1e9 <= link.modified_at:
            # Without a size, it would be copied as soon as the job names it.
            entries[name] = Entry("symlink", max(1, link.size_bytes), source=link.target)
    with_files = folders_of(name for name, entry in present.items() if entry.is_file)
    if covered := [link.target for name, link in links.items() if name in with_files]:
        note(
            f"the job reads {some(covered)} where it is, without the files that earlier jobs wrote there on "
            "the worker. To use those, fetch them first"
        )
    return entries


def without_covered(entries: dict[str, Entry]) -> dict[str, Entry]:
    """Drop what lies below a symbolic link. Creating it would change the directory that the link leads to."""
    covering = {name for name in folders_of(entries) if name in entries and entries[name].kind == "symlink"}
    if not covering:
        return entries
    return {name: entry for name, entry in entries.items() if not is_below(posixpath.dirname(name), covering)}


def folders_of(names: Iterable[str]) -> set[str]:
    """Return the directories above some paths."""
    folders: set[str] = set()
    for name in names:
        folder = name.rpartition("/")[0]
        while folder and folder not in folders:
            folders.add(folder)
            folder = folder.rpartition("/")[0]
    return folders


class Listing:
    """Lists the owner's `projects`, or their version in the tree `source`.

    Parameters
    ----------
    needed : container of str
        The directories that are listed whatever their size.
    top : str
        The top of the job's project.
    """

    def __init__(self, projects: Path, source: Path, needed: Container[str], top: str) -> None:
        self._projects = projects
        self._source = source
        self._needed = needed
        self._inside = f"{top}/"

    def entries(self) -> dict[str, Entry]:
        """Return the entries by their names, each after its directory."""
        entries: dict[str, Entry] = {}
        outside = []
        waiting = deque([""])
        while waiting:
            for name, entry in self._level(waiting.popleft(), None).items():
                entries[name] = entry
                if entry.kind != "folder":
                    continue
                if name in self._needed:
                    waiting.append(f"{name}/")
                elif name.startswith(self._inside):
                    entries |= self._below(name, _MOST_INSIDE)
                else:
                    outside.append(name)
        room = _MOST_OUTSIDE
        for name in reversed(outside):  # the nearest come first
            found = self._below(name, max(room, 0))
            entries |= found
            room -= len(found)
        return entries

    def _below(self, top: str, most: int) -> dict[str, Entry]:
        """Return what a directory contains. If that is too much, all jobs share its subdirectories."""
        first = self._level(f"{top}/", most + 1)
        if len(first) > most:
            return {top: self._large(top)}
        found = dict(first)
        waiting = deque(name for name, entry in first.items() if entry.kind == "folder")
        subfolders = list(waiting)
        while waiting:
            level = self._level(f"{waiting.popleft()}/", most + 1)
            found |= level
            if len(found) > most:
                return first | {name: self._large(name) for name in subfolders}
            waiting += (name for name, entry in level.items() if entry.kind == "folder")
        return found

    def _large(self, name: str) -> Entry:
        return Entry("large", source=f"{self._source}/{name}")

    def _level(self, prefix: str, most: int | None) -> dict[str, Entry]:
        found = {}
        with contextlib.suppress(OSError), os.scandir(f"{self._source}/{prefix}") as listing:
            for each in islice((each for each in listing if is_users_name(each.name)), most):
                with contextlib.suppress(FileNotFoundError):  # it has just been removed
                    name = prefix + each.name
                    entry = Entry.of(each.path)
                    is_shared = entry.kind == "symlink" and entry.source == f"{self._projects}/{name}"
                    found[name] = entry._replace(kind="shared") if is_shared else entry
        return found


def keep_baseline(entries: Mapping[str, Entry], path: Path) -> Baseline:
    """Replace the baseline at a path. Unlike that of a sweep, it never refers to the present files."""
    draft = path.with_suffix(".new")
    discard(draft)
    draft.mkdir(parents=True)
    kept = dict(entries)
    names = [name for name, entry in entries.items() if entry.is_file]
    # Small files near the top are written most often.
    names.sort(key=lambda name: (name.count("/"), entries[name].size_bytes))
    room_bytes = COPIED_BYTES
    can_clone = True
    for number, name in enumerate(names):
        source = entries[name].source
        target = f"{draft}/{number:x}"
        entry = entries[name]._replace(kind="link", source=f"{number:x}")
        try:
            can_clone = can_clone and copying.clone(source, target)
            if can_clone:
                entry = entry._replace(kind="clone")
            elif entry.size_bytes + _PER_FILE_BYTES <= room_bytes and os.access(source, os.R_OK):
                shutil.copy2(source, target)
                entry = Entry.of(target)._replace(kind="copy", source=entry.source)
                room_bytes -= entry.size_bytes + _PER_FILE_BYTES
            elif not copying.link(source, target):
                copying.detach(Path(target))
            kept[name] = entry
        except FileNotFoundError:  # it has just been removed
            del kept[name]
    write_data(draft / "index", kept)
    discard(path)
    draft.rename(path)
    return Baseline(path, kept)


def with_full_sources(baseline: Baseline, names: Iterable[str]) -> dict[str, Entry]:
    """Return some entries of a baseline in a form that is valid outside it."""
    entries = {name: baseline.entries[name] for name in names if name in baseline.entries}
    return {
        name: entry._replace(source=baseline.source_of(entry)) if entry.is_file else entry
        for name, entry in entries.items()
    }
