"""`Attempt`: build the tree of an owner's job, and take it down when its last process leaves."""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import IO, NamedTuple

from lakeshore.base.posix import lock_if_free
from lakeshore.outputs import rows
from lakeshore.outputs.location import hashed
from lakeshore.outputs.owner_folders import OwnerFolder
from lakeshore.outputs.tree_area import TreeArea
from lakeshore.planes.place import is_this_machine
from lakeshore.shipping.own_folders import publishing
from lakeshore.shipping.own_folders.appends import Appends
from lakeshore.shipping.own_folders.baseline import Baseline, Entry, created_by, leave_out
from lakeshore.shipping.own_folders.layout import KEPT_DAYS, Area, Record, discard
from lakeshore.shipping.own_folders.running import SweptJob, undone_in
from lakeshore.shipping.owner_trees import listing, places, programs
from lakeshore.shipping.owner_trees.leaving import Leaving
from lakeshore.shipping.owner_trees.tree import OwnerTree, PlacedJob


class Start(NamedTuple):
    """The entries that a job would start with, the names of those that were sent, and its links to data."""

    entries: dict[str, Entry]
    sent: set[str]
    links: dict[str, Entry]


class Ending(NamedTuple):
    """The file that has the job's version of each path that it has written, and the results of `Leaving`."""

    sources: dict[str, Path]
    problems: Mapping[str, str]
    contested: list[str]


class Attempt:
    """One process of a job. Its ranks share a tree. Call its methods within a `turn`."""

    def __init__(self, owners: OwnerFolder, id: str, parent: str | None, swept: SweptJob | None) -> None:
        self.area = TreeArea(owners.path)
        self._owners = owners
        self._name = hashed(id)
        self._parent = None if parent is None else hashed(parent)
        self._swept = swept
        self._claim: IO[str] | None = None

    @contextlib.contextmanager
    def turn(self) -> Iterator[None]:
        """Keep the owner's other jobs from starting or ending. First finish for those that were killed."""
        self.area.running.mkdir(parents=True, exist_ok=True)
        with (self.area.path / "turn").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            try:
                for file in sorted(self.area.running.iterdir(), key=os.path.getmtime):
                    with contextlib.suppress(OSError):  # the next turn tries again
                        self._finish_if_killed(file)
                yield
            finally:
                fcntl.flock(lock, fcntl.LOCK_UN)  # a forked process may have the descriptor too

    def _finish_if_killed(self, file: Path) -> None:
        with file.open("r+") as claim:
            if not lock_if_free(claim):
                return
            job = PlacedJob.read(self.area, file.name)
            if job is not None and not is_this_machine(job.machine):  # its locks may not be visible here
                return
            if job is not None and job.record.state != "new":
                tree = OwnerTree(job, Baseline.read(job.baseline))
                programs.note_uses_so_far(tree)
                self._finish(tree, has_succeeded=False)
                _shrink(tree)
            file.unlink()

    def source(self) -> Path:
        """Return the directory whose files the job starts with."""
        return self._folder_of(self._parent)

    def _folder_of(self, parent: str | None) -> Path:
        """Return the tree of a job's parent, if that is running here, and otherwise the projects."""
        job = None if parent is None else PlacedJob.read(self.area, parent)
        is_running = job is not None and job.record.state == "running" and job.own.is_dir()
        return job.own if job is not None and is_running else self._owners.projects

    def build(self, start: Callable[[], Start], remembered: str | None) -> OwnerTree:
        """Return the job's tree. `remembered` is the name of its place on any machine."""
        job = PlacedJob.read(self.area, self._name)
        if job is not None and job.record.state == "running" and job.own.is_dir():  # by another rank
            self._join()
            return OwnerTree(job, Baseline.read(job.baseline))
        job = self._placed(job, remembered)
        present = start()
        baseline = _renewed(job, present) if self._swept is None else _of_sweep(job, present)
        unchanged = present.sent - job.record.changes.keys()
        job.inputs |= {name for name in unchanged if rows.has_suffix(name, rows.LOGS)}
        job.record.sent |= present.links  # not in the baseline, which the jobs of a sweep share
        if self._swept is not None and job.record.state == "new":
            job.record.undone = undone_in(self._swept, OwnerTree(job, baseline).entries)
        tree = OwnerTree(job, baseline)
        job.company.unlink(missing_ok=True)
        job.save_facts()
        try:
            tree.build()
        except BaseException:
            discard(job.tree)  # a part of a tree must not look like the job's deletions
            raise
        self._join()
        return tree

    def _placed(self, earlier: PlacedJob | None, remembered: str | None) -> PlacedJob:
        if not places.has_one(self.area):  # which is rare enough
            self._discard_old()
        last = None if remembered is None else self.area.places / Path(remembered).name
        place = places.choose(self.area, self._owners.projects, last if earlier is None else earlier.place)
        if earlier is None or earlier.record.state in ("new", "succeeded"):
            discard(self.area.jobs / self._name)
            return PlacedJob(self.area, self._name, self._new_record(), place, self._parent)
        job = PlacedJob(self.area, self._name, earlier.record, place, self._parent)
        job.record.state = "stopped"
        job.left = earlier.left
        job.inputs = earlier.inputs & earlier.record.changes.keys()  # it gets the present others
        return job

    def _new_record(self) -> Record:
        projects = str(self._owners.projects)
        if self._swept is None:
            return Record(projects, "", [])
        members = self._swept.members
        if members is None:
            return Record(projects, self._name, [self._name])
        return Record(projects, hashed(members.first), list(map(hashed, members.reused + members.ids())))

    def _join(self) -> None:
        names = [file.name for file in self.area.running.iterdir() if file.name != self._name]
        for name in [*names, self._name] if names else ():
            with contextlib.suppress(FileNotFoundError):  # it has been pruned
                (self.area.jobs / name / "company").touch()
        # It stays empty, since a resumed job takes any open file with new data for its earlier attempt's.
        self._claim = (self.area.running / self._name).open("w")
        fcntl.flock(self._claim, fcntl.LOCK_SH)

    def _discard_old(self) -> None:
        running = filter(None, (PlacedJob.read(self.area, file.name) for file in self.area.running.iterdir()))
        in_use = {path for job in running for path in (job.path, job.baseline)}
        oldest = time.time() - KEPT_DAYS * 86400
        for folder in {*self.area.jobs.glob("*"), *self.area.path.glob("baselines/*")} - in_use:
            if folder.stat().st_mtime < oldest:
                discard(folder)

    def leave(self, tree: OwnerTree, *, has_succeeded: bool) -> Ending:
        """End this process's use of the tree. While other ranks are being stopped, it stays as it is."""
        assert self._claim is not None
        job = tree.job
        with self._claim as claim:
            try:
                if not lock_if_free(claim):
                    job.record.changes = tree.changes()
                    return Ending({name: job.own / name for name in _files_of(job)}, {}, [])
                ending = self._finish(tree, has_succeeded=has_succeeded)
                (self.area.running / self._name).unlink()
            finally:
                fcntl.flock(claim, fcntl.LOCK_UN)  # a forked process may have the descriptor too
        if has_succeeded:
            places.reuse(self.area, job.place)
        return ending

    def abandon(self, tree: OwnerTree, error: OSError) -> Ending:
        """Return the ending of a job that could not `leave`. Its tree has its files, or leads to them."""
        if self._claim is not None:
            self._claim.close()
        job = tree.job
        if job.record.state == "running":
            job.record.changes = tree.changes()
        names = _files_of(job)
        problems = dict.fromkeys(names, error.strerror or str(error))
        return Ending({name: job.own / name for name in names}, problems, [])

    def _finish(self, tree: OwnerTree, *, has_succeeded: bool) -> Ending:
        job = tree.job
        tree.appends = Appends(job)  # with the uses of all ranks
        if (job.path / "failure").exists():  # the file is gone from the tree, which is not the job's work
            _forgive_removals(tree)
        if job.record.state == "running" and job.own.is_dir() and not job.own.is_symlink():
            tree.finish(has_succeeded=has_succeeded)
        sources = {name: job.kept / name for name in _files_of(job)}
        if job.is_swept:
            problems = publishing.publish(tree)
            appended = (name for name in sources if job.record.changes[name].kind == "appended")
            return Ending(sources | {name: job.project / name for name in appended}, problems, [])
        target = self._folder_of(job.parent)
        job.reload_left()
        leaving = Leaving(tree, target)
        leaving.run(self._owners.path / "discarded" / job.id)
        job.save_facts()
        sources |= {name: target / name for name in leaving.merged}
        return Ending(sources, leaving.problems, leaving.contested)

    def clean_up(self, tree: OwnerTree) -> None:
        """Delete what no retry needs, once the job's files are stored."""
        job = tree.job
        if (self.area.running / self._name).exists():
            return
        if job.record.state != "succeeded":
            _shrink(tree)
            return
        tree.appends.clean_up()
        discard(job.originals)
        if job.is_swept:
            return
        discard(job.path)
        if job.record.changes:  # this tells a requeued job from one that a worker of 0.5.0 has started
            job.path.mkdir()


def _files_of(job: PlacedJob) -> list[str]:
    return [name for name, change in job.record.changes.items() if change.kind in ("written", "appended")]


def _forgive_removals(tree: OwnerTree) -> None:
    """Make a tree forget the linked files that it lacks, so that later jobs still find them."""
    for name, entry in list(tree.entries.items()):
        if entry.kind == "link" and not os.path.lexists(tree.job.own / name):
            del tree.entries[name]


def _shrink(tree: OwnerTree) -> None:
    """Keep only the first versions of the paths that a job has changed. A retry gets the present others."""
    job = tree.job
    if not job.is_swept:
        listing.keep(listing.with_full_sources(tree.baseline, job.record.changes), job.baseline)
        discard(job.originals)


def _renewed(job: PlacedJob, present: Start) -> Baseline:
    """Return a baseline with the present files, except for those that earlier attempts have changed."""
    changes = job.record.changes
    for name, change in list(changes.items()):
        if change.kind == "folder" and present.entries.get(name, Entry("link")).kind == "folder":
            del changes[name]
    entries = {name: entry for name, entry in present.entries.items() if not _is_within(name, changes)}
    first = listing.with_full_sources(Baseline.read(job.baseline), changes)
    return listing.keep(entries | first, job.baseline)


def _is_within(name: str, names: Mapping[str, object]) -> bool:
    return bool(names) and (name in names or any(map(names.__contains__, listing.folders_of([name]))))


def _of_sweep(job: PlacedJob, present: Start) -> Baseline:
    """Return the baseline of a sweep. A job adds what only it was sent, as when a file's name is swept."""
    area = Area(job.area.path)
    if not job.baseline.exists():
        entries = dict(present.entries)
        placed = area.placed()
        leave_out(created_by(job.record.members, area, placed), entries, placed)
        listing.keep(entries, job.baseline)
    os.utime(job.baseline)  # so that it does not count as old
    baseline = Baseline.read(job.baseline)
    if job.record.state == "new":
        own = {name: entry for name, entry in present.entries.items() if name in present.sent}
        lacking = {name: entry for name, entry in own.items() if _differs(baseline.entries.get(name), entry)}
        sent = listing.keep(lacking, job.path / "sent")
        job.record.sent = listing.with_full_sources(sent, sent.entries)
    return baseline


def _differs(known: Entry | None, entry: Entry) -> bool:
    if known is None:
        return True
    return known.kind != "folder" and entry.kind != "symlink" and known.state != entry.state
