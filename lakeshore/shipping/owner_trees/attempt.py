"""`Attempt`: build the tree of an owner's job, and take it down when its last process leaves."""

from __future__ import annotations

import contextlib
import copy
import fcntl
import os
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import IO, Final, NamedTuple, cast

from lakeshore.base import copying
from lakeshore.base.posix import lock_if_free
from lakeshore.ids import new_id
from lakeshore.outputs import rows
from lakeshore.outputs.location import hashed
from lakeshore.outputs.owner_folders import OwnerFolder
from lakeshore.outputs.tree_area import TreeArea
from lakeshore.planes.place import is_this_machine, short_id
from lakeshore.shipping.moved_paths import Move
from lakeshore.shipping.own_folders import publishing
from lakeshore.shipping.own_folders.appends import RESULTS, Appends, Use
from lakeshore.shipping.own_folders.baseline import Baseline, Entry, created_by, leave_out
from lakeshore.shipping.own_folders.layout import Area, Change, Record, discard
from lakeshore.shipping.own_folders.paths import own_move, own_path, project_path
from lakeshore.shipping.own_folders.publishing import is_vacant
from lakeshore.shipping.own_folders.running import SweptJob, undone_in
from lakeshore.shipping.owner_trees.tree import (
    OwnerTree,
    PlacedJob,
    folders_of,
    keep_baseline,
    with_full_sources,
)
from lakeshore.shipping.returned import free_name, noting_problem, state_of
from lakeshore.shipping.standby import StandbyMove
from lakeshore.tracking.accesses import OWN_TREE, unobserved
from lakeshore.tracking.observer import Children, accesses_in, reports_path

_of_process: dict[Path, Path] = {}
"""For each area, the place of this process's last job, if that has succeeded."""
_COMPLETE_ROWS: Final = re.compile(rb".*\n\x00?", re.DOTALL)
"""In UTF-16, a zero byte may complete the line break."""
_USES: Final = ("append", "write", "remove", "look")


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
                note_uses_so_far(tree)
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
        last = None if remembered is None else self.area.places / Path(remembered).name
        place = choose_place(self.area, self._owners.projects, last if earlier is None else earlier.place)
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
            reuse_place(self.area, job.place)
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
        keep_baseline(with_full_sources(tree.baseline, job.record.changes), job.baseline)
        discard(job.originals)


def _renewed(job: PlacedJob, present: Start) -> Baseline:
    """Return a baseline with the present files, except for those that earlier attempts have changed."""
    changes = job.record.changes
    for name, change in list(changes.items()):
        if change.kind == "folder" and present.entries.get(name, Entry("link")).kind == "folder":
            del changes[name]
    entries = {name: entry for name, entry in present.entries.items() if not _is_within(name, changes)}
    first = with_full_sources(Baseline.read(job.baseline), changes)
    return keep_baseline(entries | first, job.baseline)


def _is_within(name: str, names: Mapping[str, object]) -> bool:
    return bool(names) and (name in names or any(map(names.__contains__, folders_of([name]))))


def _of_sweep(job: PlacedJob, present: Start) -> Baseline:
    """Return the baseline of a sweep. A job adds what only it was sent, as when a file's name is swept."""
    area = Area(job.area.path)
    if not job.baseline.exists():
        entries = dict(present.entries)
        placed = area.placed()
        leave_out(created_by(job.record.members, area, placed), entries, placed)
        keep_baseline(entries, job.baseline)
    os.utime(job.baseline)  # so that it does not count as old
    baseline = Baseline.read(job.baseline)
    if job.record.state == "new":
        own = {name: entry for name, entry in present.entries.items() if name in present.sent}
        lacking = {name: entry for name, entry in own.items() if _differs(baseline.entries.get(name), entry)}
        sent = keep_baseline(lacking, job.path / "sent")
        job.record.sent = with_full_sources(sent, sent.entries)
    return baseline


def _differs(known: Entry | None, entry: Entry) -> bool:
    if known is None:
        return True
    return known.kind != "folder" and entry.kind != "symlink" and known.state != entry.state


# Choose the directory of a job's tree, and translate the job's paths to it. The consecutive jobs of a process
# use one place, since its modules and objects keep absolute paths. A job that does not succeed keeps the
# place for itself, since its snapshot has such paths too.


def choose_place(area: TreeArea, projects: Path, earlier: Path | None) -> Path:
    """Return a place that has no tree, and preferably that of the job's `earlier` attempt."""
    for place in filter(None, (earlier, _of_process.pop(area.path, None))):
        own = Path(f"{place / OWN_TREE}{projects}")
        if own.is_symlink() or not own.exists():
            return place
    return area.places / short_id(new_id())


def reuse_place(area: TreeArea, place: Path) -> None:
    """Offer a place to the next job of this process."""
    _of_process[area.path] = place


def _without_trees(text: str) -> str:
    """Return a string in which the paths in all trees of the owner are those in the owner's projects."""
    move = own_move.get()
    if move is None or OWN_TREE not in text:
        return text
    places = Path(move.tree).parents[1]
    return re.sub(rf"{re.escape(str(places))}/[^/]+/{re.escape(OWN_TREE)}(?=/)", "", text)


class NearTreeMove(StandbyMove):
    """The move of a job into its tree. A path that an earlier job has returned leads there too."""

    __slots__ = ()

    def to_host(self, text: str) -> str:
        """Return a string in which the project's paths are the job's own."""
        return super().to_host(own_path(_without_trees(text)))

    def to_submitter(self, text: str) -> str:
        """Return a string in which the paths in any version of the project are the submitter's."""
        return Move(self.old, project_path(self.new)).to_submitter(_without_trees(text))


class FarTreeMove(NearTreeMove):
    """The same on another machine, where an equal path is another file."""

    __slots__ = ()
    _match_to_host = Move._match_to_host


class Leaving:
    """Applies one attempt to `target`, which is the owner's projects or the tree of the job's parent.

    Attributes
    ----------
    problems : dict
        The reason for each name that failed.
    contested : list of str
        The files that another job has written meanwhile.
    merged : set of str
        The files whose version in `target` has the job's rows.
    """

    def __init__(self, tree: OwnerTree, target: Path) -> None:
        self.problems: dict[str, str] = {}
        self.contested: list[str] = []
        self.merged: set[str] = set()
        self._tree = tree
        self._job = tree.job
        self._target = target
        in_target = copy.copy(tree.job)
        in_target.project = target
        self._appends = Appends(in_target)

    def run(self, discarded: Path) -> None:
        """Apply all changes. `discarded` gets the shared directories that the job has removed."""
        changes = self._job.record.changes
        for name in sorted(self._job.left.keys() - changes.keys(), reverse=True):
            with noting_problem(self.problems, name):
                self._take_back(name)
        moved = self._move_large(discarded)
        for name in sorted(changes, reverse=True):  # files come before their directory
            with noting_problem(self.problems, name):
                self._make_room(name, changes[name])
        for name in sorted(changes.keys() - moved):
            with noting_problem(self.problems, name):
                self._apply(name, changes[name])

    def merge_so_far(self, name: str) -> None:
        """Merge the complete rows that a running job has appended to a file. The rest follows at its end."""
        own = self._job.own / name
        if self._can_merge(name, own):
            complete = _COMPLETE_ROWS.match(self._added(name, own))
            self._merge(name, own, b"" if complete is None else complete[0])
            (self._target / name).touch()  # it must count as newer than any copy of these rows
            self._job.left[name] = state_of(self._target / name)

    def _is_as_job_knows_it(self, name: str, change: Change) -> bool:
        state = state_of(self._target / name)
        return is_vacant(state) or state in (change.before, change.after, self._job.left.get(name))

    def _take_back(self, name: str) -> None:
        """Undo the change of an earlier attempt, which this one has undone in its tree."""
        path = self._target / name
        entry = self._tree.entries.get(name)
        is_intact = state_of(path) == self._job.left.pop(name)
        if is_intact and entry is None:
            path.unlink(missing_ok=True)
        elif self._appends.has_merged(name):
            self._appends.merge(name, b"", is_new=entry is None)
        elif is_intact and entry is not None and entry.is_file:
            copying.put(Path(self._tree.baseline.source_of(entry)), path, may_link=True)

    def _move_large(self, discarded: Path) -> set[str]:
        """Follow the job's renaming or removal of links to shared directories. Return their new names."""
        changes = self._job.record.changes
        new_names = {change.after: name for name, change in changes.items() if change.kind == "written"}
        moved = set()
        for name, change in changes.items():
            entry = self._tree.entries.get(name)
            real = self._target / name
            if entry is None or entry.kind != "large" or entry.source != str(real):
                continue
            new_name = new_names.get(self._tree.move.to_submitter(change.before))
            place = discarded / name if new_name is None else self._target / new_name
            with noting_problem(self.problems, name), contextlib.suppress(FileNotFoundError):
                place.parent.mkdir(parents=True, exist_ok=True)
                real.rename(free_name(place) if os.path.lexists(place) else place)
                moved.add(new_name or "")
        return moved

    def _make_room(self, name: str, change: Change) -> None:
        path = self._target / name
        if path.is_dir() and not path.is_symlink():
            if change.kind != "folder":
                with contextlib.suppress(OSError):  # it has the files of others
                    path.rmdir()
        elif change.kind in ("removed", "folder") and self._is_as_job_knows_it(name, change):
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                path.unlink()

    def _apply(self, name: str, change: Change) -> None:
        path = self._target / name
        own = self._job.kept / name
        if change.kind == "folder":
            path.mkdir(parents=True, exist_ok=True)
        elif change.kind == "removed":
            return
        elif change.kind == "appended" and "share" in self._appends.uses_of(name):
            if path.resolve() != (self._job.project / name).resolve():
                copying.put(self._job.project / name, path)
            self.merged.add(name)
        elif change.kind == "appended" and self._can_merge(name, own):
            self._merge(name, own, self._added(name, own))
        else:
            self._replace(name, change)

    def _can_merge(self, name: str, own: Path) -> bool:
        """Return False if the job's version may have an edit that the target's lacks."""
        if rows.has_suffix(name, rows.LOGS) and name not in self._job.inputs:
            return True  # any difference is a later change, such as that of a resumed job that took rows back
        path = self._target / name
        first_bytes = self._tree.first_size(name)
        return not path.exists() or rows.have_same_start(own, path, first_bytes)

    def _added(self, name: str, own: Path) -> bytes:
        with own.open("rb") as file:
            file.seek(self._tree.first_size(name))
            return file.read()

    def _merge(self, name: str, own: Path, added: bytes) -> None:
        path = self._target / name
        first_bytes = self._tree.first_size(name)
        if not path.exists():  # the copy of a sent file is gone
            path.unlink(missing_ok=True)
            self._appends.merge(name, b"", is_new=False)
            copying.put(own, path)
            os.truncate(path, first_bytes)
        self._appends.merge(name, added, is_new=first_bytes == 0)
        self._job.left[name] = state_of(path)
        self.merged.add(name)

    def _replace(self, name: str, change: Change) -> None:
        path = self._target / name
        own = self._job.kept / name
        if not self._is_as_job_knows_it(name, change):
            is_older = own.lstat().st_mtime_ns < path.lstat().st_mtime_ns
            if is_older and self._job.record.state != "succeeded":
                return
            self.contested.append(name)
        copying.put(own, path, may_link=True)
        self._job.left[name] = state_of(path)


@contextlib.contextmanager
def noting_uses(tree: OwnerTree, written: set[str]) -> Iterator[None]:
    """Record the uses in the block, and add to the `written` paths. A cell's observer does this itself."""
    pid = os.getpid()
    with unobserved():
        children = Children()
    try:
        yield
    finally:
        if os.getpid() == pid:
            with unobserved(), contextlib.closing(children), contextlib.suppress(OSError):  # a full disk
                for kind, path in children.reports():
                    _note(kind, path, tree)
                    if kind in ("append", "write"):
                        written.add(path)


@contextlib.contextmanager
def sharing_reports(tree: OwnerTree) -> Iterator[None]:
    """Let other processes call `note_uses_so_far` during the block, and after a kill within it."""
    pid = os.getpid()
    link = tree.job.path / f"reports-{pid}"
    with unobserved(), contextlib.suppress(OSError):  # a full disk
        link.symlink_to(reports_path())
    try:
        yield
    finally:
        if os.getpid() == pid:
            with unobserved(), contextlib.suppress(OSError):
                link.unlink()


def note_uses_so_far(tree: OwnerTree) -> None:
    """Record what the programs of another process's job have reported."""
    for link in tree.job.path.glob("reports-*"):
        with contextlib.suppress(OSError):  # the reports of a killed job are deleted in time
            *fields, _unfinished = map(os.fsdecode, link.read_bytes().split(b"\0"))
            for flags, subject in zip(fields[::2], fields[1::2], strict=False):
                for kind, path in accesses_in(flags, subject):
                    _note(kind, path, tree)


def _note(kind: str, path: str, tree: OwnerTree) -> None:
    name = tree.name_of(path)
    if name is not None and (kind in _USES or (kind == "read" and name.endswith(RESULTS))):
        tree.appends.note(cast(Use, kind), name)
